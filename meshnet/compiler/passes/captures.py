"""Compile captures. Each spec has its own chains, which see the first packet of a connection.

The nat table redirects and forwards. The mangle table decides ``tproxy`` and ``reject`` before any NAT, and a
connection mark remembers that, because later packets can't be judged on their own: they lose their owner when the
socket is closed. In each table, a capture that the other table carries out just ends the spec.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Literal

from meshnet.compiler.common import TO_THIS_HOST
from meshnet.compiler.draft import FORWARD_CHAIN, INPUT_CHAIN, OUTPUT_CHAIN, PREROUTING_CHAIN, REJECT_CHAIN, Draft
from meshnet.compiler.passes import tproxy, tunnels
from meshnet.compiler.passes.selectors import TO_BROADCAST, Scope, alternatives
from meshnet.model.captures import Capture, CaptureList
from meshnet.model.cidr import LINK_LOCAL, MULTICAST
from meshnet.model.hooks import TableName
from meshnet.model.names import CHAIN_PREFIX, ZONE_SIDECAR
from meshnet.model.ports import PortRange
from meshnet.rules.extensions.addresses import destination
from meshnet.rules.extensions.cgroup import InCgroup
from meshnet.rules.extensions.connmark import SetConnectionMark, has_connection_mark
from meshnet.rules.extensions.conntrack import in_direction, in_state
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.protocol import TCP, UDP
from meshnet.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.rules.extensions.track import Track
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.match import Match, Target
from meshnet.rules.program import SpecRule

Direction = Literal["in", "out"]
ENTRY_CHAINS: dict[Direction, str] = {"in": PREROUTING_CHAIN, "out": OUTPUT_CHAIN}
ACTIONS: dict[TableName, tuple[str, ...]] = {"mangle": ("tproxy", "reject"), "nat": ("redirect", "forward")}
FILTER_CHAINS: dict[Direction, tuple[str, ...]] = {"in": (INPUT_CHAIN, FORWARD_CHAIN), "out": (OUTPUT_CHAIN,)}


def compile_captures(draft: Draft) -> None:
    draft = draft.limited_to(draft.intent.families)
    marks = tproxy.connection_marks(draft.intent)
    for direction in ENTRY_CHAINS:
        _add_rejection(draft, direction)
        for number, spec in enumerate(draft.intent.captures, 1):
            for table in ACTIONS:
                _Chains(draft.limited_to(spec.families), spec, table, direction, marks).add(number)
    tproxy.deliver(draft, marks)
    _assign_proxy_zone(draft)


class _Chains:
    """One spec's chains for one table and direction."""

    def __init__(
        self, draft: Draft, spec: CaptureList, table: TableName, direction: Direction, marks: tproxy.Marks
    ) -> None:
        self._draft, self._spec, self._table, self._direction, self._marks = draft, spec, table, direction, marks
        self._captures = [capture for capture in spec.captures if capture.selector.direction == direction]

    def add(self, number: int) -> None:
        acting = [capture for capture in self._captures if capture.action in ACTIONS[self._table]]
        if not acting:
            return
        origin = acting[0].origin
        slug = re.sub(r"[^A-Z0-9]", "", self._spec.name.upper())[:8]
        chain = f"{CHAIN_PREFIX}{self._direction.upper()}{number}_{slug}"
        entry: list[Match] = [Interface("in", ("lo",), negated=True)] if self._direction == "in" else []
        entry += [in_state("NEW")] if self._table == "mangle" else []
        self._add(ENTRY_CHAINS[self._direction], "enter", entry, Jump(chain), origin)
        if not self._spec.takes_open_connections:
            self._add(chain, "mid-stream", [TCP, NOT_INITIAL_SYN], Return(), origin)
        if self._direction == "out":
            # The nat table only proxies, which no spec does to any proxy.
            for spec in self._draft.intent.captures if self._table == "nat" else (self._spec,):
                self._add_captures(chain, spec.proxy, spec.name)
        if any(one.selector.destinations and one.selector.destinations.remote for one in self._captures):
            self._split_destinations(chain, origin)
        else:
            self._add_captures(chain, self._captures, self._spec.name)
        self._draft.trim((self._table, chain))

    def _split_destinations(self, chain: str, origin: str) -> None:
        """Give the destinations that ``any`` leaves out a chain of their own, so that other rules needn't test them."""
        near = f"{chain}_OWN"
        self._add_captures(near, self._captures, self._spec.name, "near")
        leave = Jump(near, goto=True) if self._draft.trim((self._table, near)) else Return()
        self._add(chain, "own", [TO_THIS_HOST], leave, origin)
        self._add(chain, "broadcast", [TO_BROADCAST], leave, origin, 4)
        for family in self._draft.families:
            self._add(chain, "on-link", [destination((LINK_LOCAL[family], MULTICAST[family]))], leave, origin, family)
        self._add_captures(chain, self._captures, self._spec.name, "remote")

    def _add_captures(self, chain: str, captures: Iterable[Capture], name: str, scope: Scope = "everywhere") -> None:
        rules = self._draft.rules((self._table, chain))
        for capture in captures:
            for family, matches in alternatives(capture.selector, self._draft.facts, scope):
                if rules and _ends_chain(rules[-1]):
                    return
                rule_id = f"{decision_id(capture, name)}{_generation(self._draft, matches)}"
                self._draft.add(
                    (self._table, chain), rule_id, matches, self._target(capture), capture.origin, family, name
                )

    def _target(self, capture: Capture) -> Target:
        if capture.action not in ACTIONS[self._table]:
            return Return()
        if capture.action == "redirect":
            return redirect_to(PortRange(capture.port, capture.port))
        if capture.action == "forward":
            return Jump(tunnels.forwarding_chain(self._draft, capture), goto=True)
        return Jump(REJECT_CHAIN if capture.action == "reject" else self._selecting_chain(capture), goto=True)

    def _selecting_chain(self, capture: Capture) -> str:
        """Return the chain that selects a connection for TPROXY, unless another spec has a say."""
        mark = self._spec.tproxy_mark or self._marks[capture.port]
        chain = f"{CHAIN_PREFIX}{self._direction.upper()}_{mark.number:X}"
        draft = self._draft.limited_to(self._draft.intent.families)
        if draft.rules(("mangle", chain)):
            return chain
        if len(draft.intent.captures) > 1:
            rejected = [has_connection_mark(draft.intent.marks.outbound_mark)]
            draft.add(("mangle", chain), f"{self._direction}.select.rejected", rejected, Return(), capture.origin)
            for spec in draft.intent.captures if self._direction == "out" else ():
                _Chains(draft, spec, "mangle", "out", self._marks)._add_captures(chain, spec.proxy, spec.name)
        remember = SetConnectionMark(mark.number, mark.mask)
        rule_id = f"select.{self._direction}.{capture.port}"
        draft.add(("mangle", chain), rule_id, [], remember, capture.origin, spec=self._spec.name)
        return chain

    def _add(
        self, chain: str, step: str, matches: list[Match], to: Target, origin: str, family: Literal[4, 6] | None = None
    ) -> None:
        rule_id = f"{self._direction}.capture.{step}"
        self._draft.add((self._table, chain), rule_id, matches, to, origin, family, self._spec.name)


