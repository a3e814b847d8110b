"""Choose the legs of a pod's requests. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from meshnet.core.compiler import meaning
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family
from meshnet.core.model.flow import Disposition, Flow, Prediction
from meshnet.core.model.names import matches_interface
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import PortRange, Transport
from meshnet.core.model.spec import Spec, port
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import FlowGenerator
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import boundary_ports, candidate_addresses, sample
from meshnet.probe.legs.leg import Excuse, Leg, LegKind
from meshnet.probe.legs.scene import Attachment, Identity, Scene, owner_of

DNS_PORT = 53
HTTPS_PORT = 443
MAX_INTERFACES = 4
MAX_LISTENERS = 16
MAX_EXAMPLES = 3

SPARE_PORT = 19109
"""Where a test listener stands in for the application. An application that is still starting won't need this port."""

OUTBOUND_KINDS: dict[Disposition, LegKind] = {
    "outbound-proxy": LegKind.APPLICATION_TO_PROXY,
    "dns-proxy": LegKind.APPLICATION_TO_DNS_PROXY,
    "direct": LegKind.APPLICATION_TO_SERVER,
}

Predictor = Callable[[Flow], Prediction]


def pod_legs(spec: Spec, scene: Scene, layout: NetworkLayout, predict: Predictor) -> list[Leg]:
    """Return the legs on the pod's interfaces. In a family without any, the layout's temporary one stands in."""
    special = (*spec.interfaces.exclude, *spec.interfaces.all_guests)
    legs: list[Leg] = []
    for family in layout.families:
        attachments = [
            attachment
            for attachment in scene.attachments
            if attachment.family == family and attachment.peers and not matches_interface(special, attachment.interface)
        ]
        for attachment in attachments[:MAX_INTERFACES] or [temporary_attachment(layout, family)]:
            chooser = _Chooser(spec, scene, layout, attachment, predict)
            if spec.inbound.active:
                legs += chooser.inbound("tcp")
            if spec.inbound.udp_active:
                legs += chooser.inbound("udp")
            legs += chooser.outbound()
    return list(dict.fromkeys(legs))


def relayed_requests(spec: Spec, scene: Scene, families: tuple[Family, ...]) -> Iterator[tuple[Flow, Flow]]:
    """Yield TCP requests that the proxy gets, each with its onward connection as the spec describes it."""
    proxies = {sock.process for sock in scene.proxy_sockets if sock.process}
    others = [sock for sock in scene.listeners if sock not in scene.proxy_sockets and sock.process not in proxies]
    served = sorted({sock.port for sock in others if sock.transport == "tcp"})
    spare = (SPARE_PORT,) if spec.inbound.ports == "*" else boundary_ports(spec.inbound.ports)[:1]
    attachments = [link for link in scene.attachments if link.family in families and link.peers]
    for link in attachments[:MAX_INTERFACES]:
        template = Flow("in", link.family, "tcp", link.peers[0], link.address, port=0, interface=link.interface)
        requests = _intercepted(spec, template, served) or _intercepted(spec, template, spare)
        for request in sample(requests, MAX_LISTENERS):
            yield request, onward_flow(spec, scene.proxy, request)


def _intercepted(spec: Spec, template: Flow, ports: Iterable[int]) -> list[Flow]:
    requests = (replace(template, port=number) for number in ports)
    return [request for request in requests if meaning.predict(spec, request).disposition == "inbound-proxy"]


def onward_flow(spec: Spec, proxy: Identity, request: Flow) -> Flow:
    """Return the connection with which a proxy that follows the spec passes a request to the application."""
    inbound = spec.inbound
    localhost = LOCALHOST[request.family].network
    flow = proxy.sending(replace(request, direction="out", interface="lo"))
    if inbound.connect_to == "loopback":
        flow = replace(flow, destination=localhost)
    if inbound.original_source:
        mark = spec.marks.inbound if request.transport == "tcp" else flow.mark
        return replace(flow, transparent=True, mark=mark)
    if inbound.connect_to == "loopback":
        return replace(flow, source=localhost)
    return replace(flow, source=spec.passthrough.for_family(request.family).network)


def temporary_attachment(layout: NetworkLayout, family: Family) -> Attachment:
    link = layout.main
    return Attachment(link.interface, family, link.pod[family], link.peer[family], None, (), is_temporary=True)


def proxy_ports(spec: Spec, flow: Flow, predicted: Prediction) -> PortRange | None:
    """Return the ports of the listener that intercepts a flow, or None if none does."""
    match predicted.disposition:
        case "direct" | "dropped" | "rejected" | "redirected":
            return None
        case _ if predicted.port:
            return port(predicted.port)
        case "inbound-proxy":
            return spec.inbound.port if flow.transport == "tcp" else spec.inbound.udp_port
        case "dns-proxy":
            return port(spec.dns.port)
    if flow.transport == "udp" and spec.outbound.udp_port:
        return port(spec.outbound.udp_port)
    return port(spec.outbound.port)


