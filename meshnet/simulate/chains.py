"""A rule set made ready to be walked: chains of functions, entered by table and hook (ip_tables.c, ipt_do_table)."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

from meshnet.model.errors import RulesError
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.verdicts import Jump
from meshnet.rules.match import RETURNED, UNDECIDED
from meshnet.simulate.world import UNSURE, test_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from typing import Any, TypeGuard

    from meshnet.model.hooks import BaseChain, Stage
    from meshnet.rules import ruleset
    from meshnet.rules.match import Match, PacketTest
    from meshnet.rules.packet import Packet
    from meshnet.rules.ruleset import Rule, RuleSet, Table
    from meshnet.simulate.world import World

    Act = Callable[[Packet, Any], str | None]

MIN_RULES_TO_INDEX = 16
"""Rules of a chain from which looking a destination up is faster than asking each rule."""

MAX_JUMP_DEPTH = 200
"""Of chains that call each other. nft allows 16 (NFT_JUMP_STACK_SIZE), and no rule set in use comes near that."""


class Chain:
    """``policy`` is the verdict at the end of a base chain, empty for any other. ``reroutes``: behind it a packet that
    is sent has a new route if it has a new mark."""

    __slots__ = ("by_destination", "may_skip", "name", "others", "policy", "reroutes", "rules", "table")

    def __init__(self, table: str, name: str, policy: str) -> None:
        self.table = table
        self.name = name
        self.policy = policy
        self.reroutes = False
        self.rules: list[tuple[PacketTest | None, Act]] = []
        self.by_destination: dict[int, list[int]] = {}
        self.others: list[int] = []
        self.may_skip: Callable[[Packet], bool] = bool

    def index(self, rules: Sequence[Rule], may_skip: Callable[[Packet], bool]) -> None:
        """Prepare to skip rules for other destinations than a packet's. A node has thousands, one for each service."""
        if len(rules) < MIN_RULES_TO_INDEX:
            return
        found: dict[int, list[int]] = {}
        for place, rule in enumerate(rules):
            addresses = [item.spans[0][0] for item in rule.matches if _is_one_destination(item)]
            (found.setdefault(addresses[0], []) if addresses else self.others).append(place)
        if 4 * len(self.others) < len(rules):
            self.by_destination, self.may_skip = found, may_skip

    def _rules_for(self, p: Packet) -> list[tuple[PacketTest | None, Act]]:
        if not self.may_skip(p):
            return self.rules
        return [self.rules[place] for place in sorted([*self.others, *self.by_destination.get(p.destination, ())])]

    def run(self, p: Packet) -> str | None:
        """A verdict, or None when the chain is through or has returned."""
        for test, act in self._rules_for(p) if self.by_destination else self.rules:
            fits = True if test is None else test(p)
            if not fits:
                continue
            verdict = act(p, fits)
            if verdict is not None:
                return None if verdict == RETURNED else verdict
        return None

    def enter(self, p: Packet) -> str | None:
        """Of a built-in chain: its verdict, or its policy's. None is ACCEPT by policy."""
        verdict = self.run(p)
        if verdict is None and self.policy != "ACCEPT":
            p.hops.append((p.hook, self.table, self.name, 0, None, f"policy {self.policy}", p.mark))
            return "drop" if self.policy == "DROP" else "undecided"
        return verdict


class CompiledRules:
    """One family's rules: the base chains that can do anything, in the order in which the kernel enters them."""

    def __init__(self, held: RuleSet, world: World) -> None:
        validate_rules(held)
        entered: list[tuple[BaseChain, Chain]] = []
        for table in held.tables:
            chains = {chain.name: Chain(table.name, chain.name, chain.policy) for chain in table.chains}
            for chain in table.chains:
                made = chains[chain.name]
                made.rules = [_rule(made, number, rule, chains, world) for number, rule in enumerate(chain.rules, 1)]
                made.index(chain.rules, world.may_skip)
                base = table.base(chain)
                if base is not None and _does_anything(chain):
                    made.reroutes = base.kind == "route"
                    entered.append((base, made))
        self._at: dict[tuple[Stage, str], tuple[Chain, ...]] = {}
        for base, made in sorted(entered, key=lambda item: item[0].priority):
            self._at[base.stage, base.hook] = (*self._at.get((base.stage, base.hook), ()), made)
        self.translates = any(
            table.name == "nat" or (chain.base is not None and chain.base.kind == "nat")
            for table in held.tables
            for chain in table.chains
        )

    def at(self, stage: Stage, hook: str) -> tuple[Chain, ...]:
        return self._at.get((stage, hook), ())


