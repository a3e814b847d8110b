"""Keep a client's connections apart from those that the proxy makes in its name.

Both have the same addresses and destination port, so only the source port tells them apart, and the client and the
proxy choose theirs independently. docs/background/port-clash.md has the limits.

The proxy's connections therefore get a separate conntrack zone. ``core/reconciler/conntrack/zones.py`` moves open ones
when the zone changes. If a change fails, ``core/reconciler/kernel_support/fallback.py`` loads these rules alone to see
whether the kernel lacks a module, and the spec is then compiled without them.

The zone applies to the original direction only, because the application's replies look the same as the proxy's. That is
enough for REDIRECT, for UDP and for front proxies.

On a TPROXY gateway, the servers' replies have the zone too. They belong to one of the proxy's sockets, so a rule can
recognise them, and no port has to change.

Inbound TPROXY needs more, because the proxy's accepted socket and the application's would have the same addresses and
ports. It takes these further steps:

- NAT moves the proxy's source port into 1024-32767. Clients without NAT use higher ports, so they never clash.
- A SYN from that range is redirected if it matches one of the application's sockets. TPROXY would find that socket, and
  drop the SYN. If the application listens on only one address, every SYN from that range matches.
- Every other SYN passes a DNAT to ports 1-65535. This changes the destination port only if conntrack still holds a
  closed connection with the same reply addresses and ports. The port then becomes 1 or the next free one. Otherwise NAT
  would change the client's source port after the socket lookup, and later packets could reach the wrong socket.
- A repeated SYN for the changed port skips TPROXY, and the reset that it may cause is dropped. It ends a TIME-WAIT
  socket that an earlier clash left there. The next SYN starts afresh.
- A SYN for the changed port that also matches one of the application's sockets is dropped. It has reused the entry of a
  connection that the server reset. NAT can't redirect it, so it would be refused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.compiler.common import FROM_ELSEWHERE, TO_ELSEWHERE, not_to_loopback, preserves_source
from meshnet.core.compiler.draft import (
    CLASH_CHAIN,
    INBOUND_CHAIN,
    MATCH_ALL,
    OUTPUT_CHAIN,
    POSTROUTING_CHAIN,
    PREROUTING_CHAIN,
    REPLY_CHAIN,
    RESET_CHAIN,
    UPSTREAM_CHAIN,
    Draft,
)
from meshnet.core.compiler.passes.inbound_udp import server_ports
from meshnet.core.compiler.passes.return_path import to_application
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import UPSTREAM_PORTS, ZONE_UPSTREAM
from meshnet.core.model.ports import PortRange, Transport
from meshnet.core.model.spec import Spec, port
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import NotAssured, in_state
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE, Interface
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.nat import KeepDestination, Translate, redirect_to
from meshnet.core.rules.extensions.ports import source_ports
from meshnet.core.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import INITIAL_SYN, NOT_INITIAL_SYN, TCP_FLAGS, TcpFlags
from meshnet.core.rules.extensions.track import Track, zone
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.match import Match
from meshnet.core.rules.program import Program

if TYPE_CHECKING:
    from meshnet.core.model.captures import ReturnPath

INBOUND_FIELD = "inbound.originalSource"
NOT_FROM_LOOPBACK_INTERFACE = Interface("in", ("lo",), negated=True)
RESET = TcpFlags(TCP_FLAGS["RST"], TCP_FLAGS["RST"])
CHANGED_PORTS = PortRange(1, 4)
"""NAT takes the first free port. It needs more than one only if a client uses one source port for several of ours."""


def assign_zones(draft: Draft) -> None:
    """Track the proxy's connections in a zone of their own. A server may be behind any interface, so this comes first.

    The zone applies to one direction, because the application's replies look exactly like the proxy's. NAT then changes
    a source port wherever two connections would have the same replies.
    """
    path = draft.intent.return_path
    transports = _borrowing_transports(draft.spec, path)
    if not transports or not draft.facts.has_clash_modules:
        return
    borrowed: list[Match]
    if path:
        draft = draft.limited_to(path.families)
        borrowed = [FROM_ELSEWHERE]
        field = path.origin
    else:
        # A sidecar reaches only its own pod. Testing the interface first saves other packets a route lookup.
        borrowed = [TO_LOOPBACK_INTERFACE, FROM_ELSEWHERE]
        field = INBOUND_FIELD
    draft.add(("raw", OUTPUT_CHAIN), "out.clash.enter", borrowed, Jump(UPSTREAM_CHAIN), field)
    if path and path.is_gateway:
        _assign_reply_zone(draft, path, has_udp="udp" in transports and path.clients is not None)
    own_zone = Track(original_zone=ZONE_UPSTREAM)
    for name in transports:
        draft.add(("raw", UPSTREAM_CHAIN), f"out.clash.zone-{name}", [TRANSPORTS[name]], own_zone, field)


def _borrowing_transports(spec: Spec, path: ReturnPath | None) -> tuple[Transport, ...]:
    """Return the protocols in which a proxy uses its client's address, unless the clients already have a zone."""
    inbound = spec.inbound
    outbound = path.transports if path else ()
    has_inbound_udp = inbound.udp_active and inbound.original_source and not server_ports(inbound)
    transports: list[Transport] = []
    if preserves_source(spec) or "tcp" in outbound:
        transports.append("tcp")
    if has_inbound_udp or "udp" in outbound:
        transports.append("udp")
    return tuple(transports)


