"""Describe a connection to check, and find those that a front proxy makes for its clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import is_tailscale
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.traffic import Attempt
from meshnet.core.model.value import replace
from meshnet.core.rules.ruleset import Rule
from meshnet.core.rules.trace import Hop
from meshnet.diagnosis.conversations.capture_rules import NO_CAPTURE, Capture, capturing_hop, destination_nat
from meshnet.diagnosis.conversations.system import LOCALHOST, System, parse_own_family
from meshnet.diagnosis.mesh import MESH_AGENTS
from meshnet.diagnosis.pod import parse_upstream

MAX_VARIANTS = 24
FIRST_EPHEMERAL_PORT = 32768
HEADER_READERS = ("unwrap", "mmproxy")
TUNNEL_PORT = 15008
"""Istio's HBONE port, which only other proxies connect to."""

Upstream = tuple[ListeningSocket, Connection]


@dataclass(frozen=True, slots=True)
class Question:
    """A connection to check.

    ``direction``: inbound, outbound, forwarded or local.
    ``capture``: a path whose rules all match the flow. ``hop``: the rule that does capture it.
    ``listener``, ``sender``: the real application that receives or opens it.
    ``upstream``: a connection that the listener's owner makes for a client.
    ``reply_table``: the routing table that must take the replies to a front proxy on another host.
    ``attempt``: a client really tried it. ``is_symptom``: the user says that it should work.
    """

    direction: str
    flow: Flow
    capture: Capture = NO_CAPTURE
    hop: Hop | None = None
    listener: ListeningSocket | None = None
    sender: Process | None = None
    upstream: Connection | None = None
    reply_table: int = 0
    source_mac: str | None = None
    attempt: Attempt | None = None
    is_symptom: bool = False
    is_presumed: bool = False  # the configuration doesn't name ``upstream``, so it is one of several guesses

    @property
    def purpose(self) -> str:
        return self.capture.purpose

    @property
    def has_failed(self) -> bool:
        """Whether a client really tried it, in vain."""
        return self.attempt is not None and self.attempt.has_failed

    @property
    def is_made_up(self) -> bool:
        """Whether doctor chose the connection as an example of its class."""
        return not (self.is_symptom or self.attempt)

    @property
    def backend(self) -> tuple[int, int] | None:
        return (self.upstream.peer_address, self.upstream.peer_port) if self.upstream else None

    @property
    def rule(self) -> Rule | None:
        """The rule that captures the connection."""
        return self.hop.rule if self.hop else None

    @property
    def is_for_host(self) -> bool:
        return self.direction in ("inbound", "local")

    @property
    def is_misdirected(self) -> bool:
        """Whether meshnet's rule for a pod's own inbound traffic captures a connection to another host."""
        rule = self.rule if self.direction == "forwarded" else None
        return rule is not None and rule.id.is_inbound_capture


def application_sockets(system: System) -> list[ListeningSocket]:
    return [
        socket
        for socket in system.sockets
        if socket.port not in system.proxy_ports and socket.port != TUNNEL_PORT and not socket.transparent
        if socket.process is None or is_application(system, socket.process)
    ]


def is_application(system: System, process: Process) -> bool:
    return process not in system.proxies and process.name not in MESH_AGENTS


def ask(system: System, flow: Flow, sender: Process | None = None) -> Question:
    system.listen((), everywhere=True)  # what the rules capture must not depend on a working proxy
    system.set_source_mac(flow.mac)
    is_local = system.routing.is_local(flow.destination)
    direction = (("forwarded", "inbound") if flow.direction == "in" else ("outbound", "local"))[is_local]
    listener = system.socket_for(flow.transport, flow.port, flow.destination) if is_local and system.is_live else None
    hop = capturing_hop(system.pod.walk(flow))
    return Question(direction, flow, NO_CAPTURE, hop, listener, sender, source_mac=flow.mac)


def ask_about(system: System, flow: Flow) -> Question:
    """Return the question for a connection that the user describes."""
    question = ask(system, flow)
    fronts = [front for front in behind_front(system, question) if not front.is_presumed]
    is_served = question.direction == "inbound" and not question.hop
    if system.settings.upstream and question.listener and is_served:
        _, server, port = parse_upstream(system.settings.upstream)
        mark = fronts[0].upstream.mark if fronts and fronts[0].upstream else system.settings.sidecar_mark or 0
        entry = Connection(question.listener.transport, flow.family, flow.source, 0, server, port, mark=mark)
        return replace(question, upstream=replace(entry, process=question.listener.process))
    return fronts[0] if fronts else question


def sent_by(system: System, flow: Flow, sender: Process | None) -> Flow:
    if sender is None:
        return flow
    return replace(flow, uid=sender.uid, gid=sender.gid, groups=sender.groups, cgroup=system.cgroup_of(sender))


def is_public_in_other_family(system: System, socket: ListeningSocket) -> bool:
    """Return whether a socket is bound to loopback, although its program serves the port in the other family."""
    others = (other for other in system.sockets_on(socket.transport, socket.port) if other.family != socket.family)
    bindings = ((other.process, other.address) for other in others)
    return system.is_on_loopback(socket) and (socket.process, None) in bindings


