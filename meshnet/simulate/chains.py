"""Compile a rule set into Python functions and run packets through its chains (like the kernel's ipt_do_table).

Each rule becomes a (test, action) pair. The action receives the packet and the test's result, appends a hop (a trace
entry) to the packet, and returns a verdict, or None to continue with the next rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Any, TypeGuard

from meshnet.model.errors import RulesError
from meshnet.model.hooks import BUILT_IN_CHAINS, BaseChain, Stage
from meshnet.rules import ruleset
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.verdicts import Jump
from meshnet.rules.match import DROPPED, RETURNED, UNDECIDED, Match, PacketTest
from meshnet.rules.packet import Packet
from meshnet.rules.ruleset import Rule, RuleSet, Table
from meshnet.simulate.world import UNSURE, SimulatedKernel, compile_matches

RuleAction = Callable[[Packet, Any], str | None]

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
        self.rules: list[tuple[PacketTest | None, RuleAction]] = []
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
            match = next(filter(_is_single_destination, rule.matches), None)
            if match is None:
                self.unindexed_positions.append(position)
            else:
                address, _ = match.ranges[0]
                by_destination.setdefault(address, []).append(position)
        if len(self.unindexed_positions) < len(rules) / 4:  # the index only pays off if it covers most rules
            self.positions_by_destination = by_destination
            self.can_use_index = can_use_index

    def _candidate_rules(self, packet: Packet) -> list[tuple[PacketTest | None, RuleAction]]:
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
        verdict = self.run(packet)
        if verdict is None and self.policy != "ACCEPT":
            number = 0  # a policy appears in the trace as rule 0
            rule = None
            description = f"policy {self.policy}"
            packet.hops.append((packet.hook, self.table, self.name, number, rule, description, packet.mark))
            return DROPPED if self.policy == "DROP" else UNDECIDED  # other policies are not simulated
        return verdict


class CompiledRules:
    """The compiled base chains of one address family, in priority order. Chains with no effect are omitted."""

    def __init__(self, rule_set: RuleSet, kernel: SimulatedKernel) -> None:
        """Compile every chain, then group the base chains by hook."""
        validate_rules(rule_set)
        base_chains: list[tuple[BaseChain, Chain]] = []
        for table in rule_set.tables:
            chains = {chain.name: Chain(table.name, chain.name, chain.policy) for chain in table.chains}
            for chain in table.chains:
                compiled = chains[chain.name]
                compiled.rules = [
                    _compile_rule(compiled, number, rule, chains, kernel) for number, rule in enumerate(chain.rules, 1)
                ]
                compiled.build_index(chain.rules, kernel.can_use_index)
                base = table.base_chain_info(chain)
                if base is not None and _has_effect(chain):
                    compiled.reroutes = base.kind == "route"
                    base_chains.append((base, compiled))
        self._base_chains: dict[tuple[Stage, str], tuple[Chain, ...]] = {}
        for base, compiled in sorted(base_chains, key=lambda pair: pair[0].priority):
            earlier_chains = self.chains_at(base.stage, base.hook)
            self._base_chains[base.stage, base.hook] = (*earlier_chains, compiled)
        self.has_nat = any(
            table.name == "nat" or (chain.base is not None and chain.base.kind == "nat")
            for table in rule_set.tables
            for chain in table.chains
        )

    def chains_at(self, stage: Stage, hook: str) -> tuple[Chain, ...]:
        """Return a hook's base chains for one stage: before conntrack, before NAT, during NAT or after it."""
        return self._base_chains.get((stage, hook), ())


def _is_single_destination(match: Match) -> TypeGuard[Address]:
    """Return whether the match selects exactly one destination address."""
    if not isinstance(match, Address) or match.side != "destination" or match.negated or len(match.ranges) != 1:
        return False
    first, last = match.ranges[0]
    return first == last


def _has_effect(chain: ruleset.Chain) -> bool:
    return bool(chain.rules) or chain.policy != "ACCEPT"


def _compile_rule(
    chain: Chain, number: int, rule: Rule, chains_by_name: dict[str, Chain], kernel: SimulatedKernel
) -> tuple[PacketTest | None, RuleAction]:
    """Compile a rule into a (test, action) pair.

    ``number`` is the rule's position in ``chain``, for the trace. ``chains_by_name`` is used to resolve jumps.
    """
    location = (chain.table, chain.name, number, rule)
    target = rule.target
    if isinstance(target, Jump):
        action = _jump_action(location, chains_by_name[target.chain], target.goto)
    else:
        apply_target = target.build_action(kernel)

        def action(packet: Packet, _: Any) -> str | None:
            result = apply_target(packet)
            if result is None:
                return None
            verdict, description = result
            packet.hops.append((packet.hook, *location, description, packet.mark))
            return verdict

    if any(match.may_be_undecided for match in rule.matches):
        # The simulator cannot evaluate some matches, such as a rate limit. It then reports "undecided".
        action = _guard_undecided(location, action, target.is_passive)
    return compile_matches(rule.matches, kernel), action


