"""Find unreachable rules, and the earlier rules that shadow them.

The search has two phases:

1. Simulate one packet of every kind, as ``compare`` does. A rule that never matches is unreachable.
2. Disable the terminal rules (ACCEPT, RETURN, REDIRECT and so on) that might be responsible, and simulate again.

A disabled rule still matches but lets the packet continue. If a packet now gets to the unreachable rule, the first
disabled rule on its path is a blocker: it shadows that rule.
"""

from __future__ import annotations

from typing import NamedTuple

from meshnet.model.value import replace, value
from meshnet.rules.extensions.log import PassiveTarget
from meshnet.rules.extensions.tcp_flags import TcpFlags
from meshnet.rules.extensions.unknown import UnknownTarget
from meshnet.rules.extensions.verdicts import Jump, Return
from meshnet.rules.packet import ACK, SYN
from meshnet.rules.ruleset import RuleSet
from meshnet.simulate.compare import Exploration, Side, egress_interfaces
from meshnet.simulate.hosts import permissive_host
from meshnet.simulate.merge import merge_similar_rules, split_mergeable_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.model.flow import Direction
    from meshnet.model.host import Host
    from meshnet.rules.match import Target
    from meshnet.rules.ruleset import Chain, Rule

    Hops = list[tuple[str, str, str, int, Rule | None, str, int]]
    """A packet's path. Each hop is (hook, table, chain, rule number, rule, verdict, mark)."""

MIN_MERGED_RUN = 24
"""Runs of at least this many rules that differ only in a CIDR or port are simulated as a single rule."""


class RulePosition(NamedTuple):
    """The position of a rule in a rule set. ``number`` starts at 1 in each chain."""

    table: str
    chain: str
    number: int

    @property
    def chain_key(self) -> tuple[str, str]:
        return self.table, self.chain


@value
class UnreachableRule:
    """A rule that never matches a packet.

    ``shadowed_by`` lists the rules that catch its packets first, in rule order. If it is empty, either nothing jumps to
    the rule's chain (``in_unused_chain``) or no packet in that chain satisfies its matches. ``undecided_reason``
    explains why the result is uncertain, and is "" if it is certain.
    """

    position: RulePosition
    shadowed_by: tuple[RulePosition, ...] = ()
    in_unused_chain: bool = False
    undecided_reason: str = ""


def find_unreachable_rules(rule_set: RuleSet, hosts: Iterable[Host]) -> tuple[UnreachableRule, ...]:
    """Return the rules that are unreachable on all of the hosts, in rule order.

    If every jump to a chain is unreachable, only the jumps are reported. The hosts' sysctls are ignored, so that the
    result depends only on the rules. Raises RulesError if the rules are invalid.
    """
    search = _Search(rule_set, [permissive_host(host) for host in hosts])
    return tuple(sorted(search.run(), key=search.sort_key))


