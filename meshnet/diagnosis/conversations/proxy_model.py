"""Work out how a proxy connects onward: from a spec, its configuration, its open connections, or else the rules."""

from __future__ import annotations

from meshnet.core.compiler.intent.roles import StatedProxy
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.rules.conversation import Evidence, ProxyModel
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.connmark import restores_mark, saves_mark
from meshnet.core.rules.extensions.ports import Port
from meshnet.diagnosis.conversations.capture_rules import conditions, of_kind
from meshnet.diagnosis.conversations.loops import looped_through_rule
from meshnet.diagnosis.conversations.questions import Question, is_same_program
from meshnet.diagnosis.conversations.symptoms import observed_relay
from meshnet.diagnosis.conversations.system import LOCALHOST, System, parse_own_family
from meshnet.diagnosis.envoy import EnvoyListener, ListenerMode
from meshnet.diagnosis.known_proxies import is_relay, traits_of
from meshnet.diagnosis.mesh import MESH_PORTS, PROXY_NAMES
from meshnet.simulate.classes import contains


def describe_proxy(system: System, proxy: ProxyModel) -> str:
    source = system.format(proxy.bind) if proxy.bind else "the default address"
    if proxy.uses_client_address:
        source = "the client's address and port" if proxy.uses_client_port else "the client's address"
    basis = "assumed for --upstream" if system.is_live and system.settings.upstream else proxy.evidence.value
    marking = f" with mark {proxy.onward_mark:#x}" if proxy.onward_mark else ""
    return f"the {proxy.role} runs as uid {proxy.uid}, gid {proxy.gid} and connects from {source}{marking} ({basis})"


def is_privileged(process: Process | None) -> bool:
    """Return whether a process may be able to set marks and bind other hosts' addresses."""
    return process is None or process.net_admin or process.net_raw


def envoy_listener(system: System, socket: ListeningSocket) -> EnvoyListener | None:
    key = (socket.transport, socket.port)
    on_port = (entry for entry in system.snapshot.envoy_listeners if (entry.transport, entry.port) == key)
    return min(on_port, key=lambda entry: parse_own_family(system, entry.address) is None, default=None)


def listener_mode(system: System, socket: ListeningSocket) -> ListenerMode:
    configured = envoy_listener(system, socket)
    traits = traits_of(socket.process)
    if configured and configured.mode != "any":
        return configured.mode
    return traits.tcp if socket.transport == "tcp" else traits.udp


def own_connections(system: System, socket: ListeningSocket) -> list[Connection]:
    listening = {other.process for other in system.sockets}
    return [
        entry
        for entry in system.dialled
        if entry.transport == socket.transport and entry.process is not None
        if entry.process == socket.process
        or (may_work_for(entry.process, socket.process) and entry.process not in listening)
    ]


def may_work_for(worker: Process, master: Process | None) -> bool:
    """Return whether a process may be a listener's worker.

    Only root starts workers as another user. A name alone, such as python3, may be a client's too.
    """
    return master is not None and is_same_program(worker, master) and master.uid in (0, worker.uid)


def is_known_proxy(system: System, socket: ListeningSocket) -> bool:
    """Return whether more than a redirect to its port shows that a listener passes connections on."""
    process = socket.process
    if not system.is_live or system.mesh or system.settings.sidecar or system.exempts_sender:
        return True
    if socket.transparent or socket.mark or envoy_listener(system, socket):
        return True
    if is_relay(process) or traits_of(process).is_resolver or (process and process.name in PROXY_NAMES):
        return True
    if any(_is_for_redirected_port(system, connection) for connection in own_connections(system, socket)):
        return True
    return _has_passed_on(system, socket) or bool(observed_relay(system, socket) or looped_through_rule(system, socket))


def _is_for_redirected_port(system: System, connection: Connection) -> bool:
    """Return whether the rules intercept a connection's port, unlike that of a web server's database."""
    tests = (capture.requires(Port) for capture in system.captures)
    return any(all(contains(match.ranges, connection.peer_port) for match in ports) for ports in tests)


def _has_passed_on(system: System, socket: ListeningSocket) -> bool:
    """Return whether this host has connected to a server just when a client of that server was sent to the socket."""
    kind = (system.family, socket.transport)
    attempts = [attempt for attempt in system.snapshot.traffic if (attempt.family, attempt.transport) == kind]
    clients = [attempt for attempt in attempts if attempt.is_redirected and attempt.server_port == socket.port]
    onward = (attempt for attempt in attempts if system.routing.is_local(attempt.source) and not attempt.is_redirected)
    return any(
        (own.destination, own.port) == (client.destination, client.port) and abs(own.age - client.age) <= 1
        for own in onward
        for client in clients
    )


