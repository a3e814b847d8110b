"""Find the rules that capture traffic, and the jumps that lead to each."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from types import UnionType
from typing import TypeVar

from meshnet.core.model import labels
from meshnet.core.model.cidr import LOOPBACK, Family
from meshnet.core.model.names import COMMENT_PREFIX
from meshnet.core.rules.extensions.connlabel import HasLabel, SetLabel
from meshnet.core.rules.extensions.connmark import HasConnectionMark, RestoreMark, SetConnectionMark
from meshnet.core.rules.extensions.mark import SetMark
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.trace import Hop, Trace
from meshnet.core.rules.walk import ChainWalker, jump_targets
from meshnet.core.rules.walk import targets as targets

Part = TypeVar("Part")

MAX_CAPTURES = 200
"""For each purpose. A node has one for every endpoint of every Service."""

TARGETS: dict[str, type | UnionType] = {
    "mark": SetMark,
    "steer": SetMark | SetConnectionMark | RestoreMark,
    "accept": Accept | Return,
}
"""The purposes that a rule's target alone decides."""

FOR_OPEN_CONNECTIONS = (
    ("seal", "judge-reply"),
    ("gateway", "picked-up"),
    ("gateway", "marked"),
    ("early", "capture"),
    ("early", "capture-unmarked"),
    ("clash", "forgotten"),
)
"""The pass and step of meshnet's rules that no first packet matches. The paths through them only repeat others."""
SHORTCUT = ("capture", "sealed")
"""The jump to the copies of a long spec's redirects."""


@dataclass(frozen=True, slots=True)
class Capture:
    """The rules from a base chain to one with a ``purpose``: proxy, publish, share or one of TARGETS."""

    purpose: str
    hops: tuple[Hop, ...]

    @property
    def last(self) -> Hop:
        return self.hops[-1]

    @property
    def matches(self) -> list[Match]:
        return [match for hop in self.hops for match in conditions(hop)]

    def requires(self, kind: type[Part]) -> list[Part]:
        return required(self.matches, kind)


NO_CAPTURE = Capture("", ())


def of_kind(parts: Iterable[object], kind: type[Part]) -> list[Part]:
    return [part for part in parts if isinstance(part, kind)]


def required(matches: Iterable[Match], kind: type[Part]) -> list[Part]:
    """Return the matches of a kind that aren't negated."""
    return [match for match in of_kind(matches, kind) if not getattr(match, "negated", False)]


def conditions(hop: Hop | None) -> tuple[Match, ...]:
    return hop.rule.matches if hop and hop.rule else ()


def is_own(rule: Rule | None) -> bool:
    return rule is not None and rule.comment.startswith(COMMENT_PREFIX)


def has_target(rule: Rule | None, kind: type | UnionType) -> bool:
    return any(isinstance(target, kind) for target in targets(rule))


def unused_chains(table: Table) -> Iterator[tuple[Chain, list[Rule]]]:
    """Yield each chain that nothing jumps to, with its rules and those of the chains that it leads to."""
    walker = ChainWalker(table)
    for chain in walker.unused():
        yield chain, [rule for reached in walker.from_chains([chain]) for rule in reached.rules]


def proxy_target(rule: Rule | None, family: Family) -> Tproxy | Translate | None:
    """Return the target with which a rule sends packets to a local socket, if it has one."""
    for target in targets(rule):
        if isinstance(target, Tproxy):
            return target
        if isinstance(target, Translate):
            to_loopback = target.addresses and LOOPBACK[family].contains(family, target.addresses[0])
            if target.kind == "REDIRECT" or (target.kind == "DNAT" and to_loopback):
                return target
    return None


def target_ports(target: Tproxy | Translate | None) -> range:
    """Return the ports that a target sends packets to. There are none if it keeps the packet's port."""
    if isinstance(target, Tproxy) and target.port:
        return range(target.port, target.port + 1)
    if isinstance(target, Translate) and target.ports:
        return range(target.ports[0], target.ports[1] + 1)
    return range(0)


def capturing_hop(trace: Trace) -> Hop | None:
    return next((hop for hop in trace.hops if proxy_target(hop.rule, trace.family)), None)


def hops_with(hops: Iterable[Hop], kind: type | UnionType) -> list[Hop]:
    return [hop for hop in hops if has_target(hop.rule, kind)]


def position(hop: Hop) -> tuple[str, str, int]:
    return hop.table, hop.chain, hop.number


