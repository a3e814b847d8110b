"""Generate the probes for a spec. A probe is a test flow together with the outcome that the spec predicts for it.

The probes cover each port list, exclusion and sidecar identity, as well as loopback traffic and DNS. This module does
no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.compiler.meaning import predict
from meshnet.core.model.cidr import LOOPBACK, Cidr, Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ports import Transport
from meshnet.core.model.routing import LocalAddress
from meshnet.core.model.spec import InterfaceNetwork, Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.layout import NetworkLayout, PodLink
from meshnet.probe.cases.samples import (
    boundary_ports,
    candidate_addresses,
    find_unlisted_port,
    find_unused_id,
    sample,
    sidecar_identities,
)

MAIN_LINK = 0
"""The link index of the pod's main interface. Flows that stay inside the pod use it too."""

TRANSPORTS: tuple[Transport, ...] = ("udp", "tcp")
ECHO_REQUEST_TYPE: dict[Family, int] = {4: 8, 6: 128}
"""The ICMP type of an echo request, by IP family."""


@dataclass(frozen=True, slots=True)
class Probe:
    name: str
    flow: Flow
    predicted: Prediction
    link_index: int = MAIN_LINK
    """Index of the link that the flow enters or leaves on."""

    clashes: bool = False
    """Whether the proxy has a connection from the same address and port."""

    stray: str = ""
    """The TCP flags, such as "FA", of a segment that is sent instead of a SYN, without a connection."""


def generate_probes(spec: Spec, layout: NetworkLayout) -> tuple[Probe, ...]:
    """Return one probe per distinct test flow.

    The spec must already contain the node's addresses and the DNS resolvers, if it uses them.
    """
    probes: dict[Flow, Probe] = {}
    for name, flow, link_index in _named_flows(spec, layout):
        if flow.direction == "in" and matches_interface(spec.interfaces.all_guests, flow.interface):
            flow = replace(flow, forwarded=flow.destination != layout.links[link_index].pod[flow.family])
        probes.setdefault(flow, Probe(name, flow, predict(spec, flow), link_index))
    return tuple(probes.values())


def _named_flows(spec: Spec, layout: NetworkLayout) -> Iterator[tuple[str, Flow, int]]:
    """Yield (name, flow, index into ``layout.links``) for every test flow, in every IP family."""
    for family in layout.families:
        generator = FlowGenerator(spec, layout, family)
        for name, flow in generator.inbound():
            yield name, flow, MAIN_LINK
        yield from generator.other_interfaces()
        for name, flow in (
            *generator.inbound_udp(),
            *generator.outbound(),
            *generator.sidecar(),
            *generator.loopback(),
            *generator.dns(),
        ):
            yield name, flow, MAIN_LINK
        if spec.outbound.udp_port is not None or spec.outbound.otherwise == "reject":
            yield from generator.udp_and_icmp()


