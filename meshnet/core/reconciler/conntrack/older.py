"""Keep the TCP connections that are older than the rules, by giving each a conntrack entry.

A segment without an entry may belong to an older connection, or to an intercepted one that conntrack has forgotten. No
rule can tell which, so a pod's rules intercept it and a seal drops it. An older connection needs an entry by then, and
conntrack is off until some rule uses it.
"""

from __future__ import annotations

from collections import defaultdict
from time import sleep

from meshnet.core.compiler.draft import conntrack_only
from meshnet.core.kernel import tcp_activity
from meshnet.core.kernel.netlink import conntrack_create, sockets
from meshnet.core.kernel.netlink.conntrack import Endpoint, Ends
from meshnet.core.kernel.netlink.conntrack_create import TrackedState
from meshnet.core.kernel.netlink.sockets import SocketState, TcpSocket
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.names import NFT_TABLE
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import Plan
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.reconciler.kernel_access import FAMILIES, KernelAccess
from meshnet.core.reconciler.reconcile import steps_for_empty_namespace
from meshnet.core.render.plan import render

Connections = dict[tuple[Family, Ends], TrackedState]
"""The state of each connection, by its family, client and server."""

TRACKED_STATES = {
    SocketState.SYN_SENT: TrackedState.SYN_SENT,
    SocketState.SYN_RECEIVED: TrackedState.SYN_RECEIVED,
    SocketState.ESTABLISHED: TrackedState.ESTABLISHED,
    SocketState.FIN_WAIT_1: TrackedState.CLOSE_WAIT,
    SocketState.FIN_WAIT_2: TrackedState.CLOSE_WAIT,
    SocketState.CLOSE_WAIT: TrackedState.CLOSE_WAIT,
    SocketState.LAST_ACK: TrackedState.LAST_ACK,
    SocketState.CLOSING: TrackedState.LAST_ACK,
}
HANDSHAKES = (SocketState.SYN_SENT, SocketState.SYN_RECEIVED)

MAX_SHARED_PORT = 16
"""Few clients share a port. Without a limit, a server that has closed its listener would take quadratic time."""

EXEMPTING_RULE = "mangle.forward.seal.seen"  # keeps the rules for local senders away from forwarded packets
LEARNING_SECONDS = 1.0
UNTRACKED_ROUTER = (
    "conntrack was empty on this router, and now knows the forwarded connections that were active in the last second. "
    "Idle ones that the spec selects will hang until their server sends something"
)


def keep_open_connections(kernel: KernelAccess, plan: Plan, *, may_pause: bool) -> bool:
    """Make sure that open connections have entries. Return whether that has changed the rules.

    ``may_pause`` says that meshnet has no rules yet. Conntrack may then be off, and would miss what opens or closes
    from now on, so a rule first turns it on. A router without entries also gets a moment to learn its connections.
    """
    is_pod = plan.traits is not None and plan.traits.keeps_older
    is_sealed = plan.traits is None or plan.traits.has_seal
    is_router = (is_pod or _judges_forwarded_packets(plan)) and tcp_activity.has_forwarded()
    must_learn = may_pause and is_router and not kernel.connections()
    starts_conntrack = must_learn or (may_pause and is_pod)
    if starts_conntrack:
        _start_conntrack(kernel, plan)
    try:
        # Earlier rules may be what holds a handshake up.
        _track_sockets(with_handshakes=may_pause and not is_sealed, is_sealed=is_sealed)
    except (MeshnetError, OSError) as error:
        problem = f"open connections that conntrack doesn't know may hang: {describe_error(error)}"
        kernel.notices.append(Notice(problem, is_warning=True))
    if must_learn:
        sleep(LEARNING_SECONDS)
        kernel.notices.append(Notice(UNTRACKED_ROUTER))
    return starts_conntrack


def _start_conntrack(kernel: KernelAccess, plan: Plan) -> None:
    families = tuple(dict.fromkeys(table.family for table in plan.tables)) or FAMILIES
    nft_table = plan.nft[0].name if plan.nft else NFT_TABLE
    first_rules = render(conntrack_only(families, nft_table), plan.backends[0])
    kernel.run_steps(steps_for_empty_namespace(first_rules))


def _track_sockets(*, with_handshakes: bool, is_sealed: bool) -> None:
    """Give an entry to each direct connection of this host that conntrack doesn't follow yet."""
    direct = _direct_connections(with_handshakes=with_handshakes, is_sealed=is_sealed)
    missing = {key: direct[key] for key in conntrack_create.unfollowed(direct)}
    if not missing:
        return
    conntrack_create.set_states(missing)
    # If one has closed meanwhile, its entry would lead the next connection with the same ports past the proxy.
    current = {}
    for sock in sockets.read_tcp_sockets():
        state = TRACKED_STATES.get(sock.state, TrackedState.CLOSED)
        current[sock.family, (sock.local, sock.peer)] = state
        current[sock.family, (sock.peer, sock.local)] = state
    latest = {key: current.get(key, TrackedState.CLOSED) for key in missing}
    conntrack_create.set_states({key: state for key, state in latest.items() if state != missing[key]})


def _direct_connections(*, with_handshakes: bool, is_sealed: bool) -> Connections:
    """Return this host's TCP connections. One that a proxy has taken must not become a direct one."""
    all_sockets = sockets.read_tcp_sockets()
    served_ports = {sock.port for sock in all_sockets if sock.state == SocketState.LISTEN}
    connected = [sock for sock in all_sockets if sock.state in TRACKED_STATES]
    proxied = _proxied_sockets(connected, served_ports)
    connections: Connections = {}
    for sock in connected:
        is_outgoing = sock.port not in served_ports
        if sock in proxied or (sock.state in HANDSHAKES and not with_handshakes):
            continue
        if is_sealed and is_outgoing and sock.state != SocketState.ESTABLISHED:
            continue  # it may have had a proxy, whose socket is gone
        ends = (sock.local, sock.peer) if is_outgoing else (sock.peer, sock.local)
        connections[sock.family, ends] = TRACKED_STATES[sock.state]
    return connections


def _proxied_sockets(connected: list[TcpSocket], served_ports: set[int]) -> set[TcpSocket]:
    """Return the transparent sockets, and both ends of each local connection that didn't arrive where it was sent."""
    proxied = {sock for sock in connected if sock.is_transparent}
    by_peer: dict[tuple[Family, Endpoint], list[TcpSocket]] = defaultdict(list)
    for sock in connected:
        by_peer[sock.family, sock.peer].append(sock)
    for client in connected:
        if client.port in served_ports:
            continue
        for server in by_peer[client.family, client.local][:MAX_SHARED_PORT]:
            if server.is_transparent or server.local != client.peer:
                proxied.update((client, server))
    return proxied


def _judges_forwarded_packets(plan: Plan) -> bool:
    rule_ids = find_rule_ids("\n".join(plan.rules()))
    return any(rule_id.is_within("mangle.forward.seal") and rule_id != EXEMPTING_RULE for rule_id in rule_ids)