def proxy_models(system: System, question: Question, socket: ListeningSocket) -> list[ProxyModel]:
    """Return the plausible models, the likeliest first. There are none if the listener may be the final server."""
    identities = _identities(system, socket)
    loaded = system.snapshot.loaded_rules
    if question.upstream is not None:
        return [_for_upstream(system, question.upstream, socket, identities[0])]
    # A rule that takes local programs' connections would also take the listener's, so that case is worth following.
    if question.direction != "outbound" and not is_known_proxy(system, socket):
        return []
    is_inbound = question.is_for_host or question.is_misdirected
    is_own_proxy = socket.process is not None and socket.process.uid == PROXY_ID
    if is_inbound and question.flow.port == 53 and (is_own_proxy or of_kind(conditions(question.hop), Port)):
        return []  # a DNS proxy answers for the host
    if stated := loaded.stated_proxy:
        pod = loaded.spec if is_inbound and isinstance(loaded.spec, Spec) else None
        if is_inbound and pod is None:
            return []  # a Host doesn't say what the proxy does with a connection to its own host
        models = [_from_spec(stated, pod, question, identity) for identity in identities]
        models = models if is_inbound else _through_relays(system, socket, models)
    else:
        infer = _to_application if is_inbound else _to_elsewhere
        models = [model for identity in identities for model in infer(system, question, socket, identity)]
    return list(dict.fromkeys(_overridden(system, question, model) if is_inbound else model for model in models))


def _from_spec(stated: StatedProxy, spec: Spec | None, question: Question, identity: ProxyModel) -> ProxyModel:
    """``spec`` is given for an inbound connection."""
    flow = question.flow
    mark = stated.mark
    model = replace(identity, default_mark=mark, cgroup=stated.cgroup, evidence=Evidence.SPEC)
    if spec is None:
        keeps_address = stated.original_source and question.direction == "forwarded"
        keeps_port = stated.original_port and flow.transport == "tcp"
        return replace(model, uses_client_address=keeps_address, uses_client_port=keeps_port, mark=mark)
    if spec.inbound.original_source:
        model = replace(model, uses_client_address=True, mark=spec.marks.inbound)
    if spec.inbound.connect_to == "loopback":
        return replace(model, connect_to=(LOCALHOST[flow.family], flow.port))
    return model if model.uses_client_address else replace(model, bind=spec.passthrough.for_family(flow.family).network)


def _for_upstream(system: System, upstream: Connection, socket: ListeningSocket, identity: ProxyModel) -> ProxyModel:
    # A fix may have changed the proxy's mark or user since the question was derived.
    key = (upstream.address, upstream.port)
    upstream = next((entry for entry in system.dialled if (entry.address, entry.port) == key), upstream)
    if upstream.process and socket.process and upstream.process.pid == socket.process.pid:
        upstream = replace(upstream, process=socket.process)
    model = replace(_as_observed(system, identity, upstream), connect_to=(upstream.peer_address, upstream.peer_port))
    if system.is_on_loopback(socket):
        model = replace(model, claimed_source=upstream.address)
    if not system.is_live:
        return replace(model, evidence=Evidence.SPEC if system.snapshot.loaded_rules.spec else Evidence.OPTIONS)
    return model if upstream.port else replace(model, evidence=Evidence.CONFIGURATION)


def _owners(system: System, socket: ListeningSocket) -> list[Process]:
    process = socket.process
    if process is None:
        gids = [socket.uid, *(number for field, number in system.owner_ids if field == "gid")]
        return [Process(0, "", socket.uid, gid) for gid in gids]
    listening = {other.process for other in system.sockets}
    others = (other for other in system.snapshot.processes if process.uid == 0 and other not in listening)
    return [process, *(other for other in others if is_same_program(other, process))][:4]


def _identities(system: System, socket: ListeningSocket) -> list[ProxyModel]:
    """Return a model for each user and group that may connect onward for the listener."""
    process = socket.process
    settings = system.settings
    ports = system.pod.proxies
    listeners = (listener for listener in system.snapshot.envoy_listeners if listener.passthrough)
    sources = (
        (listener.port, parse_own_family(system, text)) for listener in listeners for text in listener.source_addresses
    )
    binds = tuple((port, address) for port, address in sources if address)
    is_sidecar = not system.is_live and (system.mesh is None or system.mesh.is_in_pod)
    return [
        ProxyModel(
            owner.uid if settings.sidecar_uid is None else settings.sidecar_uid,
            owner.gid if settings.sidecar_gid is None else settings.sidecar_gid,
            owner.groups,
            ports.inbound.first,
            ports.outbound,
            ports.udp,
            cgroup=system.cgroup_of(process),
            binds=binds,
            foreign_ports=_foreign_ports(system, socket),
            listener_mark=socket.mark,
            owns_captures=True,
            role="sidecar" if is_sidecar else "proxy",
        )
        for owner in _owners(system, socket)
    ]