def _assign_reply_zone(draft: Draft, path: ReturnPath, *, has_udp: bool) -> None:
    """On a TPROXY gateway, give the server's replies the zone too. They arrive from outside, so no port has to change.

    A connection's first packet sets both zones. A later packet that names only one finds its connection in either
    direction, whether that is the client's or the proxy's.
    """
    guests = path.clients or ()
    field = path.origin
    upstream: tuple[TableName, str] = ("raw", UPSTREAM_CHAIN)
    first_segment = [Interface("out", ("lo",), negated=True), TCP, INITIAL_SYN]
    draft.add(upstream, "out.clash.gateway-tcp", first_segment, zone(ZONE_UPSTREAM), field)
    if has_udp:
        # A datagram doesn't show whether it is the first. One towards the clients may be an answer.
        to_clients = [Interface("out", ("lo", *guests)), UDP]
        draft.add(upstream, "out.clash.to-clients", to_clients, Track(original_zone=ZONE_UPSTREAM), field)
        draft.add(upstream, "out.clash.gateway-udp", [UDP], zone(ZONE_UPSTREAM), field)
    replies: tuple[TableName, str] = ("raw", REPLY_CHAIN)
    to_proxy = [NOT_FROM_LOOPBACK_INTERFACE, TO_ELSEWHERE, HasSocket(transparent=True)]  # includes ICMP errors
    draft.add(("raw", PREROUTING_CHAIN), "in.clash.enter", to_proxy, Jump(REPLY_CHAIN), field)
    draft.add(replies, "in.clash.new-client", [TCP, INITIAL_SYN], Return(), field)
    if not has_udp:
        draft.add(replies, "in.clash.other-udp", [UDP], Return(), field)
    elif guests:
        draft.add(replies, "in.clash.from-clients", [Interface("in", guests), UDP], Return(), field)
    draft.add(replies, "in.clash.zone", MATCH_ALL, Track(reply_zone=ZONE_UPSTREAM), field)


def redirects_arrivals(program: Program) -> str:
    """Return a field that redirects connections from outside, or "". The few that skip TPROXY don't count."""
    chains = {chain.name: chain.rules for chain in program.chains if chain.table == "nat"}
    pending = [entry.rule for entry in program.entries if (entry.table, entry.hook) == ("nat", "PREROUTING")]
    while pending:
        rule = pending.pop()
        if isinstance(rule.target, Jump):
            pending += chains.pop(rule.target.chain, ())
        is_redirect = isinstance(rule.target, Translate) and rule.target.kind == "REDIRECT"
        if is_redirect and UDP not in rule.matches and not rule.id.is_clash:
            return rule.origin
    return ""


def has_socket_clash(draft: Draft) -> bool:
    """Return whether the proxy's accepted socket and the application's can have the same addresses and ports."""
    return draft.facts.has_clash_modules and preserves_source(draft.spec) and draft.spec.inbound.mode == "tproxy"


def taken_by_tproxy(spec: Spec) -> Match:
    """Return the match for the inbound connections that TPROXY took. Those that a clash has redirected don't count."""
    return has_connection_mark(spec.marks.outbound_mark)


