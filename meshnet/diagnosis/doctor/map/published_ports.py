"""Follow each published port from each uplink into its container, through the programs that relay it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.observed.traffic import Attempt
from meshnet.core.model.ports import Transport
from meshnet.core.rules.trace import Hop, Trace
from meshnet.diagnosis.containers import Container, PublishedPort, Relay
from meshnet.diagnosis.conversations.capture_rules import source_nat
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.map.from_survey import describe_clients, outcome
from meshnet.diagnosis.doctor.map.survey import Survey
from meshnet.diagnosis.doctor.map.traffic_map import Result

MAX_PORTS = 256
MAX_UPLINKS = 16
MAX_BRIDGES = 4
ENGINE_RULES = ("docker", "netavark")
ENGINE_BRIDGES = ("docker", "podman", "cni-podman")
PORT_HOLDERS = ("conmon", "dockerd", "podman")
"""They listen on a published port only to reserve it."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """The end of one sender's connection to a published port.

    ``uplink``: the interface or program that brings the client, or "" for a sender on this host.
    ``target``: the container's (family, address, port), if the connection gets there.
    ``sees``: the source address there, unless it is the client's. ``relay`` replaced it first, or else ``rule``.
    ``is_misrouted``: the replies don't take the way that the client came. ``is_refused``: nothing listens there.
    """

    sender: str
    uplink: str
    flow: Flow
    result: Result = "direct"
    target: tuple[Family, int, int] | None = None
    sees: str | None = None
    relay: Relay | None = None
    rule: Hop | None = None
    is_misrouted: bool = False
    is_refused: bool = False
    open_to: str = ""  # as in MapClient


@dataclass(frozen=True, slots=True)
class Service:
    """A container's port. ``name`` is the container's, or else its address."""

    system: System
    port: PublishedPort
    name: str
    container: Container | None
    arrivals: tuple[Arrival, ...]


class Publications:
    """The ports that a host publishes for its containers, and where connections to them end.

    With ``only``, the other containers are left out.
    """

    def __init__(self, surveys: Sequence[Survey], only: Container | None = None) -> None:
        self._only = only
        self.surveys = {survey.system.family: survey for survey in surveys}
        self.snapshot = surveys[0].system.snapshot
        self.host = self.snapshot.container_host

    @cached_property
    def ports(self) -> dict[PublishedPort, Container | None]:
        """What the engines report, and what their rules and docker-proxy show without them."""
        ports: dict[PublishedPort, Container | None] = {
            port: container for container in self.host.containers for port in container.ports
        }
        for relay in self.host.relays:
            if relay.listens:
                ports.setdefault(relay.listens, self.host.owner(relay.family, relay.address))
        for survey in self.surveys.values():
            ports |= self._in_rules(survey, {(port.transport, port.family, port.port) for port in ports})
        for port, container in list(ports.items()):
            if self._is_dual_stack(port, container):
                ports.setdefault(replace(port, family=6), container)
        wanted = ((port, container) for port, container in ports.items() if self._only in (None, container))
        return {port: container for port, container in wanted if self.surveys[port.family].system.addresses}

    def _in_rules(self, survey: Survey, known: set[object]) -> Iterator[tuple[PublishedPort, Container | None]]:
        family = survey.system.family
        for server in survey.servers:
            if server.is_published and (server.transport, family, server.port) not in known:
                first = survey.ask(server.flow_from(survey.system, survey.senders[0])).first
                if _is_published_by_engine(first):
                    transport: Transport = "udp" if server.transport == "udp" else "tcp"
                    owner = self.host.owner(family, first.destination)
                    yield PublishedPort(transport, family, server.address, server.port), owner

    def _is_dual_stack(self, port: PublishedPort, container: Container | None) -> bool:
        """podman lists only IPv4 for a port in both families."""
        holders = filter(_is_reservation, self.surveys[6].system.sockets_on(port.transport, port.port))
        has_ipv6 = container is not None and any(address.family == 6 for address in container.addresses)
        return port.address is None and (has_ipv6 or any(holder.family == 6 for holder in holders))

    @cached_property
    def services(self) -> list[Service]:
        if not self.ports and not self.host.containers:
            return []
        relayed = [arrival for relay in self.host.relays if not relay.listens and (arrival := self._from_relay(relay))]
        services = []
        for port, container in list(self.ports.items())[:MAX_PORTS]:
            arrivals = [self._follow(start, start.flow, port, container) for start in self._senders(port)]
            arrivals += [
                arrival for arrival in relayed if _is_addressed(port, arrival.flow) and self._is_local(arrival.flow)
            ]
            services.append(self._service(port, container, arrivals))
        direct = (arrival for arrival in relayed if not self._is_local(arrival.flow))
        for arrival in direct:  # straight to the container's address
            assert arrival.relay is not None
            port = PublishedPort(
                arrival.relay.transport, arrival.flow.family, arrival.flow.destination, arrival.flow.port
            )
            services.append(self._service(port, self.host.owner(port.family, arrival.flow.destination), [arrival]))
        return [service for service in services if self._only in (None, service.container)]

    def _service(self, port: PublishedPort, container: Container | None, arrivals: list[Arrival]) -> Service:
        addresses = (format_address(*arrival.target[:2]) for arrival in arrivals if arrival.target)
        name = container.name if container else next(addresses, "")
        return Service(self.surveys[port.family].system, port, name, container, tuple(arrivals))

    def _is_local(self, flow: Flow) -> bool:
        return self.surveys[flow.family].system.routing.is_local(flow.destination)

    @cached_property
    def _bridges(self) -> set[str]:
        """The interfaces that lead to containers. All others are uplinks."""
        targets = [
            (address.family, address.number) for container in self.host.containers for address in container.addresses
        ]
        targets += [(relay.family, relay.address) for relay in self.host.relays if relay.listens]
        used = {self.surveys[family].system.egress(address) for family, address in targets}
        defaults = {survey.system.uplink for survey in self.surveys.values()}
        links = self.snapshot.network.links
        return {
            link.name for link in links if _is_engine_bridge(link.name) or (link.is_bridge and link.name in used)
        } - defaults

    def _senders(self, port: PublishedPort) -> Iterator[Arrival]:
        """Unlike the survey's own senders, these cover the uplinks beside many bridges."""
        system = self.surveys[port.family].system
        links = sorted(system.addresses, key=lambda link: link != system.uplink)
        uplinks = [link for link in links if link not in self._bridges][:MAX_UPLINKS]
        bridges = [link for link in links if link in self._bridges][:MAX_BRIDGES]
        owner = next((link for link in links if system.own_address(link) == port.address), None)
        if not system.routing.is_loopback(port.address or 0):
            for link in [*uplinks, *bridges]:
                is_uplink = link in uplinks and owner in (None, link)  # few clients have a route to another's address
                for name, client in _clients(system, link):
                    flow = system.inbound_flow(port.transport, client, port.address, port.port, link)
                    senders = "containers" if link in bridges else name
                    uplink = link if is_uplink else ""
                    yield Arrival(senders, uplink, flow)
        server = port.address or system.own_address()
        yield Arrival("local users", "", system.outbound_flow(port.transport, server, port.port))

    def _dial(self, relay: Relay) -> Flow:
        system = self.surveys[relay.family].system
        return system.outbound_flow(relay.transport, relay.address, relay.port, relay.uid, relay.uid)

    def _from_relay(self, relay: Relay) -> Arrival | None:
        flow = self._dial(relay)
        port = next((port for port in self.ports if _is_addressed(port, flow) and self._is_local(flow)), None)
        container = self.ports[port] if port else self.host.owner(relay.family, relay.address)
        if not (port or container or (flow.interface in self._bridges and not self._is_local(flow))):
            return None
        start = Arrival(f"clients of {relay.program}", relay.program, flow, relay=relay)
        return self._follow(start, flow, port, container)

    def _follow(self, start: Arrival, flow: Flow, port: PublishedPort | None, container: Container | None) -> Arrival:
        """``flow`` is the sender's connection, or that which docker-proxy makes for it."""
        survey = self.surveys[flow.family]
        answer = survey.ask(flow)
        is_distant = flow.direction == "in" and survey.system.egress(flow.source) != flow.interface
        if answer.result != "works":
            result = outcome(survey.system, answer).result
            for sender in (sender for sender in survey.senders if sender.name == start.sender):
                admitted = list(survey.admitted(flow, sender.sources))
                start = replace(start, open_to=describe_clients(survey.system, sender.name, admitted))
            return replace(
                start, result=result, is_misrouted=is_distant and answer.result == "fails" and not answer.blocker
            )
        if is_distant and answer.last.link != flow.interface:
            return replace(start, result="dropped", is_misrouted=True)
        trace = answer.last_request
        if trace.end != "delivered":
            return self._arrive(start, trace, container)
        if port and trace.port == port.port and not answer.proxy:
            for relay in (relay for relay in self.host.relays if relay.listens == port):
                return self._follow(replace(start, relay=start.relay or relay), self._dial(relay), None, container)
        return replace(start, result="dropped" if _is_unserved(survey.system, trace, flow, port) else "unknown")

    def _arrive(self, start: Arrival, trace: Trace, container: Container | None) -> Arrival:
        owner = self.host.owner(trace.family, trace.destination)
        if container and owner != container:
            return replace(start, result="dropped")  # the port belongs to another container on that address
        arrival = replace(start, target=(trace.family, trace.destination, trace.port))
        if owner and not _listens(owner, start.flow.transport, trace):
            return replace(arrival, result="dropped", is_refused=True)
        if not start.relay and trace.source == start.flow.source:
            return arrival
        return replace(arrival, sees=format_address(trace.family, trace.source), rule=source_nat(trace))


