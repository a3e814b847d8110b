"""Choose the legs that test a way back: to a proxy on this host, to one on another host, or through an interface."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace as with_fields
from itertools import product

from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.model.cidr import LOCALHOST, Cidr, Family
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.names import SIDECAR_ID, matches_interface
from meshnet.core.model.reply_links import assign_slots
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.probe.cases.flows import TRANSPORTS
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import FIRST_APP_ID, boundary_ports, return_path_senders
from meshnet.probe.cases.subject import Subject
from meshnet.probe.legs.leg import Excuse, Leg, LegKind, ReplyRoute
from meshnet.probe.legs.of_pod import SPARE_PORT
from meshnet.probe.legs.scene import Attachment, Scene


def way_back_legs(subject: Subject, scene: Scene, layout: NetworkLayout) -> list[Leg]:
    """Return the legs for each way back that the spec asks for, in the current namespace."""
    chooser = _Chooser(subject, scene, layout)
    legs = list(chooser.to_real_backends())
    for family in layout.families:
        legs += chooser.to_made_up_backends(family)
    for proxy in subject.routing.reply_via:
        legs += chooser.from_front_proxy(proxy)
    for interface in subject.routing.reply_interfaces:
        legs += chooser.through_reply_interface(interface)
    return [leg for leg in legs if leg.reply_route or subject.predict(leg.flow, layout).disposition == "direct"]


class _Chooser:
    def __init__(self, subject: Subject, scene: Scene, layout: NetworkLayout) -> None:
        self._subject = subject
        self._layout = layout
        self._attachments = [link for link in scene.attachments if link.family in layout.families]
        self._senders = return_path_senders(subject.intent)
        self._path = subject.intent.return_path if subject.has_return_path else None
        self._serves_this_host = self._path is not None and self._path.from_localhost

    def to_real_backends(self) -> Iterator[Leg]:
        """Yield the connections of ``unwrap`` to its targets. A firewall that stops one also stops the requests."""
        for backend in self._subject.backends:
            transport, family, address, port = backend.application
            peers = (peer for link in self._attachments if link.family == family for peer in link.peers)
            client = next((peer for peer in peers if peer != address), None)
            if client is None:
                continue
            flow = _as_client(family, client, address, backend.interface)
            flow = replace(flow, transport=transport, uid=SIDECAR_ID, gid=SIDECAR_ID)
            if backend.is_certain:
                yield self._leg(replace(flow, port=port))
            else:
                yield self._leg(flow, excuse=Excuse.ANY_FIREWALL)

    def to_made_up_backends(self, family: Family) -> list[Leg]:
        """Return the connections of a proxy on this host that uses its client's address."""
        if self._path is None or family not in self._path.families:
            return []
        attachments = [link for link in self._attachments if link.family == family and link.peers]
        legs: list[Leg] = []
        if self._subject.routing.return_path and not self._subject.backends:
            legs += self._on_uplink(attachments)
        legs += self._of_each_sender(family)
        for attachment in attachments:
            legs += self._past_source_nat(attachment)
        return [leg for leg in legs if self._subject.may_use_return_path(leg.flow)]

    def from_front_proxy(self, proxy: Cidr) -> Iterator[Leg]:
        """Yield the requests that a proxy on another host sends as its client, for ``routing.replyVia``."""
        backend = self._subject.intent.backend
        family = proxy.family
        if backend is None or family not in self._layout.families:
            return
        request = self._request(family)
        if to_proxy := route_to(family, proxy.network):
            request = replace(request, interface=to_proxy.device, destination=to_proxy.source or request.destination)
        mac = next(iter(backend.routing.reply_macs), None)
        route = ReplyRoute(mark=backend.mark.number if backend.routes_by_mark else 0, gateway=proxy.address)
        # Before a reply is marked, it needs an ordinary route, as a real client would have.
        needs_route = backend.routes_by_mark and route_to(family, request.source) is None
        for port, transport in product(boundary_ports(backend.routing.reply_ports), TRANSPORTS):
            flow = replace(request, transport=transport, port=port, mac=mac)
            title = f"backend: reply from {transport.upper()} port {port} via {proxy.address}"
            yield with_fields(_arriving_leg(flow, route, "routing.replyVia", title), needs_route=needs_route)

    def through_reply_interface(self, interface: str) -> Iterator[Leg]:
        """Yield a request through one of ``routing.replyInterfaces``, in each family that it has."""
        slot = assign_slots(self._subject.intent.reply_interfaces)[interface]
        route = ReplyRoute(mark=slot.packet_mark.number, interface=interface)
        links = [link for link in self._attachments if link.interface == interface]
        requests = [replace(self._request(link.family), destination=link.address) for link in links]
        for request in requests or [self._request(self._layout.families[0])]:
            flow = replace(request, interface=interface)
            yield _arriving_leg(flow, route, "routing.replyInterfaces", f"reply through {interface}")

    def _on_uplink(self, attachments: list[Attachment]) -> Iterator[Leg]:
        """Yield legs with the host's real addresses and routes."""
        for link in attachments:
            if link.remote is None or link.neighbour is None:
                continue
            onward = self._from_first_sender(_as_client(link.family, link.remote, link.neighbour, link.interface))
            flows = [replace(onward, transport=transport) for transport in TRANSPORTS]
            if self._serves_this_host:
                servers = (link.address, LOCALHOST[link.family].network)
                flows += [replace(onward, destination=server, interface="lo") for server in servers]
            yield from (self._leg(flow, excuse=Excuse.ANY_FIREWALL) for flow in flows)

    def _of_each_sender(self, family: Family) -> Iterator[Leg]:
        """Yield legs on the temporary interface, for each kind of process that the return path serves."""
        link = self._layout.main
        flows = {"another host": _as_client(family, link.remote_address[family], link.peer[family], link.interface)}
        if self._serves_this_host:
            # Before a local reply is marked, it needs an ordinary route, which the temporary peer has.
            flows["this host"] = _as_client(family, link.peer[family], link.pod[family], "lo")
            flows["loopback"] = _as_client(family, link.peer[family], LOCALHOST[family].network, "lo")
        for sender, server, transport in product(self._senders, flows, TRANSPORTS):
            flow = replace(flows[server], transport=transport, **self._senders[sender])
            yield self._leg(flow, f"return path: {sender} to {server}, over {transport.upper()}")

    def _past_source_nat(self, link: Attachment) -> Iterator[Leg]:
        """Yield first packets through a real interface, where a rule such as ``oifname wan0 masquerade`` may wait."""
        client = self._layout.main.peer[link.family]
        onward = self._from_first_sender(_as_client(link.family, client, link.peers[-1], link.interface))
        for transport in TRANSPORTS:
            title = f"return path: proxy via {printable(link.interface)}, over {transport.upper()}"
            leg = self._leg(replace(onward, transport=transport), title)
            yield with_fields(leg, tests_only_source=True)

    def _from_first_sender(self, flow: Flow) -> Flow:
        return replace(flow, **next(iter(self._senders.values()), {}))

    def _request(self, family: Family) -> Flow:
        link = self._layout.main
        client = link.remote_address[family]
        return Flow("in", family, "tcp", client, link.pod[family], port=SPARE_PORT, interface=link.interface)

    def _leg(self, flow: Flow, title: str = "", excuse: Excuse = Excuse.NONE) -> Leg:
        spec_field = self._path.origin if self._path else "routing.returnPath"
        leg = Leg(LegKind.RETURN_PATH, flow, Prediction("direct", spec_field), excuse=excuse, title=title)
        if self._changes_zone_on_detour(flow):
            return with_fields(leg, tests_only_source=True, title=title or f"{leg.name}, without its reply")
        return leg

    def _changes_zone_on_detour(self, flow: Flow) -> bool:
        """Return whether a probe would get another conntrack zone than real traffic, so that its reply finds no entry.

        A gateway chooses a datagram's zone by whether it leaves towards the clients. Probes leave by a temporary link.
        """
        if self._path is None or not self._path.is_gateway or flow.transport != "udp" or flow.interface == "lo":
            return False
        clients = self._path.clients or ()
        return matches_interface(clients, flow.interface) != matches_interface(clients, self._layout.main.interface)


def _as_client(family: Family, client: int, server: int, interface: str) -> Flow:
    """Return a proxy's connection from its client's address."""
    flow = Flow("out", family, "tcp", client, server, port=SPARE_PORT, interface=interface, transparent=True)
    return replace(flow, uid=FIRST_APP_ID, gid=FIRST_APP_ID)


def _arriving_leg(flow: Flow, route: ReplyRoute, spec_field: str, title: str) -> Leg:
    predicted = Prediction("direct", spec_field)
    exits = (route.interface,) if route.interface else ()
    return Leg(LegKind.CLIENT_TO_APPLICATION, flow, predicted, exits=exits, reply_route=route, title=title)