def _foreign_ports(system: System, socket: ListeningSocket) -> tuple[int, ...]:
    owners = {
        listener.port: listener.process
        for listener in (*system.sockets, socket)
        if listener.transport == socket.transport
    }
    known = {port: owner for port, owner in owners.items() if owner and socket.process}
    return tuple(port for port, owner in known.items() if not is_same_program(owner, socket.process))


def _as_observed(system: System, identity: ProxyModel, entry: Connection) -> ProxyModel:
    if entry.process and system.settings.sidecar_uid is None and system.settings.sidecar_gid is None:
        identity = replace(identity, uid=entry.process.uid, gid=entry.process.gid, groups=entry.process.groups)
    return replace(
        identity,
        uses_client_address=system.is_external(entry.address),
        bind=entry.address if _is_bound(system, entry) else None,
        mark=entry.mark,
        default_mark=entry.mark,
        uses_client_port=any(
            (other.peer_address, other.peer_port, other.process) == (entry.address, entry.port, entry.process)
            for other in system.snapshot.connections
        ),
        evidence=Evidence.CONNECTION,
    )


def _is_bound(system: System, entry: Connection) -> bool:
    """Return whether a connection to this host comes from a local address that the kernel wouldn't choose."""
    routing = system.routing
    is_internal = routing.is_local(entry.peer_address) and not system.is_external(entry.address)
    return is_internal and entry.address != routing.default_source(entry.peer_address, entry.mark, 0)


def _possible_marks(system: System, socket: ListeningSocket) -> list[int]:
    if socket.mark or not (is_privileged(socket.process) and traits_of(socket.process).sets_marks):
        return [socket.mark]
    configured = envoy_listener(system, socket)
    if configured and configured.onward_marks:
        return list(configured.onward_marks)
    is_own = any(socket.port in proxy.ports for proxy in system.snapshot.proxy_health)
    if not is_own and looped_through_rule(system, socket, _fixed_upstreams(system, configured) if configured else ()):
        return [0]
    # Where the proxy is known by its user, the mark for replies is not meant for its other connections.
    reserved = system.return_marks if system.owner_ids else []
    return [0, *(mark for mark in system.matched_marks if mark not in reserved)]


def _fixed_upstreams(system: System, envoy: EnvoyListener) -> list[tuple[int, int]]:
    upstreams = ((parse_own_family(system, text), port) for text, port in envoy.upstreams)
    return [(address, port) for address, port in upstreams if address is not None]


def _as_configured(identity: ProxyModel, envoy: EnvoyListener) -> ProxyModel:
    return replace(identity, uses_client_address=True, mark=envoy.mark, evidence=Evidence.CONFIGURATION)


def _to_elsewhere(
    system: System, question: Question, socket: ListeningSocket, identity: ProxyModel
) -> list[ProxyModel]:
    """Send the connections to a fixed relay, if the configuration or real traffic shows one."""
    envoy = envoy_listener(system, socket)
    models = _to_server(system, question, socket, identity)
    relay = None if system.is_pod or (envoy and envoy.has_known_relay) else observed_relay(system, socket)
    return [replace(model, connect_to=relay) for model in models] if relay else _through_relays(system, socket, models)


def _through_relays(system: System, socket: ListeningSocket, models: list[ProxyModel]) -> list[ProxyModel]:
    """Apply the configured relays. One in the other family or over another transport can't be followed."""
    envoy = envoy_listener(system, socket)
    if envoy is None or not envoy.is_relayed:
        return models
    relays = [to for to in _fixed_upstreams(system, envoy) if to[1]][:4]
    known = [
        replace(model, connect_to=to, evidence=Evidence.CONFIGURATION) for model in models for to in relays if to[0]
    ]
    return known if all(address for address, _ in relays) else [*known, *models]