def behind_front(system: System, client: Question) -> list[Question]:
    """Continue a client's connection to each backend, if it goes to a front proxy."""
    flow = client.flow
    if client.direction != "inbound" or client.hop or not (sockets := system.sockets_on(flow.transport, flow.port)):
        return []
    addressed = [socket for socket in sockets if socket.address in (None, flow.destination)]
    fronts = [front for front in front_questions(system) if front.listener in addressed]
    if fronts and destination_nat(system.pod.walk(flow)):
        return []  # NAT takes the connection past that listener
    return [replace(front, flow=flow, source_mac=client.source_mac) for front in fronts]


def front_questions(system: System) -> Iterator[Question]:
    """Ask about each backend of the proxies that clients connect to directly, and that dial from a client's address."""
    configured = list(_configured_upstreams(system))
    upstreams = {
        (socket.port, entry.transport, entry.peer_address, entry.peer_port): (socket, entry)
        for socket, entry in (*configured, *_observed_upstreams(system, configured))
        if socket.port not in system.proxy_ports
    }
    observed = {socket for socket, entry in upstreams.values() if entry.port}
    for socket, entry in list(upstreams.values())[:MAX_VARIANTS]:
        link = system.egress(entry.address)
        is_presumed = entry.state == "presumed"
        if link not in system.addresses or (is_presumed and socket in observed):
            continue
        flow = system.inbound_flow(entry.transport, entry.address, socket.address, socket.port, link)
        if system.is_on_loopback(socket):  # a local tunnel client connects, and names the client in a header
            local = system.outbound_flow(entry.transport, flow.destination, socket.port, uid=0, gid=0)
            flow = replace(local, source=flow.destination, interface="lo")
        yield Question("inbound", flow, listener=socket, upstream=entry, is_presumed=is_presumed)


def _public_sockets(system: System) -> list[ListeningSocket]:
    return [socket for socket in system.sockets if not system.is_on_loopback(socket)]


def _observed_upstreams(system: System, configured: list[Upstream]) -> Iterator[Upstream]:
    spoofed = {
        (entry.process, entry.peer_address, entry.peer_port): entry
        for entry in system.dialled
        if system.is_external(entry.address)
    }
    fronts = {(entry.peer_address, entry.peer_port): socket for socket, entry in configured}
    for entry in list(spoofed.values())[:MAX_VARIANTS]:
        sockets = [
            socket
            for socket in _public_sockets(system)
            if socket.transport == entry.transport and is_same_program(socket.process, entry.process)
        ]
        if sockets and not any(socket.port in system.proxy_ports for socket in sockets):
            accepted = {other.port for other in system.snapshot.connections if other.peer_address == entry.address}
            known = fronts.get((entry.peer_address, entry.peer_port))
            yield min(sockets, key=lambda socket: (socket != known, socket.port not in accepted)), entry


def _configured_upstreams(system: System) -> Iterator[Upstream]:
    """Yield the connections that an idle proxy would make from a client's address. Their source port is 0."""
    sockets = {(socket.transport, socket.port): socket for socket in (*system.sockets, *_public_sockets(system))}
    for listener in system.snapshot.envoy_listeners:
        socket = sockets.get((listener.transport, listener.port))
        if socket is None or not listener.original_source or not system.addresses:
            continue
        servers = [(parse_own_family(system, text), port) for text, port in listener.upstreams[:4]]
        is_known = bool(servers) or listener.passthrough
        if system.is_on_loopback(socket) and listener.program not in HEADER_READERS:
            continue
        # A sender in the tailnet names other clients. Tailscale's firewall would drop its own address on lo.
        links = [link for link in system.addresses if not (listener.program in HEADER_READERS and is_tailscale(link))]
        backends = servers if is_known else _possible_backends(system, socket)
        for server, port in backends:
            if server is None:
                continue
            for entry in _for_client(system, socket, server, port, links):
                yield socket, replace(entry, mark=listener.mark, state=entry.state if is_known else "presumed")


def _possible_backends(system: System, front: ListeningSocket) -> list[tuple[int | None, int]]:
    others = [
        socket for socket in system.sockets if socket.transport == front.transport and socket.process != front.process
    ]
    local = [(socket.address or LOCALHOST[system.family], socket.port) for socket in others[:4]]
    return [
        *local,
        *((address, 8080) for link in list(system.addresses)[:4] for address in system.neighbours(link)[1:2]),
    ]


def _for_client(
    system: System, socket: ListeningSocket, server: int, port: int, links: Sequence[str] = ()
) -> Iterator[Connection]:
    server_link = system.egress(server)
    links = links or list(system.addresses)
    link = min(
        links,
        key=lambda name: (socket.address != system.addresses[name].number, name == server_link),
    )
    for client in [address for address in system.neighbours(link) if address != server][:1]:
        yield Connection(socket.transport, system.family, client, 0, server, port, process=socket.process)


def is_same_program(first: Process | None, second: Process | None) -> bool:
    """A worker may dial for a listener that its master owns."""
    return first is not None and second is not None and first.name == second.name
