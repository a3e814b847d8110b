"""Read the active rules of a namespace, for the simulator.

This covers iptables-nft, iptables-legacy, and the nftables tables of meshnet and Istio. Other nftables tables are
listed by name but not read.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from meshnet.kernel.netfilter import detect, nft_table
from meshnet.kernel.netfilter.detect import FamilyState, VariantState
from meshnet.kernel.netfilter.xtables import is_hidden
from meshnet.kernel.netns import Namespace
from meshnet.model.cidr import Family
from meshnet.model.hooks import BUILT_IN_CHAINS
from meshnet.model.names import COMMENT_PREFIX, ISTIO_TABLES
from meshnet.model.text import printable
from meshnet.reconciler.nft_observe import describe_unlisted, list_tables
from meshnet.rules.iptables.parse import parse_iptables
from meshnet.rules.nftables.nft_ruleset import rule_numbers, to_rule_sets
from meshnet.rules.nftables.parse import ListedTable
from meshnet.rules.ruleset import RuleSet, merge_by_family
from meshnet.simulate.chains import find_priority_ties, validate_rules


@dataclass(frozen=True, slots=True)
class ActiveRules:
    """The active rules of a namespace.

    ``rules``: the rule sets to simulate, one per family.
    ``notes``: messages about rules that could not be read.
    ``order_warnings``: messages about rules left out of ``rules`` because their evaluation order is unknown.
    ``interception_counts``: the number of iptables rules or nftables tables that intercept, by family and backend.
    It is None if some rules of that backend could not be read.
    ``tables``: the nftables tables of meshnet and Istio.
    ``has_legacy_rules``: whether iptables-legacy has any rules.
    ``foreign_tables``: the names of all other nftables tables.
    """

    rules: tuple[RuleSet, ...]
    notes: tuple[str, ...]
    order_warnings: tuple[str, ...]
    interception_counts: Mapping[Family, Mapping[str, int | None]]
    tables: tuple[ListedTable, ...]
    has_legacy_rules: bool
    foreign_tables: tuple[str, ...] = ()

    def rule_numbers(self, family: Family) -> dict[tuple[str, str, int], int]:
        """Map each nftables rule's (table, chain, handle) to its position in the chain."""
        return {key: number for table in self.tables for key, number in rule_numbers(table, family).items()}


def read_active_rules(namespace: Namespace) -> ActiveRules:
    """Read the active rules of a namespace.

    Raises PermissionMissing without CAP_NET_ADMIN, and ToolError if a tool fails.
    """
    with namespace.entered():
        family_states = detect.inspect_iptables()
        table_comments = dict(nft_table.inet_tables())
        supported_tables = [
            name
            for name, comment in table_comments.items()
            if comment.startswith(COMMENT_PREFIX) or name in ISTIO_TABLES
        ]
        tables = tuple(list_tables(supported_tables))
    rules: list[RuleSet] = []
    notes: list[str] = []
    order_warnings: list[str] = []
    for state in family_states:
        iptables_rules, variant_warnings, unreadable_notes = _parse_iptables(state)
        merged, priority_warnings = _merge_with_nftables(iptables_rules, tables)
        rules.append(merged)
        notes += [*unreadable_notes, *_describe_read_errors(state)]
        order_warnings += [*variant_warnings, *priority_warnings]
    unlisted_notes = describe_unlisted(tables)
    notes += unlisted_notes
    foreign_tables = tuple(printable(name) for name in table_comments if name not in supported_tables)
    notes += [f"table inet {name} belongs to another program and was not analysed" for name in foreign_tables]
    interception_counts: dict[Family, dict[str, int | None]] = {
        state.family: {f"iptables-{dump.variant}": _count_interceptions(dump) for dump in state.variants}
        | {"nftables": None if unlisted_notes else len(supported_tables)}
        for state in family_states
    }
    has_legacy_rules = any(
        dump.variant == "legacy" and "-A " in dump.text for state in family_states for dump in state.variants
    )
    return ActiveRules(
        tuple(rules), tuple(notes), tuple(order_warnings), interception_counts, tables, has_legacy_rules, foreign_tables
    )


def _count_interceptions(dump: VariantState) -> int | None:
    """Count meshnet's rules, or else any redirect rules. Return None if some rules could not be read."""
    if dump.has_unreadable_tables or (dump.installed and dump.problem) or _hidden_tables(dump):
        return None
    return dump.managed_rules or sum(dump.text.count(f" -j {target}") for target in ("REDIRECT", "TPROXY"))


def _hidden_tables(dump: VariantState) -> list[str]:
    return [table for table in BUILT_IN_CHAINS if is_hidden(table, dump.text)]


def _merge_with_nftables(iptables: RuleSet, tables: Sequence[ListedTable]) -> tuple[RuleSet, list[str]]:
    """Merge one family's iptables rules with the nftables tables, and return (rule set, warnings).

    If two chains have the same hook and priority, there is no way to tell which runs first. The result then contains
    only the nftables rules and a warning.
    """
    family = iptables.family
    nft_rules = [rule_set for rule_set in to_rule_sets(tables, "active rules") if rule_set.family == family]
    (merged,) = merge_by_family((iptables, *nft_rules))
    conflicts = list(find_priority_ties(merged)) if nft_rules else []
    if not conflicts:
        return merged, []
    (nft_only,) = merge_by_family((RuleSet(family), *nft_rules))
    table_names = " and ".join(printable(table.name) for table in nft_only.tables)
    return nft_only, [f"IPv{family}: {conflicts[0]}; both are active, but only {table_names} was analysed"]


def _parse_iptables(state: FamilyState) -> tuple[RuleSet, list[str], list[str]]:
    """Parse one family's iptables rules, and return (rule set, warnings, notes about unreadable tables).

    If both iptables-nft and iptables-legacy have rules, parse only one of them and return a warning. Prefer the one
    with more meshnet rules, then the one with more rules from other programs.
    """
    dumps = [dump for dump in state.variants if "-A " in dump.text]
    dumps.sort(key=lambda dump: (dump.managed_rules, dump.foreign_rules), reverse=True)
    text = dumps[0].text if dumps else ""
    label = f"IPv{state.family} rules"
    rule_set = parse_iptables(text, state.family, label)
    validate_rules(rule_set, label)
    unreadable_notes = [
        f"{label}: iptables-save cannot list table {table}, so its rules were not analysed"
        for dump in state.variants
        for table in _hidden_tables(dump)
    ]
    if len(dumps) < 2:
        return rule_set, [], unreadable_notes
    warning = (
        f"both iptables-nft and iptables-legacy have active IPv{state.family} rules, "
        f"but only those of iptables-{dumps[0].variant} were analysed"
    )
    return rule_set, [warning], unreadable_notes


def _describe_read_errors(state: FamilyState) -> Iterator[str]:
    """Yield a message for each unreadable iptables variant. Skip variants that are neither installed nor in use."""
    for dump in state.variants:
        if dump.problem and (dump.installed or dump.has_unreadable_tables):
            yield f"cannot read the IPv{state.family} rules of iptables-{dump.variant}: {dump.problem}"
