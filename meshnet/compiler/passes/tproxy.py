"""Hand the connections that captures have selected to their proxies, without NAT.

Local packets are routed to ``lo``, because TPROXY works only in PREROUTING.
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.compiler.common import TO_ELSEWHERE
from meshnet.compiler.draft import DELIVER_CHAIN, OUTPUT_CHAIN, PREROUTING_CHAIN, Draft
from meshnet.model.captures import Capture, CaptureList
from meshnet.model.cidr import LOCALHOST
from meshnet.model.errors import SpecError
from meshnet.model.hooks import TableName
from meshnet.model.intent import Intent
from meshnet.model.marks import Mark
from meshnet.model.names import MARK_MASK, PORT_MARK, PORT_MARK_COUNT
from meshnet.model.ports import Transport
from meshnet.rules.extensions.connmark import has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction, in_state
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.mark import set_mark
from meshnet.rules.extensions.protocol import TCP, TRANSPORTS, UDP
from meshnet.rules.extensions.sockets import HasSocket
from meshnet.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.rules.extensions.tproxy import tproxy_to
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.match import Match

Marks = dict[int, Mark]
"""The connection mark for each port of the ``Host`` specs."""

ANY_PORT_MARK = Mark(PORT_MARK, MARK_MASK & -PORT_MARK_COUNT)
CHAIN: tuple[TableName, str] = ("mangle", DELIVER_CHAIN)
ORIGINAL = in_direction("ORIGINAL")


def connection_marks(intent: Intent) -> Marks:
    """Derive each mark from its port, so that open connections keep their proxy when other rules come and go."""
    ports = sorted({capture.port for spec, capture in _captures(intent) if spec.tproxy_mark is None})
    if len(ports) > PORT_MARK_COUNT:
        raise SpecError([f"the specs use {len(ports)} ports for tproxy; use at most {PORT_MARK_COUNT}"])
    slots: dict[int, int] = {}
    for port in ports:
        candidates = ((port + step) % PORT_MARK_COUNT for step in range(PORT_MARK_COUNT))
        slots[next(slot for slot in candidates if slot not in slots)] = port
    return {port: Mark(PORT_MARK + slot, MARK_MASK) for slot, port in slots.items()}


def deliver(draft: Draft, marks: Marks) -> None:
    captures = list(_captures(draft.intent))
    if not captures:
        return
    origin = captures[0][1].origin
    # A Host serves both, so that open connections outlast the rule that selected them.
    directions = {"in", "out"} if marks else {capture.selector.direction for _, capture in captures}
    selected = [
        has_connection_mark(mark) for mark in dict.fromkeys(spec.tproxy_mark or ANY_PORT_MARK for spec, _ in captures)
    ]
    route_locally = set_mark(draft.intent.marks.inbound_mark)
    draft.add(("mangle", PREROUTING_CHAIN), "in.gateway.enter", [], Jump(DELIVER_CHAIN), origin)
    for match in selected if "in" in directions else ():
        # ICMP errors go to the address that the proxy has borrowed. Without them, it never learns a smaller path MTU.
        draft.add(CHAIN, "in.gateway.errors", [match, in_state("RELATED")], route_locally, origin)
        # While the mode changes, the old REDIRECT also takes a client's connection. TPROXY can't find its socket then.
        translated = [Interface("in", ("lo",), negated=True), match, in_state("DNAT")]
        draft.add(CHAIN, "in.gateway.translated", translated, Return(), origin)
    listeners = {
        (spec.tproxy_mark or marks[capture.port], transport, capture.port): (spec, capture)
        for spec, capture in reversed(captures)
        for transport in capture.selector.transports or ()
    }
    for (mark, transport, _), (spec, capture) in sorted(listeners.items(), key=lambda item: item[0][1:]):
        _add_listener(draft, mark, transport, spec, capture)
    if marks:
        # The socket of an open connection is found even if no rule has its port any more.
        draft.add(
            CHAIN, "in.gateway.earlier", [TCP, has_connection_mark(ANY_PORT_MARK), ORIGINAL], route_locally, origin
        )
    if "in" in directions:
        # A segment that conntrack has lost track of must not be forwarded: the server would reset the client.
        untracked = [TCP, NOT_INITIAL_SYN, in_state("INVALID", "NEW"), TO_ELSEWHERE, HasSocket(transparent=True)]
        draft.add(CHAIN, "in.gateway.established", untracked, route_locally, origin)
    for match in selected if "out" in directions else ():
        draft.add(("mangle", OUTPUT_CHAIN), "out.gateway.reroute", [match, ORIGINAL], route_locally, origin)
        if draft.spec.intercepts_anything:  # the sidecar's rules would take that mark for its own
            draft.add(("mangle", OUTPUT_CHAIN), "out.gateway.done", [match, ORIGINAL], Return(), origin)


def _add_listener(draft: Draft, mark: Mark, transport: Transport, spec: CaptureList, capture: Capture) -> None:
    packet_mark, path = draft.intent.marks.inbound_mark, draft.intent.return_path
    rule_id = f"in.gateway.deliver-{transport}" + ("" if spec.tproxy_mark else f"-{capture.port}")
    for family in draft.families:
        # This finds a wildcard listener too, and lets a proxy listen on loopback alone.
        target = tproxy_to(capture.port, packet_mark, LOCALHOST[family].network)
        matches: list[Match] = [TRANSPORTS[transport], has_connection_mark(mark), ORIGINAL]
        draft.add(CHAIN, rule_id, matches, target, capture.origin, family, spec.name)
        if transport == "udp" and path and path.is_gateway and path.clients and not draft.facts.has_clash_modules:
            # A client may pick the port that the proxy uses in its name. Conntrack sees no new flow in that.
            taken = [Interface("in", path.clients), UDP, has_connection_mark(packet_mark), ORIGINAL]
            draft.add(CHAIN, "in.gateway.same-port", taken, target, capture.origin, family, spec.name)


def _captures(intent: Intent) -> Iterator[tuple[CaptureList, Capture]]:
    return ((spec, capture) for spec in intent.captures for capture in spec.captures if capture.action == "tproxy")