def source_nat(trace: Trace) -> Hop | None:
    return next(filter(changes_source, trace.hops), None)


def destination_nat(trace: Trace) -> Hop | None:
    return next(filter(changes_destination, trace.hops), None)


def describe_hop(hop: Hop) -> str:
    """Return a line such as ``nat OUTPUT:2  -p tcp -j RETURN``."""
    return f"{hop.table} {hop.chain}:{hop.number}  {hop.rule.display_text if hop.rule else ''}"


def changes_source(hop: Hop) -> bool:
    return isinstance(hop.target, Translate) and hop.target.changes_source


def changes_destination(hop: Hop) -> bool:
    return isinstance(hop.target, Translate) and not hop.target.changes_source


def find_captures(rules: RuleSet, purpose: str, hook: str = "") -> list[Capture]:
    """Return the shortest paths first. More than MAX_CAPTURES means that the list is cut short."""
    hooks: tuple[str, ...]
    if hook:
        hooks = (hook,)
    elif purpose == "share":
        hooks = ("POSTROUTING",)
    else:
        hooks = ("PREROUTING", "OUTPUT")
    paths = (path for table in rules.tables for path in _paths(table, rules.family, purpose, hooks))
    return [Capture(purpose, path) for path in islice(paths, MAX_CAPTURES + 1)]


def find_selections(rules: RuleSet, captures: Sequence[Capture]) -> list[Capture]:
    """Return the paths that set a connection mark or label which a capture rule needs. They decide what it takes."""
    tests = {match for capture in captures for match in capture.requires(HasConnectionMark)}
    needed_labels = {match.number for capture in captures for match in capture.requires(HasLabel)}

    def is_needed(target: Target) -> bool:
        if isinstance(target, SetConnectionMark):
            return any(target.number & test.mask in test.numbers for test in tests)
        return isinstance(target, SetLabel) and target.number in needed_labels

    paths = find_captures(rules, "select") if tests or needed_labels else ()
    return [Capture("proxy", path.hops) for path in paths if any(map(is_needed, targets(path.last.rule)))]


def _selects(rule: Rule) -> bool:
    """Of meshnet's labels, TPROXY is the one that selects. Those for the port are set just before it."""
    if is_own(rule) and isinstance(rule.target, SetLabel):
        return rule.target.number == labels.TPROXY
    return has_target(rule, SetConnectionMark | SetLabel)


def _serves(rule: Rule, family: Family, purpose: str) -> bool:
    # A clash rule only takes another way to the proxy that TPROXY selected.
    if isinstance(rule.target, Jump) or rule.id.is_clash:
        return False
    if purpose == "proxy":
        return proxy_target(rule, family) is not None
    if purpose == "share":
        return any(target.changes_source for target in of_kind(targets(rule), Translate))
    if purpose == "publish":
        is_dnat = any(target.kind == "DNAT" for target in of_kind(targets(rule), Translate))
        return is_dnat and proxy_target(rule, family) is None
    return has_target(rule, TARGETS[purpose]) if purpose in TARGETS else _selects(rule)


def _paths(table: Table, family: Family, purpose: str, hooks: Sequence[str]) -> Iterator[tuple[Hop, ...]]:
    if not any(_serves(rule, family, purpose) for chain in table.chains for rule in chain.rules):
        return
    chains = {chain.name: chain for chain in table.chains}
    queue: deque[tuple[str, str, tuple[Hop, ...]]] = deque(
        (base.hook, chain.name, ())
        for chain in table.chains
        if (base := table.base_chain_info(chain)) and base.hook in hooks
    )
    visited_rules = dict.fromkeys(chains, 0)  # jumps can multiply the paths at every level
    while queue:
        hook, name, path = queue.popleft()
        if visited_rules[name] > 50 * MAX_CAPTURES:
            continue
        visited_rules[name] += max(len(chains[name].rules), 40)
        for number, rule in enumerate(chains[name].rules, 1):
            if rule.id.is_step(*FOR_OPEN_CONNECTIONS, SHORTCUT):
                continue
            jumps = [target for target in jump_targets(rule) if target in chains]
            serves = _serves(rule, family, purpose)
            if jumps or serves:
                longer = (*path, Hop(hook, table.name, name, number, rule, "", 0))
                queue.extend((hook, chain, longer) for chain in jumps)
                if serves:
                    yield longer