class _Chooser:
    """Chooses the legs for one address of a pod."""

    def __init__(
        self, spec: Spec, scene: Scene, layout: NetworkLayout, attachment: Attachment, predict: Predictor
    ) -> None:
        self._spec = spec
        self._scene = scene
        self._layout = layout
        self._attachment = attachment
        self._predict = predict
        self._family = attachment.family
        self._localhost = LOCALHOST[attachment.family].network
        self._defaults = FlowGenerator(spec, layout, attachment.family)

    def inbound(self, transport: Transport) -> Iterator[Leg]:
        """Yield the legs of requests to each port of the application."""
        ports = self._served_ports(transport)
        for index, client in enumerate(self._attachment.peers):
            limit = MAX_EXAMPLES if index else None  # the second client differs only in its route, so a few ports do
            requests = [self._request(client, transport, number) for number in ports]
            intercepted = list(filter(self._is_intercepted, requests)) or self._spare_request(client, transport)
            direct = list(filter(self._is_served_directly, requests))
            for request in intercepted[:limit]:
                yield self._leg(LegKind.CLIENT_TO_PROXY, request)
                yield from self._to_application(request)
            if intercepted:
                yield from self._to_own_pod(intercepted[0])
            for request in direct[:limit]:
                yield self._leg(LegKind.CLIENT_TO_APPLICATION, request)

    def outbound(self) -> Iterator[Leg]:
        """Yield the legs of the application's requests and DNS queries."""
        if not self._spec.outbound.active and self._spec.dns.capture == "off":
            return
        for sender in self._senders():
            for transport, server, number in (*self._servers(), *self._resolvers()):
                flow = sender.sending(self._sent(transport, server, number))
                flow = replace(flow, cgroup=next(iter(self._defaults.cgroups), None))
                kind = OUTBOUND_KINDS.get(self._predict(flow).disposition)
                if kind is None or (kind is LegKind.APPLICATION_TO_SERVER and flow.interface == "lo"):
                    continue
                yield self._leg(kind, flow)
                onward = self._scene.proxy.sending(replace(flow, cgroup=None))
                if kind is not LegKind.APPLICATION_TO_SERVER and onward.interface != "lo":
                    yield self._direct_leg(LegKind.PROXY_TO_SERVER, onward, "sidecar")

    def _application_listeners(self, transport: Transport) -> list[ListeningSocket]:
        return [
            listener
            for listener in self._scene.listeners
            if listener.transport == transport and self._family in listener.families
            if listener not in self._scene.proxy_sockets and not listener.transparent
        ]

    def _served_ports(self, transport: Transport) -> tuple[int, ...]:
        addresses = {None, self._attachment.address}
        if self._spec.inbound.connect_to == "loopback":
            addresses.add(self._localhost)
        ports = {sock.port for sock in self._application_listeners(transport) if sock.address in addresses}
        if transport == "tcp":
            ports |= {sock.peer_port for sock in self._scene.borrowed if sock.peer_address == self._localhost}
        return sample(sorted(ports), MAX_LISTENERS)

    def _request(self, client: int, transport: Transport, number: int) -> Flow:
        link = self._attachment
        return Flow("in", self._family, transport, client, link.address, port=number, interface=link.interface)

    def _is_intercepted(self, flow: Flow) -> bool:
        predicted = self._predict(flow)
        return predicted.disposition == "inbound-proxy" and not predicted.spec

    def _is_served_directly(self, request: Flow) -> bool:
        if request.transport != "tcp" or self._predict(request).disposition != "direct":
            return False
        listeners = self._application_listeners("tcp")
        return any(sock.port == request.port and sock.address in (None, request.destination) for sock in listeners)

    def _spare_request(self, client: int, transport: Transport) -> list[Flow]:
        """Return a request to an intercepted port on which no application listens, if there is one."""
        listed = self._spec.inbound.ports if transport == "tcp" else self._spec.inbound.udp_ports
        ports = (SPARE_PORT, self._defaults.unlisted_port) if listed == "*" else boundary_ports(listed)
        requests = (self._request(client, transport, number) for number in ports)
        return list(filter(self._is_intercepted, requests))[:1]

    def _to_application(self, request: Flow) -> Iterator[Leg]:
        """Yield the proxy's onward connection as the spec says, to where its open connections go."""
        flow = onward_flow(self._spec, self._scene.proxy, request)
        observed = [
            replace(flow, destination=sock.peer_address)
            for sock in self._scene.borrowed
            if (sock.transport, sock.peer_port) == (request.transport, request.port)
            if sock.peer_address in (request.destination, self._localhost)
        ]
        for onward in observed or [flow]:
            yield self._direct_leg(LegKind.PROXY_TO_APPLICATION, onward, "inbound.originalSource")

    def _to_own_pod(self, request: Flow) -> Iterator[Leg]:
        flow = self._scene.proxy.sending(replace(request, direction="out", interface="lo", source=request.destination))
        if self._is_intercepted(flow):
            yield self._leg(LegKind.PROXY_TO_OWN_POD, flow)

    def _senders(self) -> list[Identity]:
        """Return a made-up user whom the spec intercepts, and the users of the programs that listen."""
        owners = [owner_of(listener) for listener in self._application_listeners("tcp")]
        sidecar = self._spec.sidecar
        others = [owner for owner in owners if owner.uid not in sidecar.uids and owner.gid not in sidecar.gids]
        made_up = Identity(self._defaults.app_uid, self._defaults.app_gid)
        return list(dict.fromkeys([made_up, *others]))[:MAX_EXAMPLES]

    def _servers(self) -> Iterator[tuple[Transport, int, int]]:
        """Yield the transport, address and port of made-up servers."""
        outbound = self._spec.outbound
        addresses = list(self._attachment.peers)
        if outbound.cidrs != "*" and self._reaches_other_networks():
            for cidr in sample([cidr for cidr in outbound.cidrs if cidr.family == self._family], MAX_EXAMPLES):
                addresses += self._free(candidate_addresses(cidr))[:1]
        ports = self._scene.called_ports[:MAX_EXAMPLES] or (HTTPS_PORT,)
        ports += boundary_ports(outbound.ports)[:1]
        for transport, _ in outbound.listeners:
            for address in addresses:
                yield from ((transport, address, number) for number in ports)

    def _resolvers(self) -> Iterator[tuple[Transport, int, int]]:
        dns = self._spec.dns
        addresses = self._attachment.peers[:1]
        if dns.capture == "resolvers":
            listed = [cidr for cidr in dns.resolvers if cidr.family == self._family]
            if not self._reaches_other_networks():
                listed = [cidr for cidr in listed if LOOPBACK[self._family].covers(cidr)]
            addresses = tuple(cidr.network for cidr in listed)
        for address in addresses[:MAX_EXAMPLES]:
            yield "udp", address, DNS_PORT
            if dns.capture != "off":
                yield "tcp", address, DNS_PORT

    def _reaches_other_networks(self) -> bool:
        return self._attachment.remote is not None or self._attachment.is_temporary

    def _free(self, addresses: Iterable[int]) -> list[int]:
        return [address for address in addresses if self._layout.is_free(self._family, address)]

    def _sent(self, transport: Transport, server: int, number: int) -> Flow:
        flow = Flow("out", self._family, transport, self._attachment.address, server, port=number, interface="lo")
        if LOOPBACK[self._family].contains(self._family, server):
            return replace(flow, source=self._localhost)
        if self._layout.is_own(self._family, server):
            return flow
        return replace(flow, interface=self._attachment.interface)

    def _direct_leg(self, kind: LegKind, flow: Flow, spec_field: str) -> Leg:
        """Return a leg of the proxy. It must not be intercepted, even if the spec doesn't exempt the proxy's ids."""
        return self._leg(kind, flow, Prediction("direct", spec_field))

    def _leg(self, kind: LegKind, flow: Flow, predicted: Prediction | None = None) -> Leg:
        predicted = predicted or self._predict(flow)
        attachment = self._attachment
        exits = attachment.twins
        if flow.direction == "out" and not attachment.is_temporary:
            exits = tuple(other.interface for other in self._scene.attachments if other.family == self._family)
        return Leg(
            kind,
            flow,
            predicted,
            proxy_ports(self._spec, flow, predicted),
            exits,
            excuse=self._excuse(kind, flow),
            needs_route=attachment.is_temporary,
            may_hide_client=kind is LegKind.CLIENT_TO_PROXY and not self._spec.inbound.original_source,
        )

    def _excuse(self, kind: LegKind, flow: Flow) -> Excuse:
        """Let a firewall drop what nothing in the pod is known to use."""
        if kind in (LegKind.APPLICATION_TO_SERVER, LegKind.PROXY_TO_SERVER):
            if not self._spec.is_only_a_sidecar or self._is_tried_by_real_user(flow):
                return Excuse.ANY_FIREWALL
            is_in_use = flow.port in self._scene.called_ports or self._is_captured_query(flow)
        elif kind is LegKind.CLIENT_TO_PROXY:
            is_in_use = any(
                (sock.transport, sock.port) == (flow.transport, flow.port) for sock in self._scene.listeners
            )
        else:
            is_in_use = True
        return Excuse.NONE if is_in_use else Excuse.DEFAULT_DROP

    def _is_tried_by_real_user(self, flow: Flow) -> bool:
        """Return whether a flow's user is made up, and an application's user has the same direct leg, which decides."""
        if flow.uid != self._defaults.unlisted_id:
            return False
        real_flows = (sender.sending(flow) for sender in self._senders() if sender.uid != flow.uid)
        return any(self._predict(real).disposition == "direct" for real in real_flows)

    def _is_captured_query(self, flow: Flow) -> bool:
        return flow.transport == "udp" and flow.port == DNS_PORT and self._spec.dns.capture != "off"
