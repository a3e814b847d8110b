"""Continue a conversation one hop beyond this host.

A namespace at the other end of a veth is simulated with its own rules, routes and listeners. Any other peer is assumed
to reach its own network directly, and everything else by its default route.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property

from meshnet.core.model.cidr import LINK_LOCAL, PRIVATE_CIDRS
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.ports import Transport
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.trace import Trace
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import of_kind, targets
from meshnet.diagnosis.conversations.symptoms import symptom_question
from meshnet.diagnosis.conversations.system import System, live_system
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Attached


@dataclass(frozen=True, slots=True)
class Departure:
    """A request as it leaves this host."""

    transport: Transport
    source: int
    destination: int
    port: int
    link: str
    next_hop: int
    is_published: bool = False


@dataclass(frozen=True)
class Peer:
    """An attached namespace that is asked about one connection. Its ``link`` leads to this host's ``host_link``."""

    attached: Attached
    system: System
    link: str
    host_link: str

    @property
    def name(self) -> str:
        return self.attached.name

    @cached_property
    def answer(self) -> Answer:
        symptom = self.system.snapshot.symptom
        assert symptom is not None
        return answer(self.system, replace(symptom_question(self.system, symptom), is_symptom=True))

    def sends_to(self, host: System, trace: Trace) -> bool:
        """Return whether one of the peer's packets goes to that host. A link-local gateway may be its proxy ARP."""
        hop = next_hop(trace)
        is_host = host.routing.is_local(hop) or LINK_LOCAL[host.family].contains(host.family, hop)
        return is_host and trace.link in self.attached.inner_links


class WayBack(Enum):
    """How a peer that can't be read sends its reply."""

    TO_THIS_HOST = auto()  # the request has this host's address on that link
    TO_NEIGHBOUR = auto()  # it has another address of the peer's own network
    BY_DEFAULT_ROUTE = auto()


@dataclass(frozen=True, slots=True)
class ServerView:
    """The source address at the server. It is None if an unseen router or program will replace it."""

    address: int | None
    is_certain: bool = False


def next_hop(trace: Trace) -> int:
    return trace.destination if trace.gateway is None else trace.gateway


def departure(entry: Answer) -> Departure:
    """Return the conversation's last request. Its link is empty if it stays on this host."""
    trace = entry.last_request
    endpoints = (trace.source, trace.destination, trace.port)
    return Departure(_transport(entry.flow), *endpoints, trace.link, next_hop(trace), trace.redirected)


def _transport(flow: Flow) -> Transport:
    return "udp" if flow.transport == "udp" else "tcp"


def server_side(system: System, request: Departure) -> Peer | None:
    """Return the attached namespace that receives a request."""
    symptom = Symptom(system.family, request.transport, request.destination, request.port, request.source)
    peer = _find_peer(system, request.link, request.next_hop, replace(symptom, is_published=request.is_published))
    return None if peer is None or peer.system.routing.is_local(request.source) else peer


def client_side(system: System, flow: Flow) -> Peer | None:
    """Return the attached namespace that opens a connection, unless its rules depend on the unknown program."""
    symptom = Symptom(system.family, _transport(flow), flow.destination, flow.port, flow.source)
    peer = _find_peer(system, flow.interface, flow.source, symptom) if flow.direction == "in" else None
    if peer is None or peer.system.owner_ids or peer.system.named_cgroups:
        return None
    return None if peer.answer.first.redirected else peer


def _find_peer(system: System, host_link: str, address: int, symptom: Symptom) -> Peer | None:
    for attached in system.snapshot.attached:
        if host_link in attached.links and (link := attached.link_with(system.family, address)):
            snapshot = replace(attached.snapshot, symptom=replace(symptom, interface=link))
            return Peer(attached, live_system(snapshot, PodSettings(), system.family), link, host_link)
    return None


def way_back(system: System, request: Trace) -> WayBack:
    """Return how the next hop is assumed to answer a request."""
    link = system.network.link(request.link)
    if link is None:
        return WayBack.BY_DEFAULT_ROUTE
    if any(address.number == request.source for address in link.addresses):
        return WayBack.TO_THIS_HOST
    if system.routing.are_neighbours(link, request.source, next_hop(request)):
        return WayBack.TO_NEIGHBOUR
    return WayBack.BY_DEFAULT_ROUTE


def server_view(system: System, request: Departure) -> ServerView:
    """Return the source address with which a request reaches its server, as far as the rest of its path is known."""
    if request.link in system.tun_owners:
        return ServerView(None)
    peer = server_side(system, request)
    if peer and peer.answer.result == "works":
        inner = peer.answer
        if inner.proxy:
            return ServerView(None)
        if inner.first.link:
            return server_view(peer.system, departure(inner))
        return ServerView(inner.first.source, is_certain=True)
    if system.is_on_link(request.destination, request.link) and request.next_hop == request.destination:
        return ServerView(request.source, is_certain=True)
    needs_nat = is_private(system, request.source) and not is_private(system, request.destination)
    return ServerView(None if needs_nat else request.source)


def is_private(system: System, address: int) -> bool:
    return any(cidr.contains(system.family, address) for cidr in PRIVATE_CIDRS)


def next_hop_to(system: System, address: int, link: str = "") -> int:
    """Return the gateway for an address, or the address itself if its usual route has none or avoids ``link``."""
    route = system.routing.find(address, 0, 0, "lo")
    if route is None or route.gateway is None or link not in ("", route.link):
        return address
    return route.gateway


def wanted_peers(system: System) -> Iterator[int]:
    """Yield the addresses of the neighbours that a diagnosis may continue into, the most useful first."""
    snapshot = system.snapshot
    symptom = snapshot.symptom
    if symptom is None:
        failed = (attempt for attempt in snapshot.traffic if attempt.family == system.family and attempt.has_failed)
        ends = [address for attempt in failed for address in (attempt.server, attempt.source)]
        translations = of_kind((target for rule in system.general_rules for target in targets(rule)), Translate)
        yield from (next_hop_to(system, address) for address in ends)
        yield from (nat.addresses[0] for nat in translations if nat.addresses and nat.kind == "DNAT")
    elif symptom.family == system.family:
        entry = answer(system, symptom_question(system, symptom))
        yield from (entry.flow.source, next_hop(entry.last_request), entry.last_request.destination)
        sightings = snapshot.recording.sightings if snapshot.recording else ()
        sent = (packet for packet in sightings if packet.can_open and packet.family == system.family)
        yield from (next_hop_to(system, packet.destination) for packet in sent if packet.point == "out")
