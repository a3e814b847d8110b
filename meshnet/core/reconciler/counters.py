"""Read the packet counters of meshnet's rules, on all backends."""

from __future__ import annotations

from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.names import parse_rule_id
from meshnet.core.reconciler.kernel_access import KernelAccess
from meshnet.core.rules.iptables import saved

RuleKey = tuple[Family | str, str, str, str]
Counters = dict[RuleKey, int]


def read_counters(kernel: KernelAccess, *, as_observed: bool = False) -> Counters:
    """Return the packet count of each meshnet rule, keyed by (family, table, chain, rule text).

    ``as_observed`` takes the counts from the last time that the rules were observed, which saves reading them again.
    """
    if as_observed and kernel.last_observed:
        dumps, nft_tables = kernel.last_observed
    else:
        dumps = kernel.dump_iptables()
        nft_tables, _ = kernel.read_nft()
    counts: list[tuple[RuleKey, int]] = [
        ((family, table.name, rule.chain, rule.text), rule.packets)
        for (_, family), text in dumps.items()
        for table in saved.parse(text)
        for rule in table.rules
    ]
    counts += [
        (("inet", observed.table.name, chain, rule_text), packets)
        for observed in nft_tables
        for (chain, rule_text), packets in observed.packets.items()
    ]
    # Only meshnet's rules have a rule id.
    return {(family, table, chain, text): packets for (family, table, chain, text), packets in counts if _rule_id(text)}


def sum_by_rule_id(counts: Counters) -> dict[str, int]:
    """Return the total packet count for each rule ID."""
    sums: dict[str, int] = {}
    for (*_, rule_text), packets in counts.items():
        rule_id = _rule_id(rule_text)
        sums[rule_id] = sums.get(rule_id, 0) + packets
    return sums


def untouched_rules(before: Counters, after: Counters) -> tuple[dict[str, Any], ...]:
    """Return the rules whose packet count is the same in both readings."""
    return tuple(
        {
            "family": family,
            "table": table,
            "id": _rule_id(rule_text),
            "rule": f"{'' if family == 'inet' else '-A '}{chain} {rule_text}",
        }
        for (family, table, chain, rule_text), packets in after.items()
        if packets == before.get((family, table, chain, rule_text), 0)
    )


def _rule_id(rule_text: str) -> str:
    """Return the meshnet rule ID from the comment of an iptables or nftables rule, or "" if there is none."""
    nft_comment = rule_text.rpartition(' comment "')[2].removesuffix('"') if rule_text.endswith('"') else ""
    return parse_rule_id(nft_comment) or parse_rule_id(saved.extract_comment(rule_text))