class _Search:
    """A search for unreachable rules.

    For speed, it works on a copy of the rule set in which long runs of similar rules are merged. Positions refer to
    that copy until they are converted for the result.
    """

    def __init__(self, rule_set: RuleSet, hosts: list[Host]) -> None:
        numbered, self._original_positions = _number_rules(rule_set)
        self._merged = merge_similar_rules(numbered, MIN_MERGED_RUN)
        self._hosts = hosts
        self._original = rule_set
        self._base_chains = _find_base_chains(rule_set)
        self._rules = {
            RulePosition(table.name, chain.name, number): rule
            for table in self._merged.tables
            for chain in table.chains
            for number, rule in enumerate(chain.rules, 1)
        }

    def sort_key(self, rule: UnreachableRule) -> int:
        return self._original_positions.index(rule.position)

    def run(self) -> Iterator[UnreachableRule]:
        """Yield the unreachable rules, in no particular order."""
        yield from self._find_shadowed_in_runs()
        unmatched = set(self._rules)
        for hops in self._all_paths(self._merged):
            unmatched.difference_update((table, chain, number) for _, table, chain, number, *_ in hops)
            if not unmatched:
                return
        jumps_by_chain = self._jumps_by_chain()
        unexplained: list[RulePosition] = []
        for position, rule in self._rules.items():
            if position not in unmatched:
                continue
            jumps = jumps_by_chain.get(position.chain_key)
            if jumps is not None and jumps <= unmatched:
                continue  # the unreachable jumps to this chain are reported instead
            is_base_chain = position.chain in self._base_chains[position.chain_key]
            if jumps is None and not is_base_chain:
                if position.number == 1:  # report an unused chain only once
                    yield self._unused_chain_result(position)
            elif reason := _simulation_limit(rule):
                yield UnreachableRule(self._original_position(position), undecided_reason=reason)
            else:
                unexplained.append(position)
        yield from self._explain(unexplained)

    def _unused_chain_result(self, position: RulePosition) -> UnreachableRule:
        """Return the result for the first rule of a chain that has no known jumps to it."""
        original = self._original_position(position)
        if any(_may_jump_to(rule.target, position.chain) for rule in self._rules.values()):
            return UnreachableRule(original, undecided_reason="a rule with an unknown target may jump to its chain")
        return UnreachableRule(original, in_unused_chain=True)

    def _jumps_by_chain(self) -> dict[tuple[str, str], set[RulePosition]]:
        """Map each (table, chain) to the rules that jump to it."""
        jumps: dict[tuple[str, str], set[RulePosition]] = {}
        for position, rule in self._rules.items():
            if isinstance(rule.target, Jump):
                jumps.setdefault((position.table, rule.target.chain), set()).add(position)
        return jumps

    def _explain(self, unreachable: list[RulePosition]) -> Iterator[UnreachableRule]:
        """Find the blockers of each unreachable rule and yield the results.

        Each rule's own chain is searched first, because that takes only one simulation pass per chain.
        """
        blockers: dict[RulePosition, set[RulePosition]] = {}
        for chain_key in dict.fromkeys(position.chain_key for position in unreachable):
            in_chain = [position for position in unreachable if position.chain_key == chain_key]
            blockers |= self._find_blockers(in_chain, self._terminal_rules(*chain_key))
        for position in unreachable:
            if position not in blockers:
                blockers |= self._find_blockers([position], self._possible_blockers(position))
            yield self._build_result(position, blockers.get(position, set()))

    def _build_result(self, position: RulePosition, blockers: set[RulePosition]) -> UnreachableRule:
        """Return the result for an unreachable rule. It is undecided if an unknown target could be the cause."""
        reason = ""
        if any(isinstance(self._rules[blocker].target, UnknownTarget) for blocker in blockers):
            reason = "an earlier rule has an unknown target"
        elif not blockers and any(isinstance(rule.target, UnknownTarget) for rule in self._rules.values()):
            reason = "another rule has an unknown target that may modify packets"
        shadowed_by = tuple(self._original_position(other) for other in self._rules if other in blockers)
        return UnreachableRule(self._original_position(position), shadowed_by, undecided_reason=reason)

    def _terminal_rules(self, table: str, chain: str) -> set[RulePosition]:
        """Return the rules that can end this chain early, including final verdicts in the chains it jumps to."""
        terminal: set[RulePosition] = set()
        for position, rule in self._rules.items():
            if position.chain_key == (table, chain):
                if _is_terminal(rule.target):
                    terminal.add(position)
                if isinstance(rule.target, Jump):
                    terminal |= self._final_verdict_rules(table, rule.target.chain, set())
        return terminal

    def _final_verdict_rules(self, table: str, chain: str, visited: set[str]) -> set[RulePosition]:
        """Return the terminal rules other than RETURN in a chain and, recursively, in the chains it jumps to."""
        if chain in visited:
            return set()
        visited.add(chain)
        positions: set[RulePosition] = set()
        for position, rule in self._rules.items():
            if position.chain_key == (table, chain):
                if isinstance(rule.target, Jump):
                    positions |= self._final_verdict_rules(table, rule.target.chain, visited)
                elif _is_terminal(rule.target) and not isinstance(rule.target, Return):
                    positions.add(position)
        return positions

    def _possible_blockers(self, position: RulePosition) -> set[RulePosition]:
        """Return every rule that could keep packets from reaching ``position``. These are:

        - terminal rules in its chain, or in a chain that leads to it
        - final verdicts anywhere under the same base chain
        - rules under other base chains that drop or rewrite packets
        """
        jumps_by_chain = self._jumps_by_chain()
        ancestors, pending = {position.chain}, [position.chain]
        while pending:
            for jump in jumps_by_chain.get((position.table, pending.pop()), ()):
                if jump.chain not in ancestors:
                    ancestors.add(jump.chain)
                    pending.append(jump.chain)
        candidates: set[RulePosition] = set()
        for other, rule in self._rules.items():
            if other == position or not _is_terminal(rule.target):
                continue
            if not self._share_base_chain(other, position):
                if rule.target.affects_later_tables:
                    candidates.add(other)
            elif other.chain in ancestors or not isinstance(rule.target, Return | Jump):
                candidates.add(other)
        return candidates

    def _share_base_chain(self, first: RulePosition, second: RulePosition) -> bool:
        return bool(self._base_chains[first.chain_key] & self._base_chains[second.chain_key])

    def _find_blockers(
        self, unreachable: list[RulePosition], candidates: set[RulePosition]
    ) -> dict[RulePosition, set[RulePosition]]:
        """Disable the candidate rules, and map each unreachable rule that now matches to its blockers."""
        if not candidates:
            return {}
        blockers: dict[RulePosition, set[RulePosition]] = {}
        for hops in self._all_paths(_disable_rules(self._merged, candidates)):
            for index, (hook, table, chain, number, *_) in enumerate(hops):
                position = RulePosition(table, chain, number)
                if position in unreachable and (
                    blocker := self._first_blocker(hops[:index], hook, position, candidates)
                ):
                    blockers.setdefault(position, set()).add(blocker)
        return blockers

    def _all_paths(self, rules: RuleSet) -> Iterator[Hops]:
        """Yield the path of one packet of every kind, for each host, direction and outgoing interface."""
        directions: tuple[Direction, ...] = ("in", "out")
        for host in self._hosts:
            side = Side(rules, host)
            for direction in directions:
                for interface in egress_interfaces(side, side):
                    yield from _PathExploration(side, direction, interface).paths()

    def _first_blocker(
        self, earlier_hops: Hops, hook: str, position: RulePosition, disabled: set[RulePosition]
    ) -> RulePosition | None:
        """Return the rule that would normally have stopped this packet before it reached ``position`` at ``hook``."""
        for index, (earlier_hook, table, chain, number, *_) in enumerate(earlier_hops):
            candidate = RulePosition(table, chain, number)
            if candidate not in disabled or candidate == position:
                continue
            if self._can_block(candidate, position, same_hook=earlier_hook == hook):
                # If the packet jumped out of the shadowed rule's chain, report the jump: that is the rule to move.
                return _last_match_in_chain(earlier_hops[: index + 1], hook, position.chain_key) or candidate
        return None

    def _can_block(self, candidate: RulePosition, position: RulePosition, *, same_hook: bool) -> bool:
        """Return whether the terminal rule ``candidate`` can keep a packet from reaching ``position``.

        ACCEPT and RETURN only end the current base chain, so they cannot block rules under a later one.
        """
        if self._rules[candidate].target.affects_later_tables:
            return True
        return same_hook and candidate.table == position.table and self._share_base_chain(candidate, position)

    def _original_position(self, position: RulePosition) -> RulePosition:
        """Convert a position in the merged rule set to a position in the original."""
        return self._original_positions[self._rules[position].line - 1]

    def _find_shadowed_in_runs(self) -> Iterator[UnreachableRule]:
        """Yield each rule whose CIDR or port range is covered by an earlier rule in the same merged run.

        Simulation cannot find these, because it sees the whole run as one rule.
        """
        run_starts = {rule.line for rule in self._rules.values()}
        run: list[tuple[RulePosition, tuple[int, int], object]] = []
        for line, position in enumerate(self._original_positions, 1):
            table = self._original.table(position.table)
            chain = table.chain(position.chain) if table is not None else None
            assert chain is not None
            if line in run_starts:
                run = []
            (first, last), key = _range_and_key(chain.rules[position.number - 1])
            for earlier, (low, high), earlier_key in run:
                if earlier_key == key and low <= first and last <= high:
                    yield UnreachableRule(position, (earlier,))
                    break
            run.append((position, (first, last), key))