class FlowGenerator:
    """Generates the test flows for one IP family.

    Flows are yielded as (name, flow). Methods that cover several interfaces yield (name, flow, link index), where the
    index refers to ``layout.links``.

    A port, CIDR or group is "listed" if the spec selects it for interception, and "unlisted" if the spec doesn't
    mention it. A guest is a VM or nested container behind one of the pod's interfaces.
    """

    def __init__(self, spec: Spec, layout: NetworkLayout, family: Family) -> None:
        self.spec = spec
        self.layout = layout
        self.family = family
        self.pod_address = layout.main.pod[family]
        self.unlisted_port = find_unlisted_port(spec)
        reserved_ids = {*spec.sidecar.uids, *spec.sidecar.gids, *spec.outbound.exclude_groups}
        groups = () if spec.outbound.groups == "*" else spec.outbound.groups
        self.unlisted_id = find_unused_id(spec, {*reserved_ids, *groups})  # usable as a uid or a gid
        intercepted_groups = [group for group in groups if group not in reserved_ids]
        self.app_gid = intercepted_groups[0] if intercepted_groups else self.unlisted_id
        users = () if spec.outbound.users == "*" else spec.outbound.users
        self.listed_uids = [uid for ids in users if not isinstance(ids, str) for uid in (ids.first, ids.last)]
        self.app_uid = next((uid for uid in self.listed_uids if uid not in spec.sidecar.uids), self.unlisted_id)
        self.cgroups = () if spec.outbound.cgroups == "*" else spec.outbound.cgroups

    def inbound(self) -> Iterator[tuple[str, Flow]]:
        """Yield flows from a client to the pod."""
        inbound = self.spec.inbound
        yield "inbound: unlisted port", self._inbound_flow(self.unlisted_port)
        if inbound.ports != "*":
            for port in boundary_ports(inbound.ports):
                yield f"inbound: listed port {port}", self._inbound_flow(port)
        for port in boundary_ports(inbound.exclude_ports):
            yield f"inbound: excluded port {port}", self._inbound_flow(port)
        if inbound.tunnel_port is not None:
            yield f"inbound: tunnel port {inbound.tunnel_port}", self._inbound_flow(inbound.tunnel_port)
        if inbound.refuses_closed_ports:
            yield "inbound: closed port", replace(self._inbound_flow(self._intercepted_port()), to_closed_port=True)
        # Without originalSource there are no rules for localhost, and REDIRECT comes before the kernel's own check.
        has_endpoints = inbound.may_have_localhost_endpoints and self.spec.profile != "istio"
        if has_endpoints or (inbound.connect_to == "loopback" and inbound.original_source):
            intercepted = self._inbound_flow(self._intercepted_port())
            yield "inbound: to localhost", replace(intercepted, destination=self._loopback_address())
            yield "inbound: from localhost", replace(intercepted, source=self._loopback_address())
        passthrough = self.spec.passthrough.for_family(self.family)
        if inbound.active and self.spec.profile != "istio" and LocalAddress(passthrough).is_routable:
            flow = self._inbound_flow(self._intercepted_port())
            yield "inbound: to the passthrough address", replace(flow, destination=passthrough.network)
        for cidr, address in self._sample_addresses(inbound.excluded_cidrs):
            flow = replace(self._inbound_flow(self._intercepted_port()), source=address)
            yield f"inbound: excluded source {cidr}", flow

    def inbound_udp(self) -> Iterator[tuple[str, Flow]]:
        inbound = self.spec.inbound
        if inbound.udp_port is None:
            return
        listed = () if inbound.udp_ports == "*" else boundary_ports(inbound.udp_ports)
        datagram = replace(self._inbound_flow(self.unlisted_port), transport="udp")
        yield "inbound UDP: unlisted port", datagram
        for label, ports in (("listed", listed), ("excluded", boundary_ports(inbound.exclude_ports))):
            for port in ports:
                yield f"inbound UDP: {label} port {port}", replace(datagram, port=port)
        for cidr, address in self._sample_addresses(inbound.excluded_cidrs):
            port = listed[0] if listed else self.unlisted_port
            yield f"inbound UDP: excluded source {cidr}", replace(datagram, source=address, port=port)

    def other_interfaces(self) -> Iterator[tuple[str, Flow, int]]:
        """Yield (name, flow, link index) for the spec's excluded interfaces and guest interfaces."""
        for link_index, link in enumerate(self.layout.links):
            if link_index == MAIN_LINK and not matches_interface(self.spec.interfaces.all_guests, link.interface):
                continue
            is_excluded = matches_interface(self.spec.interfaces.exclude, link.interface)
            flows = self._excluded_interface_flows(link) if is_excluded else self._guest_flows(link)
            for name, flow in flows:
                yield name, flow, link_index

    def _excluded_interface_flows(self, link: PodLink) -> Iterator[tuple[str, Flow]]:
        """Yield one inbound and one outbound flow over an excluded interface."""
        yield f"inbound: excluded interface {link.interface}", self._inbound_flow(self._intercepted_port(), link)
        remote_address = link.remote_address[self.family]
        outbound = self._app_flow(remote_address, self.unlisted_port)
        outbound = replace(outbound, interface=link.interface, source=link.pod[self.family])
        yield f"outbound: excluded interface {link.interface}", outbound

    def _guest_flows(self, link: PodLink) -> Iterator[tuple[str, Flow]]:
        """Yield flows that a guest sends through the pod."""
        name = link.interface
        from_guest = self._inbound_flow(self._intercepted_port(), link)
        for network in self.spec.interfaces.networks:
            if matches_interface([network.interface], name):
                yield from self._flows_within_network(network, from_guest)
                break
        to_outside = replace(from_guest, destination=link.remote_address[self.family])
        yield f"guest {name}: to outside", to_outside
        if self.spec.outbound.mode == "tproxy":
            yield f"guest {name}: to a service on the gateway", from_guest
        for port in (*boundary_ports(self.spec.outbound.exclude_ports), *boundary_ports(self.spec.outbound.ports)):
            yield f"guest {name}: port {port}", replace(to_outside, port=port)
        for cidr, address in self._outbound_addresses():
            yield f"guest {name}: CIDR {cidr}", replace(from_guest, destination=address, port=self.unlisted_port)
        for transport in TRANSPORTS:
            query = replace(from_guest, destination=self._guest_resolver(link), port=53, transport=transport)
            yield f"guest {name}: DNS over {transport}", query

    def _flows_within_network(self, network: InterfaceNetwork, flow: Flow) -> Iterator[tuple[str, Flow]]:
        """Yield copies of a guest's ``flow`` that are addressed to hosts in the guest's own network."""
        for cidr, address in self._sample_addresses(network.cidrs):
            internal_flow = replace(flow, destination=address)
            yield f"network {flow.interface}: inside {cidr}", internal_flow
            if self.spec.dns.capture != "off":
                for transport in TRANSPORTS:
                    query = replace(internal_flow, port=53, transport=transport)
                    yield f"network {flow.interface}: DNS over {transport} inside {cidr}", query

    def outbound(self) -> Iterator[tuple[str, Flow]]:
        """Yield flows from the application to addresses outside the pod."""
        outbound = self.spec.outbound
        outside = self.layout.main.remote_address[self.family]
        to_outside = self._app_flow(outside, self.unlisted_port)
        yield "outbound: application to outside", to_outside
        for port in boundary_ports(outbound.ports):
            yield f"outbound: listed port {port}", self._app_flow(outside, port)
        for port in boundary_ports(outbound.exclude_ports):
            yield f"outbound: excluded port {port}", self._app_flow(outside, port)
        for cidr, address in self._sample_addresses(outbound.exclude_cidrs):
            yield f"outbound: excluded CIDR {cidr}", self._app_flow(address, self.unlisted_port)
        if outbound.cidrs != "*":
            for cidr, address in self._sample_addresses(outbound.cidrs):
                yield f"outbound: listed CIDR {cidr}", self._app_flow(address, self.unlisted_port)
        for group in sample(outbound.exclude_groups):
            yield f"outbound: excluded group {group}", replace(to_outside, gid=group)
        for index, exclusion in enumerate(sample(outbound.exclude_users)):
            from_excluded_user = replace(to_outside, uid=exclusion.uids[-1].last)
            ports = (self.unlisted_port,) if exclusion.ports == "*" else boundary_ports(exclusion.ports)
            for port in ports:
                yield f"outbound: excludeUsers entry {index}, port {port}", replace(from_excluded_user, port=port)
            yield f"outbound: excludeUsers entry {index}, unlisted port", from_excluded_user
        if outbound.groups != "*":
            for group in sample(outbound.groups):
                yield f"outbound: listed group {group}", replace(to_outside, gid=group)
            yield "outbound: unlisted group", replace(to_outside, gid=self.unlisted_id)
        yield from self._selected_services(to_outside)

    def _selected_services(self, flow: Flow) -> Iterator[tuple[str, Flow]]:
        """Yield copies of the application's ``flow`` from inside and outside of the listed users and cgroups."""
        if self.spec.outbound.users != "*":
            for uid in sample(self.listed_uids):
                yield f"outbound: listed user {uid}", replace(flow, uid=uid)
            yield "outbound: unlisted user", replace(flow, uid=self.unlisted_id)
        for path in self.cgroups:
            yield f"outbound: listed cgroup {path}", replace(flow, cgroup=path)
        if self.cgroups:
            yield "outbound: from meshnet's own cgroup", replace(flow, cgroup=self.layout.own_cgroup)

    def sidecar(self) -> Iterator[tuple[str, Flow]]:
        """Yield flows sent by the sidecar, under each uid, gid and mark that identifies it."""
        outside = self.layout.main.remote_address[self.family]
        port = self._intercepted_port()
        passthrough = self.spec.passthrough.for_family(self.family).network  # 127.0.0.6 or ::6 by default
        for name, identity in sidecar_identities(self.spec):
            to_outside = replace(self._app_flow(outside, self.unlisted_port), **identity)
            to_own_pod = replace(self._app_flow_via_lo(self.pod_address, port), **identity)
            to_loopback = replace(self._app_flow_via_lo(self._loopback_address(), port), **identity)
            yield f"sidecar {name}: to outside", to_outside
            yield f"sidecar {name}: to its own pod", to_own_pod
            yield f"sidecar {name}: to loopback", to_loopback
            if self.spec.inbound.active:
                yield f"sidecar {name}: passthrough to the application", replace(to_own_pod, source=passthrough)
            if self.spec.inbound.active and (validation_port := self.spec.inbound.validation_port):
                validation = replace(to_loopback, destination=passthrough, port=validation_port)
                yield f"sidecar {name}: Istio's validation", validation
            if self.spec.inbound.active and self.spec.inbound.original_source:
                spoofed = replace(to_own_pod, source=self.layout.main.peer[self.family], mark=self.spec.marks.inbound)
                if self.spec.inbound.connect_to == "loopback":
                    spoofed = replace(spoofed, destination=self._loopback_address())
                yield f"sidecar {name}: to the application as the client", spoofed
            for excluded in boundary_ports(self.spec.outbound.exclude_ports):
                yield f"sidecar {name}: own pod, port {excluded} excluded", replace(to_own_pod, port=excluded)
            for group in sample(self.spec.outbound.exclude_groups):
                yield f"sidecar {name}: own pod, group {group} excluded", replace(to_own_pod, gid=group)

    def loopback(self) -> Iterator[tuple[str, Flow]]:
        """Yield flows to localhost and to the pod's own address."""
        yield "application: to its own pod", self._app_flow_via_lo(self.pod_address, self.unlisted_port)
        yield "application: to loopback", self._app_flow_via_lo(self._loopback_address(), self.unlisted_port)
        for port in boundary_ports(self.spec.outbound.loopback_ports):
            flow = self._app_flow_via_lo(self._loopback_address(), port)
            yield f"application: listed loopback port {port}", flow
            yield f"application: its own pod, loopback port {port}", self._app_flow_via_lo(self.pod_address, port)
            for name, identity in sidecar_identities(self.spec):
                yield f"sidecar {name}: listed loopback port {port}", replace(flow, **identity)
        if self.spec.outbound.cidrs == "*":
            return
        for cidr in sample(self.spec.outbound.cidrs):
            if cidr.family == self.family and LOOPBACK[self.family].covers(cidr):
                address = cidr.last - 1 if cidr.last == LOOPBACK[4].last else cidr.last  # not the broadcast address
                yield f"application: listed loopback CIDR {cidr}", self._app_flow_via_lo(address, self.unlisted_port)

    def dns(self) -> Iterator[tuple[str, Flow]]:
        """Yield DNS queries over UDP and TCP, if DNS capture is enabled."""
        if self.spec.dns.capture == "off":
            return
        resolvers = self._resolvers()
        for transport in TRANSPORTS:
            direct = replace(self._app_flow_via_lo(self._loopback_address(), self.spec.dns.port), transport=transport)
            yield f"DNS over {transport}: application queries the proxy directly", direct
            for address in resolvers:
                query = self._dns_query(address, transport)
                yield f"DNS over {transport}: application", query
                for name, identity in sidecar_identities(self.spec):
                    yield f"DNS over {transport}: sidecar {name}", replace(query, **identity)
                for index, entry in enumerate(sample(self.spec.outbound.exclude_users)):
                    excluded_query = replace(query, uid=entry.uids[0].first)
                    yield f"DNS over {transport}: excludeUsers entry {index}", excluded_query
            unlisted_query = self._dns_query(self.layout.main.remote_address[self.family], transport)
            yield f"DNS over {transport}: another resolver", unlisted_query

    def udp_and_icmp(self) -> Iterator[tuple[str, Flow, int]]:
        """Yield UDP versions of the outbound TCP flows, and one ping."""
        main_link_flows = [(name, flow, MAIN_LINK) for name, flow in (*self.outbound(), *self.loopback())]
        for name, flow, link_index in (*self.other_interfaces(), *main_link_flows):
            is_on_excluded_interface = matches_interface(self.spec.interfaces.exclude, flow.interface)
            if flow.direction == "out" or not is_on_excluded_interface:  # all other arrivals are a guest's
                yield f"{name}, over UDP", replace(flow, transport="udp"), link_index
        to_outside = self._app_flow(self.layout.main.remote_address[self.family], self.unlisted_port)
        for name, identity in sidecar_identities(self.spec):
            yield f"sidecar {name}: to outside, over UDP", replace(to_outside, transport="udp", **identity), MAIN_LINK
        # The ping is sent as root because it needs a raw socket. An ICMP flow stores its type in ``port``.
        ping = replace(to_outside, transport="icmp", port=ECHO_REQUEST_TYPE[self.family], uid=0, gid=0)
        yield "outbound: ping to outside", ping, MAIN_LINK

    def _inbound_flow(self, port: int, link: PodLink | None = None) -> Flow:
        """Return a TCP flow from the peer to a port of the pod, by default over the main interface."""
        link = link or self.layout.main
        client = link.peer[self.family]
        return Flow("in", self.family, "tcp", client, link.pod[self.family], port=port, interface=link.interface)

    def _app_flow(self, destination: int, port: int) -> Flow:
        """Return an outbound TCP flow sent by the application."""
        flow = Flow(
            "out", self.family, "tcp", self.pod_address, destination, port=port, interface=self.layout.main.interface
        )
        return replace(flow, uid=self.app_uid, gid=self.app_gid, cgroup=self.cgroups[0] if self.cgroups else None)

    def _app_flow_via_lo(self, destination: int, port: int) -> Flow:
        """Return a TCP flow that the application sends over ``lo``, to localhost or to the pod's own address."""
        is_loopback = LOOPBACK[self.family].contains(self.family, destination)
        source = self._loopback_address() if is_loopback else self.pod_address
        return replace(self._app_flow(destination, port), source=source, interface="lo")

    def _dns_query(self, resolver: int, transport: Transport) -> Flow:
        """Return a DNS query from the application to a resolver."""
        is_loopback = LOOPBACK[self.family].contains(self.family, resolver)
        flow = self._app_flow_via_lo(resolver, 53) if is_loopback else self._app_flow(resolver, 53)
        return replace(flow, transport=transport)

    def _loopback_address(self) -> int:
        """Return 127.0.0.1 or ::1 as an integer."""
        return 0x7F_00_00_01 if self.family == 4 else 1

    def _resolvers(self) -> list[int]:
        """Return a few resolver addresses whose DNS traffic is intercepted.

        Addresses that are already assigned to an interface in the test network are skipped.
        """
        if self.spec.dns.capture == "all":
            return [self.layout.main.remote_address[self.family]]
        return [
            cidr.network
            for cidr in sample(self.spec.dns.resolvers)
            if cidr.family == self.family and (self.family, cidr.network) not in self.layout.used_addresses
        ]

    def _guest_resolver(self, link: PodLink) -> int:
        """Return a resolver address for a guest to query. Guests can't reach resolvers on the pod's loopback."""
        reachable = [
            address for address in self._resolvers() if not LOOPBACK[self.family].contains(self.family, address)
        ]
        if self.spec.dns.capture == "resolvers" and reachable:
            return reachable[0]
        return link.remote_address[self.family]  # a made-up remote address

    def _intercepted_port(self) -> int:
        """Return an inbound port that the spec intercepts, or an unlisted port if it intercepts none."""
        ports = self.spec.inbound.ports
        if ports == "*":  # the wildcard also intercepts unlisted ports
            return self.unlisted_port
        return next((port for port in boundary_ports(ports) if self._is_interceptable(port)), self.unlisted_port)

    def _is_interceptable(self, port: int) -> bool:
        """Return whether an inbound port is neither excluded nor the tunnel port."""
        inbound = self.spec.inbound
        return port != inbound.tunnel_port and not any(entry.covers(port) for entry in inbound.exclude_ports)

    def _sample_addresses(self, cidrs: Sequence[Cidr]) -> Iterator[tuple[Cidr, int]]:
        """Pick a few of the CIDRs, and yield (CIDR, test address) for each one that contains a usable address."""
        for cidr in sample([cidr for cidr in cidrs if cidr.family == self.family]):
            free = (address for address in candidate_addresses(cidr) if self.layout.is_free(self.family, address))
            address = next(free, None)
            if address is not None:
                yield cidr, address

    def _outbound_addresses(self) -> Iterator[tuple[Cidr, int]]:
        """Yield (CIDR, test address) for the spec's excluded and included outbound CIDRs."""
        yield from self._sample_addresses(self.spec.outbound.exclude_cidrs)
        if self.spec.outbound.cidrs != "*":
            yield from self._sample_addresses(self.spec.outbound.cidrs)
