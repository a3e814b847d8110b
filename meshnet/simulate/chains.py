"""Compile a rule set into Python functions and run packets through its chains (like the kernel's ipt_do_table).

Each rule becomes a (test, action) pair. The action receives the packet and the test's result, appends a hop (a trace
entry) to the packet, and returns a verdict, or None to continue with the next rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from graphlib import CycleError, TopologicalSorter
from typing import Any, TypeGuard
from weakref import WeakValueDictionary

from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BUILT_IN_CHAINS, BaseChain, Stage
from meshnet.core.model.value import replace
from meshnet.core.rules import ruleset
from meshnet.core.rules.compound import Lookup, Steps
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.owner import Owner, SocketExists
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import ACCEPTED, DROPPED, RETURNED, UNDECIDED, Match, PacketTest, Unsure
from meshnet.core.rules.packet import Packet
from meshnet.core.rules.ruleset import Rule, RuleSet, Table
from meshnet.core.rules.walk import jump_targets as jump_targets
from meshnet.simulate.effects import Effect, PassiveRules, compile_effect
from meshnet.simulate.stack import nat
from meshnet.simulate.ties import Contender, order_matters
from meshnet.simulate.world import SimulatedKernel

RuleAction = Callable[[Packet, Any], str | None]
CompiledRule = tuple["PacketTest | None", RuleAction]

MIN_RULES_TO_INDEX = 16
"""Chain length at which a lookup by destination becomes faster than testing every rule."""

MAX_JUMP_DEPTH = 200
"""Limit on nested jumps. nftables allows only 16 (NFT_JUMP_STACK_SIZE), and real rule sets use far fewer."""


class Chain:
    """A compiled chain.

    ``policy`` is the default verdict of a base chain, and "" for other chains. If ``reroutes`` is set, an outgoing
    packet is routed again when this chain changes its mark.
    """

    __slots__ = (
        "applies_to",
        "can_use_index",
        "name",
        "policy",
        "positions_by_destination",
        "reroutes",
        "rules",
        "table",
        "unindexed_positions",
    )

    def __init__(self, table: str, name: str, policy: str) -> None:
        self.table = table
        self.name = name
        self.policy = policy
        self.reroutes = False
        self.applies_to: PacketTest | None = None  # selects the interfaces of an ingress or egress chain
        self.rules: Sequence[CompiledRule] = ()
        # An optional index that speeds up long chains. See build_index.
        self.positions_by_destination: dict[int, list[int]] = {}  # destination address -> positions in self.rules
        self.unindexed_positions: list[int] = []  # positions of all other rules
        self.can_use_index: Callable[[Packet], bool] = lambda _: True

    def build_index(self, rules: Sequence[Rule], can_use_index: Callable[[Packet], bool]) -> None:
        """Index the rules by destination address, so that a packet can skip rules for other destinations.

        On a Kubernetes node, one chain can have thousands of rules, each for a different service address.
        ``can_use_index`` returns False for packets that must still be tested against every rule.
        """
        if len(rules) < MIN_RULES_TO_INDEX:
            return
        by_destination: dict[int, list[int]] = {}
        for position, rule in enumerate(rules):
            match = next(filter(is_single_destination, rule.matches), None)
            if match is None:
                self.unindexed_positions.append(position)
            else:
                address, _ = match.ranges[0]
                by_destination.setdefault(address, []).append(position)
        if len(self.unindexed_positions) < len(rules) / 4:  # the index only pays off if it covers most rules
            self.positions_by_destination = by_destination
            self.can_use_index = can_use_index

    def _candidate_rules(self, packet: Packet) -> Sequence[CompiledRule]:
        """Return the rules that could match the packet's destination, in chain order."""
        if not self.can_use_index(packet):
            return self.rules
        positions = [*self.unindexed_positions, *self.positions_by_destination.get(packet.destination, ())]
        return [self.rules[position] for position in sorted(positions)]

    def run(self, packet: Packet) -> str | None:
        """Run the packet through the rules. Return the verdict, or None on RETURN or at the end of the chain."""
        rules = self._candidate_rules(packet) if self.positions_by_destination else self.rules
        for test, action in rules:
            matched = True if test is None else test(packet)
            if not matched:
                continue
            verdict = action(packet, matched)
            if verdict is not None:
                return None if verdict == RETURNED else verdict
        return None

    def run_with_policy(self, packet: Packet) -> str | None:
        """Run a base chain and return the verdict.

        If no rule gives a verdict, the chain's policy applies. An ACCEPT policy is returned as None.
        """
        if self.applies_to is not None and not self.applies_to(packet):
            return None
        verdict = self.run(packet)
        if verdict is None and self.policy != "ACCEPT":
            number = 0  # a policy appears in the trace as rule 0
            rule = None
            description = f"policy {self.policy}"
            packet.hops.append((packet.hook, self.table, self.name, number, rule, description, packet.mark))
            return DROPPED if self.policy == "DROP" else UNDECIDED  # other policies are not simulated
        return verdict