def _clients(system: System, link: str) -> Iterator[tuple[str, int]]:
    stranger = system.remote + 1
    yield from ((f"{link} neighbours", address) for address in system.neighbours(link)[:1] if address != stranger)
    if link == system.uplink:
        yield "distant clients", stranger
    elif _brings_distant_clients(system, link):
        yield f"distant clients on {link}", stranger


def _brings_distant_clients(system: System, link: str) -> bool:
    """Return whether routes, AllowedIPs or a real connection show that an interface serves more than its peers."""
    allowed = (cidr for device in system.snapshot.wireguard if device.name == link for cidr in device.allowed_ips or ())
    networks = (*system.networks_behind(link), *allowed)
    is_open = any(cidr.covers_all and cidr.family == system.family for cidr in networks)
    return is_open or any(distant_attempts(system, link))


def distant_attempts(system: System, link: str) -> Iterator[Attempt]:
    """Yield the real connections to an interface's address from clients that are routed through the uplink."""
    server = (system.family, system.own_address(link))
    for attempt in system.snapshot.traffic:
        is_addressed = (attempt.family, attempt.destination) == server and system.is_external(attempt.source)
        if is_addressed and system.egress(attempt.source) == system.uplink:
            yield attempt


def _is_reservation(socket: ListeningSocket) -> bool:
    return socket.process is not None and socket.process.name in PORT_HOLDERS


