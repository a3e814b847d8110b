"""Hand the connections that captures have selected to their proxies, without NAT.

Local packets are routed to ``lo``, because TPROXY works only in PREROUTING. A ``Host`` selects a connection with
labels, and an ``Interception`` with its connection mark.

The labels spell the proxy's port, with one label for each hexadecimal digit, so open connections keep their proxy while
other specs come and go. ``late_marks.py`` sets the packet mark after other programs' rules.

The rules allow for this behaviour of the kernel:

- TPROXY drops packets that belong to a non-transparent socket (``nf_tproxy_get_sock_v4``), so packets of existing
  sockets must skip it. SYNs must not: they also match the application's listener, or a transparent socket in TIME-WAIT,
  and would bypass the proxy.
- A reply to a guest matches no local socket, so it looks like inbound traffic. ``--ctdir REPLY`` exempts it.
- In mangle, packets of a redirected connection match no socket either. After a switch to TPROXY, they need ``--ctstate
  DNAT``.
- A sidecar's connections to its own pod must be marked in one direction only, or TPROXY diverts the replies too.
- A packet that TPROXY has assigned to a socket is never forwarded (``ip_forward``). Without a policy rule, it is
  dropped.
- TPROXY prefers a connected UDP socket to its listener, and drops the datagram if that socket isn't transparent.
- If source validation uses TPROXY's mark, every source looks local, so packets are dropped as martians.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.compiler.common import FROM_ELSEWHERE, TO_ELSEWHERE, sidecar_identities
from meshnet.core.compiler.draft import DELIVER_CHAIN, OUTPUT_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.core.compiler.passes.late_marks import mark_late, without_labels
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList
from meshnet.core.model.cidr import LOCALHOST
from meshnet.core.model.errors import SpecError
from meshnet.core.model.hooks import TableName
from meshnet.core.model.intent import Intent
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import CHAIN_PREFIX, MARK_MASK, PORT_MARK, PORT_MARK_COUNT
from meshnet.core.model.ports import Transport
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel, lacks_label
from meshnet.core.rules.extensions.connmark import has_connection_mark
from meshnet.core.rules.extensions.conntrack import in_direction, in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mark import has_mark, set_mark
from meshnet.core.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.core.rules.extensions.tproxy import tproxy_to
from meshnet.core.rules.extensions.verdicts import Accept, Drop, Jump, Return
from meshnet.core.rules.match import Match

Marks = dict[int, Mark]
"""The connection mark for each port of the ``Host`` specs."""

Listeners = dict[tuple[Transport, int], tuple[CaptureList, Capture]]

ANY_PORT_MARK = Mark(PORT_MARK, MARK_MASK & -PORT_MARK_COUNT)
SELECTED_BY_MARK = without_labels(ANY_PORT_MARK)
"""Matches the connections that 0.3.0 selected for a ``Host``. They stay open through an upgrade."""

CHAIN: tuple[TableName, str] = ("mangle", DELIVER_CHAIN)
LABELLED_CHAIN: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}BY_LABEL")
MARKED_CHAIN: tuple[TableName, str] = ("mangle", f"{CHAIN_PREFIX}BY_MARK")
ORIGINAL = in_direction("ORIGINAL")
REPLY = in_direction("REPLY")
ARRIVING = Interface("in", ("lo",), negated=True)
FROM_CLIENT: tuple[list[Match], ...] = (
    [HasLabel(labels.TPROXY), lacks_label(labels.BORROWED), ORIGINAL],
    [HasLabel(labels.TPROXY), HasLabel(labels.BORROWED), REPLY],
)


def connection_marks(intent: Intent) -> Marks:
    """Return the mark that 0.3.0 derived from each port."""
    ports = sorted({capture.port for spec, capture in _captures(intent) if spec.is_host})
    if len(ports) > PORT_MARK_COUNT:
        raise SpecError([f"the specs use {len(ports)} ports for tproxy; use at most {PORT_MARK_COUNT}"])
    slots: dict[int, int] = {}
    for port in ports:
        candidates = ((port + step) % PORT_MARK_COUNT for step in range(PORT_MARK_COUNT))
        slots[next(slot for slot in candidates if slot not in slots)] = port
    return {port: Mark(PORT_MARK + slot, MARK_MASK) for slot, port in slots.items()}


def deliver(draft: Draft) -> None:
    captures = list(_captures(draft.intent))
    if not captures:
        return
    origin = captures[0][1].origin
    of_hosts = [(spec, capture) for spec, capture in captures if spec.is_host]
    draft.add(("mangle", PREROUTING_CHAIN), "in.gateway.enter", [], Jump(DELIVER_CHAIN), origin)
    if of_hosts:
        _deliver_by_label(draft, _listeners(of_hosts), origin)
    for mark in {spec.tproxy_mark for spec, _ in captures if spec.tproxy_mark}:
        _deliver_by_mark(draft, mark, [(spec, capture) for spec, capture in captures if not spec.is_host], origin)
    if of_hosts or any(capture.selector.direction == "in" for _, capture in captures):
        # A segment that conntrack has lost track of must not be forwarded: the server would reset the client.
        untracked = [TCP, NOT_INITIAL_SYN, in_state("INVALID", "NEW"), TO_ELSEWHERE, HasSocket(transparent=True)]
        draft.add(CHAIN, "in.gateway.established", untracked, set_mark(draft.intent.marks.inbound_mark), origin)
        if of_hosts:
            picked_up = [*untracked, HasLabel(labels.SEALED)]
            draft.add(CHAIN, "in.gateway.picked-up", picked_up, SetLabel(labels.TPROXY), origin)


def _deliver_by_label(draft: Draft, listeners: Listeners, origin: str) -> None:
    """Serve both directions, so that open connections outlast the rule that selected them."""
    mark = draft.intent.marks.inbound_mark
    chain = LABELLED_CHAIN
    selected = HasLabel(labels.TPROXY)
    route_locally = set_mark(mark)
    draft.add(CHAIN, "in.gateway.labelled", [selected], Jump(chain[1], goto=True), origin)
    _add_exceptions(draft, chain, [], origin)
    for from_proxy in ([lacks_label(labels.BORROWED), REPLY], [HasLabel(labels.BORROWED), ORIGINAL]):
        draft.add(chain, "in.gateway.answer", from_proxy, Return(), origin)
    for (transport, port), (spec, capture) in listeners.items():
        matches = [TRANSPORTS[transport], *map(HasLabel, labels.port_labels(port))]
        _add_tproxy(draft, chain, f"in.gateway.deliver-{transport}-{port}", matches, spec, capture)
        _add_same_port(draft, transport, HasLabel(labels.RETURN_PATH), spec, capture)
    # The socket of an open connection is found even if no rule has its port any more.
    draft.add(chain, "in.gateway.earlier", [TCP], route_locally, origin)
    draft.add(chain, "in.gateway.no-port", [UDP], Drop(), origin)
    # A later spec may reject the connection, and the kernel can't refuse a packet for an address that it lacks.
    not_rejected = [lacks_label(labels.REJECTED)] if len(draft.intent.captures) > 1 else []
    for from_client in FROM_CLIENT:
        _reroute(draft, from_client, origin)
        mark_late(draft, "in", [*from_client, *not_rejected], mark, origin)
        mark_late(draft, "out", from_client, mark, origin)
    # The nat table follows mangle, and the AWS CNI changes the mark there.
    nat: tuple[TableName, str] = ("nat", PREROUTING_CHAIN)
    for position, (step, target) in enumerate((("mark", route_locally), ("accept", Accept()))):
        draft.add(nat, f"in.late.{step}", [selected, *not_rejected], target, origin)
        draft.rules(nat).insert(position, draft.rules(nat).pop())
    _deliver_earlier_connections(draft, listeners, origin)


def _deliver_earlier_connections(draft: Draft, listeners: Listeners, origin: str) -> None:
    chain = MARKED_CHAIN
    marks = connection_marks(draft.intent)
    draft.add(CHAIN, "in.gateway.marked", SELECTED_BY_MARK, Jump(chain[1], goto=True), origin)
    _add_exceptions(draft, chain, [], origin)
    for (transport, port), (spec, capture) in listeners.items():
        matches = [TRANSPORTS[transport], has_connection_mark(marks[port]), ORIGINAL]
        _add_tproxy(draft, chain, f"in.gateway.deliver-{transport}-{port}", matches, spec, capture)
    draft.add(chain, "in.gateway.earlier", [TCP, ORIGINAL], set_mark(draft.intent.marks.inbound_mark), origin)
    _reroute(draft, [*SELECTED_BY_MARK, ORIGINAL], origin)


def _deliver_by_mark(draft: Draft, mark: Mark, captures: list[tuple[CaptureList, Capture]], origin: str) -> None:
    selected = has_connection_mark(mark)
    directions = {capture.selector.direction for _, capture in captures}
    if "in" in directions:
        _add_exceptions(draft, CHAIN, [selected], origin)
    for (transport, _), (spec, capture) in _listeners(captures).items():
        matches = [TRANSPORTS[transport], selected, ORIGINAL]
        _add_tproxy(draft, CHAIN, f"in.gateway.deliver-{transport}", matches, spec, capture)
        _add_same_port(draft, transport, has_connection_mark(draft.intent.marks.inbound_mark), spec, capture)
    if "out" in directions:
        _reroute(draft, [selected, ORIGINAL], origin)
    if draft.intent.return_path is None:
        _wait_for_client(draft, origin)


def _wait_for_client(draft: Draft, origin: str) -> None:
    """Drop the proxy's segments of a connection that conntrack has forgotten, until the client's make a new entry.

    Otherwise the client's would count as replies, and leave directly. A return path would deliver them instead.
    """
    not_to_application = has_mark(draft.intent.marks.inbound_mark, negated=True)
    for suffix, _, from_sidecar in sidecar_identities(draft.spec):
        matches = [TCP, NOT_INITIAL_SYN, in_state("NEW"), not_to_application, from_sidecar, FROM_ELSEWHERE]
        draft.add(("mangle", OUTPUT_CHAIN), f"out.gateway.forgotten-{suffix}", matches, Drop(), origin)


def _add_exceptions(draft: Draft, chain: tuple[TableName, str], selected: list[Match], origin: str) -> None:
    """Handle the packets of a selected connection that TPROXY must not see."""
    # ICMP errors go to the address that the proxy has borrowed. Without them, it never learns a smaller path MTU.
    route_locally = set_mark(draft.intent.marks.inbound_mark)
    draft.add(chain, "in.gateway.errors", [*selected, in_state("RELATED")], route_locally, origin)
    # An old REDIRECT or another program's DNAT may also take a connection. TPROXY can't find its socket then.
    # A labelled datagram needs none, because the listener takes it.
    translated = [ARRIVING, *([TCP] if chain == LABELLED_CHAIN else []), *selected, in_state("DNAT")]
    draft.add(chain, "in.gateway.translated", translated, Return(), origin)
    if chain != MARKED_CHAIN and len(draft.intent.captures) > 1:
        draft.add(chain, "in.gateway.rejected", [*selected, HasLabel(labels.REJECTED)], Return(), origin)


def _reroute(draft: Draft, matches: Sequence[Match], origin: str) -> None:
    chain: tuple[TableName, str] = ("mangle", OUTPUT_CHAIN)
    draft.add(chain, "out.gateway.reroute", matches, set_mark(draft.intent.marks.inbound_mark), origin)
    if draft.spec.intercepts_anything:  # the sidecar's rules would take that mark for its own
        draft.add(chain, "out.gateway.done", matches, Return(), origin)


def _add_same_port(draft: Draft, transport: Transport, upstream: Match, spec: CaptureList, capture: Capture) -> None:
    """A client may pick the port that the proxy uses in its name. Without zones, conntrack sees no new flow in that."""
    path = draft.intent.return_path
    if transport == "udp" and path and path.is_gateway and path.clients and not draft.facts.has_clash_modules:
        taken = [Interface("in", path.clients), UDP, upstream, ORIGINAL]
        _add_tproxy(draft, CHAIN, "in.gateway.same-port", taken, spec, capture)


def _add_tproxy(
    draft: Draft,
    chain: tuple[TableName, str],
    rule_id: str,
    matches: Sequence[Match],
    spec: CaptureList,
    capture: Capture,
) -> None:
    for family in draft.families:
        # This finds a wildcard listener too, and lets a proxy listen on loopback alone.
        target = tproxy_to(capture.port, draft.intent.marks.inbound_mark, LOCALHOST[family].network)
        draft.add(chain, rule_id, matches, target, capture.origin, family, spec.name)


def _listeners(captures: list[tuple[CaptureList, Capture]]) -> Listeners:
    """Return the first capture for each transport and port, in their order."""
    listeners = {
        (transport, capture.port): (spec, capture)
        for spec, capture in reversed(captures)
        for transport in capture.selector.transports or ()
    }
    return {key: listeners[key] for key in sorted(listeners)}


def _captures(intent: Intent) -> Iterator[tuple[CaptureList, Capture]]:
    return ((spec, capture) for spec in intent.captures for capture in spec.captures if capture.action == "tproxy")