class _OrderCheck(Chain):
    """Runs before chains of equal priority, and stops a packet as undecided if their order matters for it."""

    def __init__(self, first: Chain, contenders: list[Contender]) -> None:
        super().__init__(first.table, first.name, "ACCEPT")
        self._contenders = contenders

    def run(self, packet: Packet) -> str | None:
        if not order_matters(packet, self._contenders):
            return None
        description = (
            f"undecided: ambiguous chain order: {' and '.join(contender.name for contender in self._contenders)} "
            "have the same hook and priority, and their order changes the result; run 'nft list hooks' to see it"
        )
        packet.hops.append((packet.hook, self.table, self.name, 0, None, description, packet.mark))
        return UNDECIDED


class _LazyRules(Sequence[CompiledRule]):
    """Compiles each rule on first use, because an index skips most of them."""

    def __init__(self, count: int, compile_rule: Callable[[int], CompiledRule]) -> None:
        self._positions = range(count)
        self._compile_rule = cache(compile_rule)

    def __len__(self) -> int:
        return len(self._positions)

    def __getitem__(self, position: Any) -> Any:
        return self._compile_rule(self._positions[position])


class _CompiledTable(dict[str, Chain]):
    """Compiles each chain on first use. A packet visits few of the chains on a node with thousands of Services."""

    def __init__(self, table: Table, kernel: SimulatedKernel) -> None:
        self._name = table.name
        self._kernel = kernel
        self._sources = {chain.name: chain for chain in table.chains}
        self.passive_rules = PassiveRules(table, counts_edits=kernel.is_exhaustive)
        if kernel.is_exhaustive:  # compare numbers rate limits and random choices in the order of the input
            for name in self._sources:
                self.__missing__(name)

    def __missing__(self, name: str) -> Chain:
        source = self._sources[name]
        kernel = self._kernel
        chain = self[name] = Chain(self._name, name, source.policy)
        chain.build_index(source.rules, kernel.can_use_index)

        def compile_at(position: int) -> CompiledRule:
            return _compile_rule(chain, position + 1, source.rules[position], self, kernel)

        if chain.positions_by_destination and not kernel.is_exhaustive:
            chain.rules = _LazyRules(len(source.rules), compile_at)
        else:
            chain.rules = list(map(compile_at, range(len(source.rules))))
        return chain