def _is_one_destination(match: Match) -> TypeGuard[Address]:
    if not isinstance(match, Address) or match.side != "destination" or match.negated or len(match.spans) != 1:
        return False
    return match.spans[0][0] == match.spans[0][1]


def _does_anything(chain: ruleset.Chain) -> bool:
    return bool(chain.rules) or chain.policy != "ACCEPT"


def _rule(
    made: Chain, number: int, rule: Rule, chains: dict[str, Chain], world: World
) -> tuple[PacketTest | None, Act]:
    """The rule's test, and a function that does what it does, notes it as a hop and returns a verdict."""
    where = (made.table, made.name, number, rule)
    target = rule.target
    if isinstance(target, Jump):
        act = _jump(where, chains[target.chain], target.goto)
    else:
        change = target.build_action(world)

        def act(p: Packet, _: Any) -> str | None:
            done = change(p)
            if done is None:
                return None
            verdict, word = done
            p.hops.append((p.hook, *where, word, p.mark))
            return verdict

    if any(match.may_be_undecided for match in rule.matches):
        act = _doubted(where, act, target.is_passive)
    return test_of(rule.matches, world), act


def _jump(where: tuple[str, str, int, Rule], chain: Chain, goto: bool) -> Act:
    """A packet that was sent by ``goto`` doesn't come back: the chain before goes on."""
    word = f"{'goto' if goto else 'to'} {chain.name}"
    run, ended = chain.run, RETURNED if goto else None

    def act(p: Packet, _: Any) -> str | None:
        p.hops.append((p.hook, *where, word, p.mark))
        return run(p) or ended

    return act


def _doubted(where: tuple[str, str, int, Rule], act: Act, harmless: bool) -> Act:
    """The action of a rule with a doubtful match: if the packet goes on either way, it goes on."""

    def acted(p: Packet, fits: Any) -> str | None:
        if fits is not UNSURE:
            return act(p, fits)
        if harmless:
            return None
        p.hops.append((p.hook, *where, "undecided: a match that nobody can answer here", p.mark))
        return UNDECIDED

    return acted


def validate_rules(held: RuleSet, file: str = "") -> None:
    """RulesError for what the kernel wouldn't have taken: a jump to a chain that isn't there, or in a circle; and for
    base chains of which no text tells which one comes first."""
    problems = [problem for table in held.tables for problem in _problems(table, file)]
    if problems:
        raise RulesError(problems, hint="the kernel refuses such rules, so this text is not what a namespace holds")
    tied = [f"{file}: {problem}" if file else problem for problem in find_priority_ties(held)]
    if tied:
        raise RulesError(tied, hint="look at one of the tables alone; nft list hooks shows the order in a namespace")


def find_priority_ties(held: RuleSet) -> Iterator[str]:
    """At one hook and priority, the chain that was registered last is entered first."""
    taken: dict[tuple[str, str, int], str] = {}
    for table in held.tables:
        for chain in table.chains:
            base = table.base(chain)
            if base is None or not _does_anything(chain):
                continue
            name = f"{chain.name} of {table.name}"
            place = ("nat" if base.kind == "nat" else "", base.hook, base.priority)
            other = base.tied_with or taken.get(place, "")
            if other:
                where = f"{base.hook}, priority {base.priority}"
                yield f"chain {name} and {other} are both entered at {where}: no text tells which comes first"
            taken[place] = name


def _problems(table: Table, file: str) -> Iterator[str]:
    start = f"{file}: " if file else ""
    names = {chain.name for chain in table.chains}
    calls: dict[str, list[str]] = {}
    for chain in table.chains:
        for rule in chain.rules:
            if not isinstance(rule.target, Jump):
                continue
            to = rule.target.chain
            where = f"{f'{file}:' if file else 'line '}{rule.line}: " if rule.line else start
            if to not in names:
                yield f"{where}table {table.name}: a rule of {chain.name} leads to {to}, and there is no such chain"
            elif to in BUILT_IN_CHAINS.get(table.name, ()):
                yield f"{where}table {table.name}: a rule of {chain.name} leads to the built-in chain {to}"
            else:
                calls.setdefault(chain.name, []).append(to)
    depth: dict[str, int] = {}
    try:
        for name in TopologicalSorter(calls).static_order():
            depth[name] = 1 + max((depth[to] for to in calls.get(name, ())), default=0)
    except CycleError as error:
        yield f"{start}table {table.name}: its chains lead in a circle: {' -> '.join(reversed(error.args[1]))}"
    if max(depth.values(), default=0) > MAX_JUMP_DEPTH:
        yield f"{start}table {table.name}: its chains call each other more than {MAX_JUMP_DEPTH} deep"