def _to_server(system: System, question: Question, socket: ListeningSocket, identity: ProxyModel) -> list[ProxyModel]:
    envoy = envoy_listener(system, socket)
    is_forwarded = question.direction == "forwarded"
    if envoy and envoy.original_source and is_forwarded:
        return [_as_configured(identity, envoy)]
    if external := _external_connections(system, question, socket):
        models = [_as_observed(system, identity, entry) for entry in external[:32]]
        servers = {(entry.peer_address, entry.peer_port) for entry in external}
        is_recognised = system.mesh or system.owner_ids or system.matched_marks
        if question.direction == "outbound" and len(servers) == 1 and not is_recognised:
            models.append(replace(models[0], connect_to=servers.pop()))  # an upstream proxy
        return models
    stated_mark = None if system.return_marks and system.owner_ids else system.settings.sidecar_mark
    marks = _possible_marks(system, socket) if stated_mark is None else [stated_mark]
    models = [replace(identity, default_mark=mark) for mark in marks]
    return _on_gateway(system, socket, models) if is_forwarded and not envoy else models


def _on_gateway(system: System, socket: ListeningSocket, models: list[ProxyModel]) -> list[ProxyModel]:
    keeps_port = system.has_pass("upstream") and socket.transport == "tcp"
    spoofing = [
        replace(model, uses_client_address=True, uses_client_port=keeps_port, mark=model.default_mark, default_mark=0)
        for model in models
    ]
    if system.settings.sidecar == "original-source" or system.has_pass("return-path"):
        return spoofing
    expects_foreign_source = AddressType("source", ("LOCAL",), negated=True) in system.matches and system.restored_marks
    return spoofing + models if expects_foreign_source and socket.transparent and not system.mesh else models


def _external_connections(system: System, question: Question, socket: ListeningSocket) -> list[Connection]:
    """Return the proxy's connections to other hosts that show what it does for this kind of client."""
    external = [entry for entry in own_connections(system, socket) if system.is_external(entry.peer_address)]
    spoofed = [entry for entry in external if system.is_external(entry.address)]
    if question.direction == "outbound":
        return [entry for entry in external if not system.is_external(entry.address)]
    if spoofed or not system.has_pass("return-path"):
        return spoofed[:1] or external
    dialled_by_clients = {  # for its own host's programs, a gateway uses its own address
        (entry.address, entry.port)
        for entry in system.snapshot.connections
        if not entry.outgoing and entry.state == "established" and system.is_external(entry.peer_address)
    }
    return [entry for entry in external if (entry.peer_address, entry.peer_port) in dialled_by_clients]


def _to_application(
    system: System, question: Question, socket: ListeningSocket, identity: ProxyModel
) -> list[ProxyModel]:
    flow = question.flow
    envoy = envoy_listener(system, socket)
    keeping_source = _keeping_source(system, socket, identity)
    local = _local_connections(system, socket, flow.port)
    for entry in _without_own_calls(system, envoy, local, keeps_source=bool(keeping_source)):
        to_loopback = system.routing.is_loopback(entry.peer_address)
        if entry.peer_port == flow.port or not to_loopback:
            upstream = (entry.peer_address, flow.port) if to_loopback else None
            if envoy and entry.peer_port != flow.port:
                upstream = next((to for to in _fixed_upstreams(system, envoy) if to[1] == flow.port), None)
            return [replace(_as_observed(system, identity, entry), connect_to=upstream)]
    loopback = (LOCALHOST[system.family], flow.port)
    key = (socket.transport, socket.port)
    stored_listeners = system.snapshot.stored_listeners
    stored = next((listener for listener in stored_listeners if (listener.transport, listener.port) == key), None)
    if stored and stored.connects_to_loopback(flow.port) and not envoy:
        model = replace(identity, uses_client_address=stored.original_source, evidence=Evidence.SPEC)
        return [replace(model, connect_to=loopback, mark=stored.mark, default_mark=stored.mark)]
    models = keeping_source or _from_own_address(system, question, socket, identity)
    if envoy and (upstreams := _configured_destinations(system, envoy, flow.port)):
        configured = [replace(model, evidence=Evidence.CONFIGURATION) for model in models]
        return [replace(model, connect_to=to) for model in configured for to in upstreams[:4]]
    if not stored and _may_use_loopback(system, question):
        models += [replace(model, connect_to=loopback, evidence=Evidence.RULES) for model in models]
    return models


def _local_connections(system: System, socket: ListeningSocket, port: int) -> list[Connection]:
    """Return the proxy's connections to this host, those that are most likely made for a client first."""
    envoy = envoy_listener(system, socket)
    local = [entry for entry in own_connections(system, socket) if system.routing.is_local(entry.peer_address)]
    if envoy and (envoy.upstreams or envoy.passthrough):
        configured = _fixed_upstreams(system, envoy)
        local = [
            entry
            for entry in local
            if (entry.peer_address, entry.peer_port) in configured
            or (envoy.passthrough and not system.routing.is_loopback(entry.peer_address))
        ]
    # Without a chosen source address, a connection may be a health check or come from the outbound listener.
    return sorted(
        local,
        key=lambda connection: (
            connection.peer_port != port,
            not connection.transparent,
            not _is_bound(system, connection),
        ),
    )