def _is_unserved(system: System, trace: Trace, flow: Flow, port: PublishedPort | None) -> bool:
    """Return whether a connection that stays on this host certainly doesn't reach the container."""
    sockets = (socket for socket in system.sockets_on(flow.transport, trace.port) if flow.family in socket.families)
    receivers = (socket for socket in sockets if socket.address in (None, trace.destination))
    is_elsewhere = port is not None and port.address not in (None, flow.destination)
    return is_elsewhere or all(map(_is_reservation, receivers))


def _is_addressed(port: PublishedPort, flow: Flow) -> bool:
    is_same_port = (port.transport, port.family, port.port) == (flow.transport, flow.family, flow.port)
    return is_same_port and port.address in (None, flow.destination)


def _listens(container: Container, transport: str, trace: Trace) -> bool:
    """A container without any listener on the port may redirect it, or be about to start."""
    sockets = [
        socket for socket in container.sockets or () if (socket.transport, socket.port) == (transport, trace.port)
    ]
    return not sockets or any(trace.family in socket.families for socket in sockets)


def _is_engine_bridge(name: str) -> bool:
    is_docker_network = name.startswith("br-") and len(name) == 15 and set(name[3:]) <= set("0123456789abcdef")
    return is_docker_network or name.startswith(ENGINE_BRIDGES)


def _is_published_by_engine(trace: Trace) -> bool:
    places = " ".join(f"{hop.table} {hop.chain}" for hop in trace.hops if hop.rule and hop.hook == "PREROUTING").lower()
    return trace.redirected and (any(name in places for name in ENGINE_RULES) or trace.link.startswith(ENGINE_BRIDGES))
