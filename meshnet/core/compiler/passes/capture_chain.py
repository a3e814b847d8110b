"""Write a spec's captures as a chain in which the first rule that matches decides."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import takewhile

from meshnet.core.compiler.common import TO_THIS_HOST
from meshnet.core.compiler.draft import Draft
from meshnet.core.compiler.passes.selectors import TO_BROADCAST, Scope, alternatives, repeats_lists, weight
from meshnet.core.compiler.passes.selectors import generation as generation
from meshnet.core.compiler.passes.sender_chains import Chain, Subchains, TreeWriter, go_to
from meshnet.core.model import labels
from meshnet.core.model.captures import Capture, CaptureList, Direction, Selector, SenderTree
from meshnet.core.model.cidr import LINK_LOCAL, MULTICAST
from meshnet.core.model.hooks import TableName
from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.model.rule_id import host_step
from meshnet.core.model.sender_tree import after_tree
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import destination
from meshnet.core.rules.extensions.admitted import Admitted
from meshnet.core.rules.extensions.connlabel import SetLabel
from meshnet.core.rules.extensions.protocol import TCP
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.match import Target
from meshnet.core.rules.program import SpecRule

LONG_CHAIN = 24
"""From this many rules on, further chains are worth the rules that they let a packet skip."""
MIN_SKIPPED_SHARE = 0.2


class CaptureChain:
    """Appends the rules of captures to one chain.

    ``target`` says what a capture's rules do. ``rule_id`` names them, given the capture and the name of its spec.
    ``exemption`` is the ``target`` for ``direct`` captures.
    """

    def __init__(
        self,
        draft: Draft,
        chain: tuple[TableName, str],
        target: Callable[[Capture], Target],
        rule_id: Callable[[Capture, str], str],
        exemption: Callable[[Capture], Target] = lambda _: Return(),
    ) -> None:
        self._draft = draft
        self._chain = chain
        self._target = target
        self._rule_id = rule_id
        self._exemption = exemption

    def exempt_proxies(self, specs: Iterable[CaptureList]) -> None:
        """Return from the chain for the traffic of these specs' proxies."""
        for spec in specs:
            self._add(self._chain, spec.proxy, spec.name, "everywhere")

    def decide(self, captures: Sequence[Capture], name: str, step: str) -> None:
        """End the chain with the captures of the spec ``name``. The ids of its other rules start with ``step``."""
        if captures and (among := captures[0].selector.among):
            self._decide_by_tree(among.tree, captures, name, step)
        else:
            self._fill(self._chain, captures, name, step, Return())
        self._draft.trim(self._chain)

    def _decide_by_tree(self, tree: SenderTree, captures: Sequence[Capture], name: str, step: str) -> None:
        """Write captures of which the first ones, those for names, are each for one leaf of a tree.

        Only their traffic goes through the tree, and then through the captures of its leaf. All that is left goes on
        to the other captures.
        """
        draft = self._draft
        origin = captures[0].origin
        subchains = Subchains(self._chain)
        for_leaves = list(takewhile(lambda capture: capture.selector.among, captures))

        @cache
        def chain_of(part: tuple[Capture, ...], then: Target) -> Target:
            if not part:
                return then
            chain = subchains.new("DO")
            self._fill(chain, part, name, step, then)
            return go_to(draft, chain)

        def leaf_target(leaf: int) -> Target:
            own = (capture for capture in for_leaves if capture.selector.among and capture.selector.among.leaf == leaf)
            return chain_of(tuple(map(after_tree, own)), to_others)

        to_others = chain_of(tuple(captures[len(for_leaves) :]), Return())
        new_fork = partial(subchains.new, "IF")
        writer = TreeWriter(draft, new_fork, leaf_target, rule_id=f"{step}.senders", origin=origin, spec=name)
        for traffic in dict.fromkeys(_wide_traffic(capture.selector) for capture in for_leaves):
            for family, matches in alternatives(traffic, draft.facts):
                draft.add(self._chain, f"{step}.names", matches, writer.target(tree), origin, family, name)
        self._end(self._chain, to_others, origin, name, step)

    def _fill(self, chain: Chain, captures: Sequence[Capture], name: str, step: str, then: Target) -> None:
        """Add the captures to a chain. ``then`` is the target for the packets that none of them matches."""
        if not captures:
            return
        scope: Scope = "everywhere"
        if any(capture.selector.destinations and capture.selector.destinations.remote for capture in captures):
            self._split_off_near(chain, captures, name, step, then)
            scope = "remote"
        origin = captures[0].origin
        if scope == "remote" and is_long(captures) and _has_much_udp(captures):
            self._split_off_tcp(chain, captures, name, step, then)
            captures = list(_without_tcp(captures))
        self._add(chain, captures, name, scope)
        self._end(chain, then, origin, name, step)

    def _split_off_near(self, chain: Chain, captures: Sequence[Capture], name: str, step: str, then: Target) -> None:
        """Give the destinations that ``any`` leaves out a chain of their own, so that other rules needn't test them."""
        draft = self._draft
        origin = next((capture for capture in captures if capture.action != "direct"), captures[0]).origin
        table, far_name = chain
        near = (table, f"{far_name}_OWN")
        self._add(near, captures, name, "near")
        self._end(near, then, origin, name, step)
        leave = go_to(draft, near)
        draft.add(chain, f"{step}.own", [TO_THIS_HOST], leave, origin, spec=name)
        draft.add(chain, f"{step}.broadcast", [TO_BROADCAST], leave, origin, 4, name)
        for family in draft.families:
            on_link = destination((LINK_LOCAL[family], MULTICAST[family]))
            draft.add(chain, f"{step}.on-link", [on_link], leave, origin, family, name)

    def _split_off_tcp(self, chain: Chain, captures: Sequence[Capture], name: str, step: str, then: Target) -> None:
        """Give TCP a chain of its own. Most captures need a rule for each transport, and a packet then meets one."""
        origin = captures[0].origin
        table, parent_name = chain
        tcp = (table, f"{parent_name}_TCP")
        self._add(tcp, _only_tcp(captures), name, "remote")
        self._end(tcp, then, origin, name, step)
        self._draft.add(chain, f"{step}.rules", [TCP], go_to(self._draft, tcp), origin, spec=name)

    def _end(self, chain: Chain, then: Target, origin: str, name: str, step: str) -> None:
        rules = self._draft.rules(chain)
        is_reached = not rules or not _ends_chain(rules[-1])
        if is_reached and then != Return():
            self._draft.add(chain, f"{step}.rules", [], then, origin, spec=name)

    def _add(self, chain: tuple[TableName, str], captures: Iterable[Capture], name: str, scope: Scope) -> None:
        draft = self._draft
        rules = draft.rules(chain)
        for capture in captures:
            start = len(rules)
            for family, matches in alternatives(capture.selector, draft.facts, scope):
                if rules and _ends_chain(rules[-1]):
                    return
                rule_id = f"{self._rule_id(capture, name)}{generation(draft, matches)}"
                target = self._exemption(capture) if capture.action == "direct" else self._target(capture)
                if chain[0] == "mangle" and any(isinstance(match, Admitted) for match in matches):
                    label_id = f"{capture.selector.direction}.seal.admitted{generation(draft, matches)}"
                    draft.add(chain, label_id, matches, SetLabel(labels.ADMITTED), capture.origin, family, name)
                draft.add(chain, rule_id, matches, target, capture.origin, family, name)
            if repeats_lists(capture.selector):
                draft.prefer_sets(chain, start)