def _last_match_in_chain(hops: Hops, hook: str, chain_key: tuple[str, str]) -> RulePosition | None:
    """Return the last rule that a packet matched in the given (table, chain) at ``hook``, or None."""
    for hop_hook, table, chain, number, *_ in reversed(hops):
        if hop_hook == hook and (table, chain) == chain_key:
            return RulePosition(table, chain, number)
    return None


def _find_base_chains(rule_set: RuleSet) -> dict[tuple[str, str], set[str]]:
    """Map each (table, chain) to the names of the base chains that lead to it. A base chain maps to itself."""
    base_chains: dict[tuple[str, str], set[str]] = {}
    for table in rule_set.tables:
        for chain in table.chains:
            base_chains.setdefault((table.name, chain.name), set())
        for base in (chain for chain in table.chains if table.base(chain) is not None):
            pending = [base.name]
            while pending:
                name = pending.pop()
                current = table.chain(name)
                if current is not None and base.name not in base_chains[table.name, name]:
                    base_chains[table.name, name].add(base.name)
                    pending += [rule.target.chain for rule in current.rules if isinstance(rule.target, Jump)]
    return base_chains


def _range_and_key(rule: Rule) -> tuple[tuple[int, int], object]:
    """Return a rule's address or port range, and a key that is equal for rules that differ only in that range.

    If the rule doesn't have exactly one range, return a dummy range and use the whole rule as the key.
    """
    other_matches, varying = split_mergeable_match(rule)
    if varying is None or len(varying.spans) != 1:
        return (0, 0), rule
    return varying.spans[0], (other_matches, type(varying), varying.side)


