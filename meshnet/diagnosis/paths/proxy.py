"""Work out how a proxy connects onward: from its configuration, its open connections, or else the rules."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.mesh import MESH_PORTS
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.paths.questions import Question, is_same_program
from meshnet.diagnosis.paths.system import LOCALHOST, PASSTHROUGH, System, parse_own_family
from meshnet.diagnosis.paths.witnesses import is_external
from meshnet.diagnosis.pod import sidecar_behaviour
from meshnet.model.cidr import LOOPBACK, format_address
from meshnet.model.sockets import Connection, ListeningSocket, Process
from meshnet.model.value import replace
from meshnet.rules.conversation import SidecarBehaviour
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.addrtype import AddressType
from meshnet.rules.extensions.connmark import restores_mark, saves_mark
from meshnet.rules.extensions.ports import Port


@dataclass(frozen=True, slots=True)
class Dialling:
    """One way in which a proxy may connect onward. Unless ``is_observed``, it is an assumption."""

    behaviour: SidecarBehaviour
    is_observed: bool = False

    def describe(self, system: System) -> str:
        proxy = self.behaviour
        source = format_address(system.family, proxy.bind) if proxy.bind else "the default address"
        if proxy.uses_client_address:
            source = "the client's address and port" if proxy.uses_client_port else "the client's address"
        mark = proxy.mark if proxy.uses_client_address else proxy.default_mark
        basis = "inferred from the rules; override with the --sidecar options"
        if system.snapshot.loaded_rules.spec or (system.is_live and self.is_observed):
            basis = "as observed" if system.is_live else "based on the spec"
        basis = "assumed for --upstream" if system.is_live and system.settings.upstream else basis
        is_sidecar = system.mesh.is_in_pod if system.mesh else not system.is_live
        role = "sidecar" if is_sidecar else "proxy"
        marking = f" with mark {mark:#x}" if mark else ""
        return f"the {role} runs as uid {proxy.uid}, gid {proxy.gid} and connects from {source}{marking} ({basis})"


def is_privileged(process: Process | None) -> bool:
    """Return whether a process may be able to set marks and bind other hosts' addresses."""
    return process is None or process.net_admin or process.net_raw


def envoy_listener(system: System, socket: ListeningSocket) -> EnvoyListener | None:
    key = (socket.transport, socket.port)
    on_port = (entry for entry in system.snapshot.envoy_listeners if (entry.transport, entry.port) == key)
    return min(on_port, key=lambda entry: parse_own_family(system, entry.address) is None, default=None)


def own_connections(system: System, socket: ListeningSocket) -> list[Connection]:
    listening = {other.process for other in system.sockets}
    return [
        entry
        for entry in system.dialled
        if entry.transport == socket.transport and entry.process is not None
        if entry.process == socket.process
        or (is_same_program(entry.process, socket.process) and entry.process not in listening)
    ]


def ways_to_dial(system: System, question: Question, socket: ListeningSocket) -> list[Dialling]:
    """Return the plausible ways, the likeliest first. There are none if the listener may be the final server."""
    if question.upstream is not None:
        upstream = _refreshed(system, question.upstream)
        if upstream.process and socket.process and upstream.process.pid == socket.process.pid:
            upstream = replace(upstream, process=socket.process)  # a fix may have changed its user
        behaviour = _as_observed(system, _identities(system, socket)[0], upstream)
        server, cgroup = (upstream.peer_address, upstream.peer_port), system.cgroup_of(socket.process)
        return [Dialling(replace(behaviour, connect_to=server, cgroup=cgroup), True)]
    is_inbound = question.direction in ("inbound", "local") or question.is_misdirected
    rule = question.hop.rule if question.hop else None
    if is_inbound and question.flow.port == 53 and rule and any(isinstance(match, Port) for match in rule.matches):
        return []  # a DNS proxy answers for the host
    ways = []
    for identity in _identities(system, socket):
        if system.snapshot.loaded_rules.spec is not None:
            packet = Packet(dport=question.flow.port)
            stated, _ = sidecar_behaviour(system.snapshot.loaded_rules, packet, system.settings, system.family)
            outbound = system.snapshot.loaded_rules.spec.outbound
            if not is_inbound:
                stated = SidecarBehaviour(
                    uses_client_address=outbound.original_source and question.direction == "forwarded",
                    mark=stated.default_mark,
                    default_mark=stated.default_mark,
                    uses_client_port=outbound.original_port and question.flow.transport == "tcp",
                )
            ways.append(Dialling(replace(stated, uid=identity.uid, gid=identity.gid), True))
        elif is_inbound:
            ways += [_overridden(system, question, way) for way in _to_application(system, question, socket, identity)]
        else:
            ways += _to_server(system, question, socket, identity)
    cgroup = system.cgroup_of(socket.process)
    return list(dict.fromkeys(replace(way, behaviour=replace(way.behaviour, cgroup=cgroup)) for way in ways))