class CompiledRules:
    """The compiled base chains of one address family, in priority order. Chains with no effect are omitted."""

    def __init__(self, rule_set: RuleSet, kernel: SimulatedKernel) -> None:
        validate_rules(rule_set)
        self._kernel = kernel
        slots: dict[tuple[int, Stage, str], list[tuple[BaseChain, Chain]]] = {}
        for table in rule_set.tables:
            chains = _CompiledTable(table, kernel)
            for chain in table.chains:
                base = table.base_chain_info(chain)
                if base is None or not _has_effect(chain):
                    continue
                compiled = chains[chain.name]
                compiled.reroutes = base.kind == "route"
                if chain.device_match is not None:
                    compiled.applies_to = chain.device_match.build_test(kernel)
                slots.setdefault((base.priority, base.stage, base.hook), []).append((base, compiled))
        self._base_chains: dict[tuple[Stage, str], tuple[Chain, ...]] = {}
        for slot in sorted(slots):
            self._attach(sorted(slots[slot], key=lambda pair: pair[0].rank or 0))
        self.has_nat = any(
            table.name == "nat" or (chain.base is not None and chain.base.kind == "nat")
            for table in rule_set.tables
            for chain in table.chains
        )

    def _attach(self, tied: list[tuple[BaseChain, Chain]]) -> None:
        """Append chains of equal priority to their hook, after a check of their order if that is unknown."""
        base, first = tied[0]
        run = _run_nat_chain if base.kind == "nat" else Chain.run_with_policy
        contenders = [
            Contender(f"{chain.name} of {chain.table}", partial(run, chain), chain.reroutes) for _, chain in tied
        ]
        stage = base.stage
        if base.tied_with == "conntrack":
            contenders.append(Contender("conntrack", self._track))
            stage = "before_conntrack"
        elif base.tied_with == "NAT":
            contenders.append(Contender("NAT", self._translate))
            stage = "before_nat"
        ranks = {other.rank for other, _ in tied} - {None}
        if len(contenders) > max(1, len(ranks)):
            self._base_chains[stage, base.hook] = (*self.chains_at(stage, base.hook), _OrderCheck(first, contenders))
        chains = (chain for _, chain in tied)
        self._base_chains[base.stage, base.hook] = (*self.chains_at(base.stage, base.hook), *chains)

    def _track(self, packet: Packet) -> None:
        self._kernel.connections.track(packet)

    def _translate(self, packet: Packet) -> str | None:
        for chain in self.chains_at("nat", packet.hook):
            if (verdict := _run_nat_chain(chain, packet)) not in (None, ACCEPTED):
                return verdict
        nat.rewrite_packet(packet, self._kernel.connections)
        return None

    def chains_at(self, stage: Stage, hook: str) -> tuple[Chain, ...]:
        """Return a hook's base chains for one stage: before conntrack, before NAT, during NAT or after it."""
        return self._base_chains.get((stage, hook), ())


def _run_nat_chain(chain: Chain, packet: Packet) -> str | None:
    return chain.run_with_policy(packet) if nat.needs_rule_lookup(packet) else None


def is_single_destination(match: Match) -> TypeGuard[Address]:
    """Return whether the match selects exactly one destination address."""
    if not isinstance(match, Address) or match.side != "destination" or match.negated or len(match.ranges) != 1:
        return False
    first, last = match.ranges[0]
    return first == last


def _has_effect(chain: ruleset.Chain) -> bool:
    return bool(chain.rules) or chain.policy != "ACCEPT"


def _compile_rule(
    chain: Chain, number: int, rule: Rule, chains_by_name: _CompiledTable, kernel: SimulatedKernel
) -> CompiledRule:
    """Compile a rule into a (test, action) pair.

    ``number`` is the rule's position in ``chain``, for the trace. ``chains_by_name`` is used to resolve jumps.
    """
    location = (chain.table, chain.name, number, rule)
    target = rule.target
    may_be_undecided = any(match.may_be_undecided or isinstance(match, (Owner, SocketExists)) for match in rule.matches)
    is_passive = may_be_undecided and chains_by_name.passive_rules.includes(chain.name, number)
    if is_passive and not kernel.follows_logging and any(match.is_unpredictable for match in rule.matches):
        return None, lambda *_: None
    if isinstance(target, (Jump, Lookup, Steps)):
        action = _branching_action(location, compile_effect(target, kernel), chains_by_name)
    else:
        apply_target = target.build_action(kernel)

        def action(packet: Packet, _: Any) -> str | None:
            result = apply_target(packet)
            if result is None:
                return None
            verdict, description = result
            packet.hops.append((packet.hook, *location, description, packet.mark))
            return verdict

    if may_be_undecided:
        # The simulator cannot evaluate some matches, such as a rate limit. It then reports "undecided".
        action = _guard_undecided(location, action, is_passive)
    return kernel.rule_test(rule), action


