"""Line up a predicted path with the real one where they can differ without the prediction being wrong."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.core.rules.ruleset import Chain, RuleSet, Table
from meshnet.probe.trace import MatchedRule, find_target

Path = tuple[MatchedRule, ...]
Position = tuple[str, str, int]
"""A rule's table, chain and number."""

NAT_VERDICTS = ("DNAT", "SNAT", "REDIRECT", "MASQUERADE")
MAX_KERNEL_PRIORITY = 1 << 31


class _Slot(NamedTuple):
    """The type, hook and priority of a base chain."""

    kind: str = ""
    hook: str = ""
    priority: int = 0


def align(
    predicted: Path, real: Path, rules: RuleSet, *, has_two_sources: bool, is_refused: bool = False
) -> tuple[Path, Path]:
    """Return (predicted, real). With ``has_two_sources``, nftables and iptables-legacy reported separately."""
    tied = _tied_tables(rules)
    optional: set[Position] = set()
    for table in rules.tables:
        optional.update(_optional_positions(table))
    optional.update(_preempted_by_drop(predicted, real, rules, tied))
    optional.update(_preempted_by_nat(predicted, real, rules))
    if is_refused and real and isinstance(find_target(rules, real[-1]), Tproxy):
        # Without a listener, the packet ends there. The prediction assumes one, and says separately that it is missing.
        optional.update(rule.position for rule in predicted[len(real) :])
    predicted = _mark_optional(predicted, optional)
    real = _mark_optional(real, optional)

    if has_two_sources:
        return predicted, _in_chain_order(real, predicted)
    has_same_rules = Counter(_required(predicted)) == Counter(_required(real))
    if tied and has_same_rules:
        return _in_chain_order(predicted, real), real
    return predicted, real


def _mark_optional(path: Path, optional: set[Position]) -> Path:
    return tuple(replace(rule, optional=rule.position in optional) for rule in path)


def _preempted_by_drop(predicted: Path, real: Path, rules: RuleSet, tied: set[str]) -> Iterator[Position]:
    """Yield the rules of tied tables that run only if they come before the one that stops the packet."""
    if not predicted:
        return
    last_rule = predicted[-1]
    if last_rule.table not in tied or not isinstance(find_target(rules, last_rule), Drop | Reject):
        return
    for rule in (*predicted, *real):
        if rule.table in tied and rule.table != last_rule.table:
            yield rule.position


def _preempted_by_nat(predicted: Path, real: Path, rules: RuleSet) -> Iterator[Position]:
    """Yield the rules of nat chains that run only if they come before the tied chain that translates."""
    translating_tables = {}
    for slot, rule in _with_slots(predicted, rules):
        if slot.kind == "nat" and rule.verdict.startswith(NAT_VERDICTS):
            translating_tables[slot] = rule.table
    for path in (predicted, real):
        for slot, rule in _with_slots(path, rules):
            if slot in translating_tables and translating_tables[slot] != rule.table:
                yield rule.position


def _with_slots(path: Path, rules: RuleSet) -> Iterator[tuple[_Slot, MatchedRule]]:
    """Yield each rule with the slot of the base chain that led to it."""
    slots = {}
    for rule in path:
        if slot := _find_slot(rule, rules):
            slots[rule.table] = slot
        yield slots.get(rule.table, _Slot()), rule


def _find_slot(rule: MatchedRule, rules: RuleSet) -> _Slot | None:
    """Return the slot of a rule's chain, if that is a base chain."""
    table = rules.table(rule.table)
    if table is None:
        return None
    chain = table.chain(rule.chain)
    if chain is None:
        return None
    base = table.base_chain_info(chain)
    if base is None:
        return None
    return _Slot(base.kind, base.hook, base.priority)


def _required(path: Path) -> Iterator[Position]:
    return (rule.position for rule in path if not rule.optional)


def _tied_tables(rules: RuleSet) -> set[str]:
    """Return the tables with a chain that shares its hook and priority with another chain.

    Their order depends on when they were registered, which no listing shows.
    """
    tables_by_slot = defaultdict(list)
    for table in rules.tables:
        for chain in table.chains:
            base = table.base_chain_info(chain)
            if base and chain.rules:
                tables_by_slot[base.hook, base.priority].append(table.name)
    tied = set()
    for names in tables_by_slot.values():
        if len(names) > 1:
            tied.update(names)
    return tied


def _in_chain_order(path: Path, model: Path) -> Path:
    """Reorder a path so that it visits chains as ``model`` does. The order within each chain stays."""
    queues: dict[tuple[str, str], deque[MatchedRule]] = defaultdict(deque)
    for rule in path:
        queues[rule.table, rule.chain].append(rule)
    ordered = []
    for table, chain, _ in _required(model):
        queue = queues[table, chain]
        while queue:
            ordered.append(queue.popleft())
            if not ordered[-1].optional:
                break
    for unvisited in queues.values():
        ordered += unvisited
    return tuple(ordered)


def _only_logs(chain: Chain) -> bool:
    return all(rule.target.is_passive or isinstance(rule.target, Return) for rule in chain.rules)


def _is_link_layer(chain: Chain) -> bool:
    """Return whether a chain sees frames. The reader gives those priorities beyond the kernel's range."""
    return chain.base is not None and abs(chain.base.priority) > MAX_KERNEL_PRIORITY


def _optional_positions(rule_table: Table) -> Iterator[Position]:
    """Yield the unpredictable rules without an effect, and the rules of the logging chains that they jump to."""
    chains = {chain.name: chain.rules for chain in rule_table.chains}
    logging_chains = {chain.name for chain in rule_table.chains if _only_logs(chain)}
    skippable = {chain.name for chain in rule_table.chains if _is_link_layer(chain)}  # these are not traced
    for name, rules in chains.items():
        for number, rule in enumerate(rules, 1):
            if not any(match.may_be_undecided for match in rule.matches):
                continue
            if isinstance(rule.target, Jump) and not rule.target.goto and rule.target.chain in logging_chains:
                skippable.add(rule.target.chain)
            elif name in logging_chains and isinstance(rule.target, Return):
                skippable.add(name)
            elif not rule.target.is_passive:
                continue
            yield rule_table.name, name, number
    for name in skippable:
        for number, _ in enumerate(chains[name], 1):
            yield rule_table.name, name, number