def _refreshed(system: System, upstream: Connection) -> Connection:
    """Return the connection as it is after a fix that changes the proxy."""
    key = (upstream.address, upstream.port)
    return next((entry for entry in system.dialled if (entry.address, entry.port) == key), upstream)


def _identities(system: System, socket: ListeningSocket) -> list[SidecarBehaviour]:
    process, settings = socket.process, system.settings
    if process is None:
        gids = [socket.uid, *(number for field, number in system.owner_ids if field == "gid")]
        owners = [Process(0, "", socket.uid, gid) for gid in gids]
    else:
        listening = {other.process for other in system.sockets}
        others = (other for other in system.snapshot.processes if process.uid == 0 and other not in listening)
        owners = [process, *(other for other in others if is_same_program(other, process))][:4]
    return [
        SidecarBehaviour(
            owner.uid if settings.sidecar_uid is None else settings.sidecar_uid,
            owner.gid if settings.sidecar_gid is None else settings.sidecar_gid,
            owner.groups,
        )
        for owner in owners
    ]


def _as_observed(system: System, identity: SidecarBehaviour, entry: Connection) -> SidecarBehaviour:
    if entry.process and system.settings.sidecar_uid is None and system.settings.sidecar_gid is None:
        identity = SidecarBehaviour(entry.process.uid, entry.process.gid, entry.process.groups)
    return replace(
        identity,
        uses_client_address=is_external(system, entry.address),
        bind=entry.address if entry.address in (system.passthrough, PASSTHROUGH[system.family]) else None,
        mark=entry.mark,
        default_mark=entry.mark,
        uses_client_port=any(
            (other.peer_address, other.peer_port, other.process) == (entry.address, entry.port, entry.process)
            for other in system.snapshot.connections
        ),
    )


def _possible_marks(system: System, socket: ListeningSocket) -> list[int]:
    if socket.mark or not is_privileged(socket.process):
        return [socket.mark]
    # Where the proxy is known by its user, the mark for replies is not meant for its other connections.
    reserved = system.return_marks if system.owner_ids else []
    return [0, *(mark for mark in system.matched_marks if mark not in reserved)]


def _fixed_upstreams(system: System, envoy: EnvoyListener | None) -> list[tuple[int, int]]:
    upstreams = ((parse_own_family(system, text), port) for text, port in (envoy.upstreams if envoy else ()))
    return [(address, port) for address, port in upstreams if address is not None]


def _to_server(
    system: System, question: Question, socket: ListeningSocket, identity: SidecarBehaviour
) -> list[Dialling]:
    external = [entry for entry in own_connections(system, socket) if is_external(system, entry.peer_address)]
    if question.direction == "outbound":
        external = [entry for entry in external if not is_external(system, entry.address)]
    elif system.has_own_rule(".return-path."):  # for its own host's programs, a gateway uses its own address
        dialled_by_clients = {
            (entry.address, entry.port)
            for entry in system.snapshot.connections
            if not entry.outgoing and entry.state == "established" and is_external(system, entry.peer_address)
        }
        external = [
            entry
            for entry in external
            if is_external(system, entry.address) or (entry.peer_address, entry.peer_port) in dialled_by_clients
        ]
    envoy = envoy_listener(system, socket)
    if envoy and envoy.original_source and question.direction == "forwarded":
        return [Dialling(replace(identity, uses_client_address=True, mark=envoy.mark), True)]
    if external:
        external.sort(key=lambda entry: not is_external(system, entry.address))
        if is_external(system, external[0].address):
            del external[1:]
        ways = [Dialling(_as_observed(system, identity, entry), True) for entry in external[:32]]
        servers = {(entry.peer_address, entry.peer_port) for entry in external}
        is_recognised = system.mesh or system.owner_ids or system.matched_marks
        if question.direction == "outbound" and len(servers) == 1 and not is_recognised:
            ways.append(Dialling(replace(ways[0].behaviour, connect_to=servers.pop()), True))  # an upstream proxy
        return ways
    stated_mark = None if system.return_marks and system.owner_ids else system.settings.sidecar_mark
    marks = _possible_marks(system, socket) if stated_mark is None else [stated_mark]
    ways = [Dialling(replace(identity, default_mark=mark)) for mark in marks]
    if question.direction != "forwarded" or envoy:
        return ways
    keeps_port = system.has_own_rule(".upstream.") and question.flow.transport == "tcp"
    spoofing = [
        Dialling(replace(identity, uses_client_address=True, uses_client_port=keeps_port, mark=mark)) for mark in marks
    ]
    if system.settings.sidecar == "original-source" or system.has_own_rule(".return-path."):
        return spoofing
    expects_foreign_source = AddressType("source", ("LOCAL",), negated=True) in system.matches and system.restored_marks
    return spoofing + ways if expects_foreign_source and socket.transparent and not system.mesh else ways