def _jump_action(location: tuple[str, str, int, Rule], chain: Chain, goto: bool) -> RuleAction:
    """Return the action for a jump or goto to ``chain``. After a goto, the rest of the calling chain is skipped.

    ``location`` is the (table, chain, rule number, rule) to record in the trace.
    """
    description = f"{'goto' if goto else 'to'} {chain.name}"
    run = chain.run
    default_verdict = RETURNED if goto else None

    def action(packet: Packet, _: Any) -> str | None:
        packet.hops.append((packet.hook, *location, description, packet.mark))
        return run(packet) or default_verdict

    return action


def _guard_undecided(location: tuple[str, str, int, Rule], action: RuleAction, is_passive: bool) -> RuleAction:
    """Wrap an action so that the verdict is UNDECIDED when the simulator cannot evaluate the rule's matches.

    If the target doesn't affect the packet (``is_passive``), as with LOG, the rule is skipped instead.
    """

    def wrapper(packet: Packet, matched: Any) -> str | None:
        if matched is not UNSURE:
            return action(packet, matched)
        if is_passive:
            return None
        packet.hops.append(
            (packet.hook, *location, "undecided: the rule has a match that meshnet cannot simulate", packet.mark)
        )
        return UNDECIDED

    return wrapper


def validate_rules(rule_set: RuleSet, file: str = "") -> None:
    """Raise RulesError for an invalid jump, a jump loop, or base chains whose order is ambiguous."""
    problems = [problem for table in rule_set.tables for problem in _jump_errors(table, file)]
    if problems:
        raise RulesError(
            problems, hint="check the chain names in these rules; if the input is incomplete, export it again"
        )
    priority_ties = [f"{file}: {problem}" if file else problem for problem in find_priority_ties(rule_set)]
    if priority_ties:
        raise RulesError(
            priority_ties,
            hint="give the chains different priorities, or run 'nft list hooks' in the namespace to see their order",
        )


def find_priority_ties(rule_set: RuleSet) -> Iterator[str]:
    """Yield an error message for each base chain that has the same hook and priority as another.

    The order of such chains depends on when they were created, which saved rules don't record.
    """
    chain_by_slot: dict[tuple[bool, str, int], str] = {}
    for table in rule_set.tables:
        for chain in table.chains:
            base = table.base_chain_info(chain)
            if base is None or not _has_effect(chain):
                continue
            name = f"{chain.name} of {table.name}"
            # The kernel orders nat chains separately, so they can only tie with other nat chains.
            slot = (base.kind == "nat", base.hook, base.priority)
            tied_kernel_step = base.tied_with  # "NAT" or "conntrack", if the chain has the same priority as that step
            tied_with = tied_kernel_step or chain_by_slot.get(slot, "")
            if tied_with:
                yield (
                    f"ambiguous chain order: {name} and {tied_with} "
                    f"have the same hook and priority ({base.hook}, priority {base.priority})"
                )
            chain_by_slot[slot] = name


def _jump_errors(table: Table, file: str) -> Iterator[str]:
    """Yield an error message for each invalid jump target, and for jump loops or excessive nesting."""
    file_prefix = f"{file}: " if file else ""
    line_prefix = f"{file}:" if file else "line "
    names = {chain.name for chain in table.chains}
    jump_targets: dict[str, list[str]] = {}
    for chain in table.chains:
        for rule in chain.rules:
            if not isinstance(rule.target, Jump):
                continue
            target = rule.target.chain
            location = f"{line_prefix}{rule.line}: " if rule.line else file_prefix
            if target not in names:
                yield f"{location}table {table.name}: {chain.name} jumps to unknown chain {target}"
            elif target in BUILT_IN_CHAINS.get(table.name, ()):
                yield f"{location}table {table.name}: {chain.name} cannot jump to built-in chain {target}"
            else:
                jump_targets.setdefault(chain.name, []).append(target)
    depth: dict[str, int] = {}
    try:
        for name in TopologicalSorter(jump_targets).static_order():
            depth[name] = 1 + max((depth[target] for target in jump_targets.get(name, ())), default=0)
    except CycleError as error:
        _, cycle = error.args
        yield f"{file_prefix}table {table.name}: jump loop between chains: {' -> '.join(reversed(cycle))}"
    if max(depth.values(), default=0) > MAX_JUMP_DEPTH:
        yield f"{file_prefix}table {table.name}: jumps are nested more than {MAX_JUMP_DEPTH} deep"