def skip_tproxy(draft: Draft, port_matches: tuple[Match, ...]) -> None:
    """Mark a SYN that matches one of the application's sockets for REDIRECT, because TPROXY would drop it."""
    if not has_socket_clash(draft):
        return
    taken = [NOT_FROM_LOOPBACK_INTERFACE, TCP, *port_matches, INITIAL_SYN, HasSocket(is_full=True)]
    draft.add(("mangle", INBOUND_CHAIN), "in.clash.enter", taken, Jump(CLASH_CHAIN), INBOUND_FIELD)
    # If conntrack forgets a connection that was redirected, only the same redirect finds the proxy's socket.
    forgotten = [NOT_FROM_LOOPBACK_INTERFACE, TCP, *port_matches, NOT_INITIAL_SYN, in_state("NEW")]
    forgotten.append(HasSocket(is_full=True))
    draft.add(("mangle", INBOUND_CHAIN), "in.clash.forgotten", forgotten, Jump(CLASH_CHAIN), INBOUND_FIELD)
    chain: tuple[TableName, str] = ("mangle", CLASH_CHAIN)
    draft.add(chain, "in.clash.proxy", [HasSocket(transparent=True)], Return(), INBOUND_FIELD)
    # The socket match also finds a listener on one address. The port range leaves most of its clients with TPROXY.
    may_clash: list[Match] = [TCP, source_ports((PortRange(*UPSTREAM_PORTS),))]
    # A SYN that reuses the entry of a reset connection gets its changed port instead of the redirect. It must wait
    # until the entry or the application's socket is gone, and a refusal would end that wait.
    stale = [*may_clash, taken_by_tproxy(draft.spec), in_state("DNAT")]
    draft.add(chain, "in.clash.stale", stale, Drop(), INBOUND_FIELD)
    draft.add(chain, "in.clash.mark", may_clash, set_mark(draft.spec.marks.outbound_mark), INBOUND_FIELD)
    draft.add(chain, "in.clash.accept", may_clash, Accept(), INBOUND_FIELD)


def change_destination(draft: Draft) -> None:
    """In TPROXY mode, resolve a clash by changing the client's destination port, which SO_ORIGINAL_DST reveals.

    NAT would otherwise change its source port. That happens after the socket lookup, which would find the wrong socket.
    """
    if not has_socket_clash(draft):
        return
    _avoid_closed_connections(draft)
    _avoid_open_connections(draft)


def _avoid_closed_connections(draft: Draft) -> None:
    """Change the port if another conntrack entry has the same replies, as a closed connection does for two minutes."""
    intercepted: list[Match] = [TCP, has_mark(draft.spec.marks.inbound_mark)]
    draft.add(("nat", PREROUTING_CHAIN), "in.clash.closed", intercepted, KeepDestination(), INBOUND_FIELD)
    if draft.intent.avoids_marks:  # the socket match finds the listener that TPROXY has chosen
        unmarked: list[Match] = [TCP, HasSocket(transparent=True, wildcard=True)]
        draft.add(("nat", PREROUTING_CHAIN), "in.clash.closed-unmarked", unmarked, KeepDestination(), INBOUND_FIELD)
    # Nothing listens on the new port, which a repeated SYN reaches without TPROXY. The kernel's reset ends the
    # conntrack entry. If the client doesn't get that reset, its next SYN starts afresh.
    draft.add(("mangle", OUTPUT_CHAIN), "out.clash.reset", [TCP, RESET], Jump(RESET_CHAIN), INBOUND_FIELD)
    refusal = [TCP, source_ports((CHANGED_PORTS,)), in_state("DNAT"), NotAssured()]
    draft.add(("mangle", RESET_CHAIN), "out.clash.refusal", refusal, Drop(), INBOUND_FIELD)


def _avoid_open_connections(draft: Draft) -> None:
    """Redirect the SYNs that ``skip_tproxy`` has marked to the inbound listener."""
    skipped_tproxy = has_mark(draft.spec.marks.outbound_mark)
    to_listener = redirect_to(port(draft.spec.inbound.port.first))
    draft.add(("nat", PREROUTING_CHAIN), "in.clash.open", [TCP, skipped_tproxy], to_listener, INBOUND_FIELD)


def limit_source_ports(draft: Draft) -> None:
    """Move the proxy's source ports out of the range that clients use. Any later NAT rule would keep them."""
    if not has_socket_clash(draft):
        return
    from_proxy = [TO_LOOPBACK_INTERFACE, TCP, INITIAL_SYN, to_application(draft), FROM_ELSEWHERE]
    into_range = Translate("SNAT", ports=UPSTREAM_PORTS)
    for family in draft.families:
        upstream = [not_to_loopback(family), *from_proxy]
        draft.add(("nat", POSTROUTING_CHAIN), "post.clash.ports", upstream, into_range, INBOUND_FIELD, family)