def _number_rules(rule_set: RuleSet) -> tuple[RuleSet, list[RulePosition]]:
    """Return a copy of the rule set with ``line`` numbered consecutively from 1, and the position of each line.

    Line numbers survive merging, so they can be used to find a merged rule's original position.
    """
    positions: list[RulePosition] = []
    tables = []
    for table in rule_set.tables:
        chains = []
        for chain in table.chains:
            rules = []
            for number, rule in enumerate(chain.rules, 1):
                positions.append(RulePosition(table.name, chain.name, number))
                rules.append(replace(rule, line=len(positions)))
            chains.append(replace(chain, rules=tuple(rules)))
        tables.append(replace(table, chains=tuple(chains)))
    return replace(rule_set, tables=tuple(tables)), positions


def _may_jump_to(target: Target, chain: str) -> bool:
    """Return whether the target is unknown to meshnet (an nftables verdict map, for example) and mentions the chain."""
    return isinstance(target, UnknownTarget) and chain in target.tokens


def _is_terminal(target: Target) -> bool:
    """Return whether a packet that hits this target skips the rest of the chain."""
    return target.goto if isinstance(target, Jump) else target.ends_chain


def _disable_rules(rule_set: RuleSet, positions: set[RulePosition]) -> RuleSet:
    """Return a copy of the rule set in which the rules at ``positions`` still match but let packets continue.

    A goto becomes a jump, and any other target becomes a no-op. All chain policies become ACCEPT.
    """

    def convert_rule(position: RulePosition, rule: Rule) -> Rule:
        if position not in positions:
            return rule
        target = Jump(rule.target.chain) if isinstance(rule.target, Jump) else PassiveTarget("disabled")
        return replace(rule, target=target)

    def convert_chain(table: str, chain: Chain) -> Chain:
        rules = tuple(
            convert_rule(RulePosition(table, chain.name, number), rule) for number, rule in enumerate(chain.rules, 1)
        )
        return replace(chain, policy="ACCEPT" if chain.policy else "", rules=rules)

    tables = (
        replace(table, chains=tuple(convert_chain(table.name, chain) for chain in table.chains))
        for table in rule_set.tables
    )
    return replace(rule_set, tables=tuple(tables))


class _PathExploration(Exploration):
    """Explores all packets for a single rule set, instead of comparing two."""

    def __init__(self, side: Side, direction: Direction, egress_interface: str) -> None:
        super().__init__(side, side, direction, egress_interface)

    def simplify(self, rules: RuleSet) -> RuleSet:
        """Return the rules unchanged, because the caller has already merged them."""
        return rules

    def states(self, matched_states: set[str]) -> list[tuple[str, bool, str]]:
        """Return the usual (state, is reply, NAT type) tuples, plus a mid-stream NEW segment and a RELATED reply.

        "mid-stream" is not a NAT type. It only sets the tuple apart from that of a SYN, so that an ACK is sent.
        """
        return [*super().states(matched_states), ("NEW", False, "mid-stream"), ("RELATED", True, "")]

    def paths(self) -> Iterator[Hops]:
        """Yield the path of one packet of every kind."""
        for sample in self.samples():
            yield self.walk(sample).packet.hops


def _simulation_limit(rule: Rule) -> str:
    """Return why the simulator can never generate a packet that matches the rule, or "" if it can."""
    for match in rule.matches:
        if feature := match.unsimulated_feature():
            return f"meshnet doesn't simulate {feature}"
        if isinstance(match, TcpFlags) and not any(
            (flags & match.mask == match.expected) != match.negated for flags in (SYN, ACK)
        ):
            return "meshnet only simulates the TCP flags SYN and ACK"
    return ""