def _ends_chain(rule: SpecRule) -> bool:
    return not rule.matches and rule.family is None


def decision_id(capture: Capture, name: str) -> str:
    """Return the id of a capture's rules, without their table and cgroup."""
    return f"{capture.selector.direction}.{_label(capture, name)}"


def _label(capture: Capture, name: str) -> str:
    """Return the end of a rule id, such as ``rule:lan:2``. It has no dots, so a name can't pose as part of an id."""
    is_of_host = capture.origin.startswith(("rules[", "proxy."))
    label = f"rule:{name}:{capture.origin.removeprefix('rules[')}" if is_of_host else capture.origin
    return re.sub(r"[.\[]", "-", label.replace("]", ""))


def _generation(draft: Draft, matches: Iterable[Match]) -> str:
    """A rule refers to a cgroup by its id, but is listed with its path. The id in its comment shows a new cgroup."""
    ids = dict(draft.facts.cgroup_ids)
    return "".join(f":cgroup-{ids.get(match.path, 0)}" for match in matches if isinstance(match, InCgroup))


def _with_action(draft: Draft, direction: Direction, *actions: str) -> Iterator[Capture]:
    captures = (capture for spec in draft.intent.captures for capture in spec.captures)
    return (one for one in captures if one.selector.direction == direction and one.action in actions)


def _add_rejection(draft: Draft, direction: Direction) -> None:
    """Only the filter table can reject. A packet mark wouldn't do, because processes can set those themselves."""
    first = next(_with_action(draft, direction, "reject"), None)
    if first is None:
        return
    origin, mark = first.origin, draft.intent.marks.outbound_mark
    # An unanswered flow is judged again with each packet, and the rule that rejected it may be gone.
    again = [has_connection_mark(mark), in_state("NEW")]
    if direction == "in":
        again.append(Interface("in", ("lo",), negated=True))
    forget = SetConnectionMark(0, mark.mask)
    draft.add(("mangle", ENTRY_CHAINS[direction]), f"{direction}.reject.again", again, forget, origin)
    if not draft.rules(("mangle", REJECT_CHAIN)):
        draft.add(("mangle", REJECT_CHAIN), "reject.mark", [], SetConnectionMark(mark.number, mark.mask), origin)
    rejected = [has_connection_mark(mark), in_direction("ORIGINAL")]  # the rejection itself is a reply
    for chain in FILTER_CHAINS[direction]:
        draft.add(("filter", chain), f"{direction}.reject.reset", [TCP, *rejected], Reject(RESET), origin)
        draft.add(("filter", chain), f"{direction}.reject.other", rejected, Reject(PROHIBITED), origin)


def _assign_proxy_zone(draft: Draft) -> None:
    """Keep a proxy's datagrams from joining a local flow that was redirected earlier from the same source port."""
    if not any("udp" in (one.selector.transports or ()) for one in _with_action(draft, "out", "redirect")):
        return
    for spec in draft.intent.captures:
        for capture in spec.proxy:
            if capture.selector.transports or capture.selector.sources:  # a sidecar's way to its application
                continue
            for _, matches in alternatives(capture.selector, draft.facts):
                rule_id = f"out.capture.zone.{_label(capture, spec.name)}{_generation(draft, matches)}"
                target = Track(original_zone=ZONE_SIDECAR)
                draft.add(("raw", OUTPUT_CHAIN), rule_id, [UDP, *matches], target, capture.origin, spec=spec.name)