def is_long(captures: Iterable[Capture]) -> bool:
    return _weight(captures) >= LONG_CHAIN


def _has_much_udp(captures: Sequence[Capture]) -> bool:
    for_udp = (capture for capture in captures if "udp" in (capture.selector.transports or ()))
    return _weight(for_udp) >= MIN_SKIPPED_SHARE * _weight(captures)


def _weight(captures: Iterable[Capture]) -> int:
    return sum(weight(capture.selector) for capture in captures if not capture.selector.among)


def _only_tcp(captures: Iterable[Capture]) -> Iterator[Capture]:
    previous = None
    for capture in captures:
        transports = capture.selector.transports
        selector = replace(capture.selector, transports=("tcp",))
        is_hidden = selector == previous  # as is the rejection of what a proxy can't carry
        if (transports is None or "tcp" in transports) and not is_hidden:
            yield replace(capture, selector=selector) if transports else capture
            previous = selector


def _without_tcp(captures: Iterable[Capture]) -> Iterator[Capture]:
    for capture in captures:
        transports = capture.selector.transports
        if transports is None:
            yield capture
        elif "udp" in transports:
            yield replace(capture, selector=replace(capture.selector, transports=("udp",)))


def _wide_traffic(selector: Selector) -> Selector:
    """Return a selector that is quick to test, and includes this one: its ports, or else its destinations."""
    if selector.ports:
        return Selector(selector.direction, transports=("tcp", "udp"), ports=selector.ports)
    return Selector(selector.direction, destinations=selector.destinations)


def _ends_chain(rule: SpecRule) -> bool:
    return not rule.matches and rule.family is None


def chain_name(direction: Direction, number: int, spec: CaptureList) -> str:
    """Return the name of a spec's chain. ``number`` is the spec's position among those of the namespace."""
    slug = re.sub(r"[^A-Z0-9]", "", spec.name.upper())[:8]
    return f"{CHAIN_PREFIX}{direction.upper()}{number}_{slug}"


def decision_id(capture: Capture, name: str) -> str:
    """Return the id of a capture's rules, without their table and cgroup."""
    return f"{capture.selector.direction}.{capture_label(capture, name)}"


def capture_label(capture: Capture, name: str, kind: str = "rule") -> str:
    """Return the end of a rule id, such as ``rule:lan:2``. It has no dots, so a name can't pose as part of an id."""
    is_of_host = capture.origin.startswith(("rules[", "proxy."))
    label = host_step(kind, name, capture.origin.removeprefix("rules[")) if is_of_host else capture.origin
    return re.sub(r"[.\[]", "-", label.replace("]", ""))
