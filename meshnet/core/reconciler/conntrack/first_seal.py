"""Keep the connections that are open when a namespace gets its seal.

The seal drops a selected segment without a conntrack entry, and conntrack is off until some rule needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from time import sleep

from meshnet.core.kernel.netlink import conntrack_create, sockets
from meshnet.core.kernel.netlink.conntrack import Ends
from meshnet.core.kernel.netns import NamespaceRef, open_namespace
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.notice import Notice
from meshnet.core.model.plan import Plan
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.reconciler.reconcile import reconcile

EXEMPTING_RULE = "mangle.forward.seal.seen"  # keeps the rules for local senders away from forwarded packets
LEARNING_SECONDS = 1.0
UNTRACKED_ROUTER = (
    "conntrack was empty on this router, and now knows the forwarded connections that were active in the last second. "
    "Idle ones that the spec selects will hang until their server sends something"
)


def keep_open_connections(kernel: KernelAccess, plan: Plan, *, may_pause: bool) -> bool:
    """Make sure that open connections have entries. Return whether that has changed the rules.

    With ``may_pause``, a router without conntrack first gets rules that only turn it on, and a moment to learn.
    """
    is_router = may_pause and _judges_forwarded_packets(plan) and _has_forwarded()
    is_untracked_router = is_router and not kernel.connections()
    try:
        conntrack_create.track(_local_connections())
    except (MeshnetError, OSError) as error:
        problem = f"open connections that conntrack doesn't know may hang: {describe_error(error)}"
        kernel.notices.append(Notice(problem, is_warning=True))
    if is_untracked_router:
        from meshnet.core.reconciler.conntrack.affected import draining_plan

        kernel.run_steps(reconcile(draining_plan(plan), kernel.observe(plan)).steps)
        sleep(LEARNING_SECONDS)
        kernel.notices.append(Notice(UNTRACKED_ROUTER))
    return is_untracked_router


def _local_connections() -> Iterator[tuple[Family, Ends]]:
    """Yield this host's TCP connections to others. One that a proxy has taken must not become a direct one."""
    with open_namespace(NamespaceRef()) as namespace:
        listeners = sockets.read_listeners(namespace).values()
        connections = sockets.read_connections(namespace, listeners).values()
    served = {listener.port for listener in listeners if listener.transport == "tcp"}
    peers = {(connection.peer_address, connection.peer_port) for connection in connections}
    for sock in connections:
        own = (sock.address, sock.port)
        peer = (sock.peer_address, sock.peer_port)
        is_remote_tcp = sock.transport == "tcp" and not LOOPBACK[sock.family].contains(sock.family, sock.address)
        is_outgoing = sock.port not in served
        may_be_proxied = sock.transparent or (is_outgoing and (own in peers or sock.state != "established"))
        if is_remote_tcp and not may_be_proxied:
            client_and_server = (own, peer) if is_outgoing else (peer, own)
            yield sock.family, client_and_server


def _judges_forwarded_packets(plan: Plan) -> bool:
    rule_ids = find_rule_ids("\n".join(plan.rules()))
    return any(rule_id.is_within("mangle.forward.seal") and rule_id != EXEMPTING_RULE for rule_id in rule_ids)


def _has_forwarded() -> bool:
    """Return whether the namespace has ever forwarded a packet."""
    # IPv4 has a line of names and a line of numbers. IPv6 has one name and its number on each line.
    names, numbers, *_ = _statistics("snmp").splitlines()
    counters = dict(zip(names.split(), numbers.split(), strict=True))
    for line in _statistics("snmp6").splitlines():
        name, number = line.split()
        counters[name] = number
    return any(counters.get(name, "0") != "0" for name in ("ForwDatagrams", "Ip6OutForwDatagrams"))


def _statistics(name: str) -> str:
    try:
        return Path("/proc/thread-self/net", name).read_text(encoding="ascii")
    except FileNotFoundError:  # no IPv6
        return ""