def _without_own_calls(
    system: System, envoy: EnvoyListener | None, local: list[Connection], *, keeps_source: bool
) -> list[Connection]:
    """Return those of the proxy's connections to this host that show what it does for other hosts' clients.

    A pod's call to its own Service adds two that don't: one from the proxy's outbound side to its inbound side, and one
    from there to the application, for a client that has the pod's address.
    """
    accepted = {
        (entry.peer_address, entry.peer_port, entry.process)
        for entry in system.snapshot.connections
        if not entry.outgoing
    }
    to_application = [entry for entry in local if (entry.address, entry.port, entry.process) not in accepted]
    # In a redirect loop the proxy also connects to itself, but nothing reaches the application.
    has_own_call = 0 < len(to_application) < len(local)
    if keeps_source and (envoy or has_own_call):
        return [entry for entry in local if system.is_external(entry.address)]
    if envoy and any(parse_own_family(system, text) for text in envoy.source_addresses):
        upstreams = _fixed_upstreams(system, envoy)
        return [
            entry for entry in local if _is_bound(system, entry) or (entry.peer_address, entry.peer_port) in upstreams
        ]
    return local


def _keeping_source(system: System, socket: ListeningSocket, identity: ProxyModel) -> list[ProxyModel]:
    """Return the models of a proxy whose rules have a return path, unless its configuration says otherwise."""
    if envoy := envoy_listener(system, socket):
        return [_as_configured(identity, envoy)] if envoy.original_source else []
    mesh = system.mesh
    has_return_path = any(saves_mark(rule) or restores_mark(rule) for rule in system.general_rules)
    if not has_return_path or not (mesh.is_in_pod if mesh else system.return_marks):
        return []
    marks = [socket.mark] if socket.mark else system.return_marks or [mark.number for mark in system.delivery_marks]
    marks = [*marks, *system.matched_marks] if mesh and mesh.is_ambient else marks
    return [replace(identity, uses_client_address=True, mark=mark) for mark in marks or [0]]


def _from_own_address(
    system: System, question: Question, socket: ListeningSocket, identity: ProxyModel
) -> list[ProxyModel]:
    envoy = envoy_listener(system, socket)
    passthrough = system.passthrough
    looks_proxied = not system.is_live and (system.owner_ids or system.delivery_marks or socket.port in MESH_PORTS)
    if not any((system.mesh, envoy, question.listener, system.settings.sidecar, looks_proxied)):
        return []  # such as a web server behind a redirect from port 80
    is_named = any((passthrough, passthrough) in match.ranges for match in of_kind(system.matches, Address))
    bind = passthrough if is_named else None
    if envoy and envoy.passthrough:
        sources = [parse_own_family(system, text) for text in envoy.source_addresses]
        bind = passthrough if passthrough in sources else next(filter(None, sources), None)
    return [replace(identity, bind=bind, default_mark=mark) for mark in _possible_marks(system, socket)]


def _configured_destinations(system: System, envoy: EnvoyListener, port: int) -> list[tuple[int, int] | None]:
    """None stands for the original destination. A UDP listener has no other clusters, such as those for tracing."""
    fixed = [to for to in _fixed_upstreams(system, envoy) if envoy.transport == "udp" or system.routing.is_local(to[0])]
    same_port = [upstream for upstream in fixed if upstream[1] == port]
    return [*same_port, None] if envoy.passthrough else [*(same_port or fixed)]


def _may_use_loopback(system: System, question: Question) -> bool:
    if question.listener is None or question.listener.address != LOCALHOST[system.family]:
        return False
    link = system.network.link(question.flow.interface)
    has_rule = any(rule.source == LOOPBACK[4] for rule in system.policy_rules)
    return system.mesh is None or system.mesh.name == "Consul" or has_rule or bool(link and link.route_localnet)


def _overridden(system: System, question: Question, model: ProxyModel) -> ProxyModel:
    settings = system.settings
    match settings.sidecar:
        case "original-source":
            model = replace(model, uses_client_address=True, bind=None, connect_to=None)
        case "passthrough":
            model = replace(model, uses_client_address=False, bind=system.passthrough, connect_to=None)
        case "loopback":
            model = replace(model, connect_to=(LOCALHOST[system.family], question.flow.port))
    if settings.sidecar_mark is not None:
        model = replace(model, mark=settings.sidecar_mark)
    return replace(model, evidence=Evidence.OPTIONS) if settings.sidecar and not model.is_observed else model