def _to_application(
    system: System, question: Question, socket: ListeningSocket, identity: SidecarBehaviour
) -> list[Dialling]:
    flow, mesh, envoy = question.flow, system.mesh, envoy_listener(system, socket)
    local = [entry for entry in own_connections(system, socket) if system.routing.is_local(entry.peer_address)]
    # Without a chosen source address, a connection may be a health check or come from the outbound listener.
    if envoy and (envoy.upstreams or envoy.passthrough):
        configured = _fixed_upstreams(system, envoy)
        local = [
            entry
            for entry in local
            if (entry.peer_address, entry.peer_port) in configured
            or (envoy.passthrough and not system.routing.is_loopback(entry.peer_address))
        ]
    local.sort(key=lambda entry: (not entry.transparent, entry.address != system.passthrough))
    for entry in sorted(local, key=lambda entry: entry.peer_port != flow.port):
        to_loopback = system.routing.is_loopback(entry.peer_address)
        if entry.peer_port == flow.port or not to_loopback:
            upstream = (entry.peer_address, flow.port) if to_loopback else None
            return [Dialling(replace(_as_observed(system, identity, entry), connect_to=upstream), True)]
    has_return_path = any(saves_mark(rule) or restores_mark(rule) for rule in system.general_rules)
    passthrough = system.passthrough
    looks_proxied = not system.is_live and (system.owner_ids or system.delivery_marks or socket.port in MESH_PORTS)
    if envoy and envoy.original_source:
        ways = [Dialling(replace(identity, uses_client_address=True, mark=envoy.mark), True)]
    elif not envoy and has_return_path and (mesh.is_in_pod if mesh else system.return_marks):
        marks = [socket.mark] if socket.mark else system.return_marks or [m.number for m in system.delivery_marks]
        marks = [*marks, *system.matched_marks] if mesh and mesh.is_ambient else marks
        ways = [Dialling(replace(identity, uses_client_address=True, mark=mark)) for mark in marks or [0]]
    elif not (mesh or envoy or question.listener or system.settings.sidecar or looks_proxied):
        return []  # such as a web server behind a redirect from port 80
    else:
        is_named = any(isinstance(m, Address) and (passthrough, passthrough) in m.ranges for m in system.matches)
        if envoy and envoy.passthrough:
            is_named = passthrough in (parse_own_family(system, text) for text in envoy.source_addresses)
        bind = passthrough if is_named else None
        ways = [Dialling(replace(identity, bind=bind, default_mark=mark)) for mark in _possible_marks(system, socket)]
    fixed = [upstream for upstream in _fixed_upstreams(system, envoy) if system.routing.is_local(upstream[0])]
    if flow.transport == "udp":  # a UDP listener has no other clusters, such as those for tracing
        fixed = _fixed_upstreams(system, envoy)
    if envoy and (fixed or envoy.passthrough):
        same_port = [upstream for upstream in fixed if upstream[1] == flow.port]
        upstreams: list[tuple[int, int] | None] = [*same_port, None] if envoy.passthrough else [*(same_port or fixed)]
        return [Dialling(replace(way.behaviour, connect_to=to), True) for way in ways for to in upstreams[:4]]
    link = system.network.link(flow.interface)
    on_loopback = question.listener is not None and question.listener.address == LOCALHOST[system.family]
    allows_loopback = mesh is None or mesh.name == "Consul" or (link is not None and link.route_localnet)
    allows_loopback |= any(rule.source == LOOPBACK[4] for rule in system.network.policy_rules)
    if on_loopback and allows_loopback:
        ways += [Dialling(replace(way.behaviour, connect_to=(LOCALHOST[system.family], flow.port))) for way in ways]
    return ways


def _overridden(system: System, question: Question, way: Dialling) -> Dialling:
    behaviour, settings = way.behaviour, system.settings
    match settings.sidecar:
        case "original-source":
            behaviour = replace(behaviour, uses_client_address=True, bind=None, connect_to=None)
        case "passthrough":
            behaviour = replace(behaviour, uses_client_address=False, bind=system.passthrough, connect_to=None)
        case "loopback":
            behaviour = replace(behaviour, connect_to=(LOCALHOST[system.family], question.flow.port))
    if settings.sidecar_mark is not None:
        behaviour = replace(behaviour, mark=settings.sidecar_mark)
    return Dialling(behaviour, way.is_observed or settings.sidecar is not None)