def _branching_action(location: tuple[str, str, int, Rule], effect: Effect, chains: _CompiledTable) -> RuleAction:
    """Return the action for a rule that may jump. After a goto, the rest of the calling chain is skipped.

    ``location`` is the (table, chain, rule number, rule) to record in the trace, with the target that took effect.
    """
    table, chain, number, rule = location

    def action(packet: Packet, _: Any) -> str | None:
        applied = effect(packet)
        if applied is None:
            return None
        verdict, description, target = applied
        resolved = rule if target is None or target is rule.target else replace(rule, target=target)
        packet.hops.append((packet.hook, table, chain, number, resolved, description, packet.mark))
        if isinstance(target, Jump):
            return chains[target.chain].run(packet) or (RETURNED if target.goto else None)
        return verdict

    return action


def _guard_undecided(location: tuple[str, str, int, Rule], action: RuleAction, is_passive: bool) -> RuleAction:
    """Wrap an action so that the verdict is UNDECIDED when the simulator cannot evaluate the rule's matches.

    If the target doesn't affect the packet (``is_passive``), as with LOG, the rule is skipped instead.
    """

    def wrapper(packet: Packet, matched: Any) -> str | None:
        if not isinstance(matched, Unsure):
            return action(packet, matched)
        if is_passive:
            return None
        packet.hops.append((packet.hook, *location, f"undecided: {matched.reason}", packet.mark))
        return UNDECIDED

    return wrapper


_VALID_TABLES: WeakValueDictionary[int, Table] = WeakValueDictionary()
"""A reader validates rules, and each simulator again. They are found by identity, because hashing takes as long."""


def validate_rules(rule_set: RuleSet, file: str = "") -> None:
    """Raise RulesError for an invalid jump or a jump loop."""
    tables = [table for table in rule_set.tables if id(table) not in _VALID_TABLES]
    problems = [problem for table in tables for problem in _jump_errors(table, file)]
    if problems:
        raise RulesError(
            problems, hint="check the chain names in these rules; if the input is incomplete, export it again"
        )
    _VALID_TABLES.update({id(table): table for table in tables})


def _jump_errors(table: Table, file: str) -> Iterator[str]:
    """Yield an error message for each invalid jump target, and for jump loops or excessive nesting."""
    file_prefix = f"{file}: " if file else ""
    line_prefix = f"{file}:" if file else "line "
    names = {chain.name for chain in table.chains}
    built_in = BUILT_IN_CHAINS.get(table.name, ())
    callees: dict[str, list[str]] = {}
    for chain in table.chains:
        for rule in chain.rules:
            for target in jump_targets(rule):
                if target in names and target not in built_in:
                    callees.setdefault(chain.name, []).append(target)
                    continue
                location = f"{line_prefix}{rule.line}: " if rule.line else file_prefix
                problem = "cannot jump to built-in" if target in names else "jumps to unknown"
                yield f"{location}table {table.name}: {chain.name} {problem} chain {target}"
    level = set(callees)
    for _ in range(MAX_JUMP_DEPTH):
        level = set().union(*map(callees.__getitem__, callees.keys() & level))
        if not level:
            return
    try:
        TopologicalSorter(callees).prepare()
    except CycleError as error:
        yield f"{file_prefix}table {table.name}: jump loop between chains: {' -> '.join(reversed(error.args[1]))}"
    else:
        yield f"{file_prefix}table {table.name}: jumps are nested more than {MAX_JUMP_DEPTH} deep"
