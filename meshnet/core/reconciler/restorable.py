"""Reduce rules read from a namespace to those that are safe to write back.

Text from a pod is untrusted, so meshnet only restores rules that it could have generated itself.
"""

from __future__ import annotations

import re
from itertools import pairwise

from meshnet.core.kernel import cgroups
from meshnet.core.kernel.netfilter.nft import is_safe_table_name
from meshnet.core.model.names import is_safe_cgroup
from meshnet.core.model.nft import ADOPTED_MARKER, UNRECOGNISED_MARKER, NftTable, is_safe_name
from meshnet.core.model.plan import ChainText, Plan, TableText
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.render.rewrite import normalise_iptables_rule

IPTABLES_CGROUP = r'-m cgroup ! --path "?([^" ]+)"? '
IN_IPTABLES_CGROUP = IPTABLES_CGROUP.replace("! ", "")
NFT_CGROUP = r'socket cgroupv2 level \d+ (?:"([^"]+)"|\d+) '


def rollback_plan(previous: Plan, current: Plan) -> tuple[Plan, list[str]]:
    """Return a plan that restores the ``previous`` state, and a list describing any rules that cannot be restored.

    Other programs may have added rules to meshnet's tables. Those rules are lost if the table was already overwritten.
    """
    previous = without_missing_cgroups(previous, unchanged=current)
    losses = []
    nft_tables = []
    for nft_table in previous.nft:
        if not nft_table.has_foreign_content or nft_table in current.nft:
            nft_tables.append(nft_table)
            continue
        losses.append(f"other programs' rules in table inet {printable(nft_table.name)}")
        if own_part := restorable_nft(nft_table):
            nft_tables.append(own_part)
    iptables_tables = []
    for table in previous.tables:
        restored = table if table in current.tables else restorable_iptables(table)
        if _rule_count(restored) < _rule_count(table):
            losses.append(f"other programs' rules in meshnet's IPv{table.family} {table.table} chains")
        iptables_tables.append(restored)
    return replace(previous, tables=tuple(iptables_tables), nft=tuple(nft_tables)), losses


def _rule_count(table: TableText) -> int:
    return sum(len(chain.rules) for chain in table.chains)


def without_missing_cgroups(plan: Plan, unchanged: Plan) -> Plan:
    """Return a plan that selects the same processes, but names no deleted cgroup, which the kernel would refuse.

    Tables that are also in ``unchanged`` need no loading. A rule for a deleted cgroup goes, and nftables lists that
    by its number. The iptables rule of 0.2.0 skips processes outside all of the cgroups, so there only the match goes.
    """
    if not any("cgroup" in rule for rule in plan.rules()):
        return plan
    tables = tuple(table if table in unchanged.tables else _prune_iptables(table) for table in plan.tables)
    nft_tables = tuple(table if table in unchanged.nft else _prune_nft(table) for table in plan.nft)
    return replace(plan, tables=tables, nft=nft_tables)


def _prune_iptables(table: TableText) -> TableText:
    def keep_if_present(match: re.Match[str]) -> str:
        path = match[1].replace("\\\\", "\\")
        return match[0] if _exists(path) else ""

    chains = []
    for chain in table.chains:
        rules = [rule for rule in chain.rules if not _selects_missing_cgroup(rule, IN_IPTABLES_CGROUP)]
        rules = [re.sub(IPTABLES_CGROUP, keep_if_present, rule) for rule in rules]
        chains.append(replace(chain, rules=tuple(rules)))
    return replace(table, chains=tuple(chains))


def _prune_nft(table: NftTable) -> NftTable:
    chains = []
    for chain in table.chains:
        rules = tuple(rule for rule in chain.rules if not _selects_missing_cgroup(rule, NFT_CGROUP))
        chains.append(replace(chain, rules=rules))
    return replace(table, chains=tuple(chains))


def _selects_missing_cgroup(rule: str, pattern: str) -> bool:
    match = re.search(pattern, rule)
    return match is not None and not _exists(match[1] or "")


def _exists(cgroup: str) -> bool:
    if not is_safe_cgroup(cgroup):
        return False
    # Under `ip netns exec` the hierarchy is hidden. Unknown is not missing.
    return cgroups.mount_point() is None or cgroups.cgroup_id(cgroup) is not None


def restorable_iptables(table: TableText) -> TableText:
    """Return an iptables table whose chains keep only the rules that meshnet could have generated."""
    chains = []
    for chain in table.chains:
        rules = (normalise_iptables_rule(rule, table.family) for rule in chain.rules)
        chains.append(ChainText(chain.name, tuple(filter(None, rules))))
    return replace(table, chains=tuple(chains))


def restorable_nft(table: NftTable) -> NftTable | None:
    """Return an nftables table with only the rules, chains and sets that meshnet could have generated.

    Returns None if Istio created the table, or if its name can't be written in a script.
    """
    if ADOPTED_MARKER in table.extras or not is_safe_table_name(table.name):
        return None
    safe_chains = {chain.name for chain in table.chains if is_safe_name(chain.name)}
    safe_sets = {f"@{nft_set.name}" for nft_set in table.sets if is_safe_name(nft_set.name)}

    def is_restorable(rule: str) -> bool:
        """Return whether a rule was fully parsed and refers only to meshnet's chains and sets."""
        tokens = rule.partition(' comment "')[0].split(" ")
        targets = {chain for verdict, chain in pairwise(tokens) if verdict in ("jump", "goto")}
        referenced_sets = {token for token in tokens if token.startswith("@")}
        return UNRECOGNISED_MARKER not in rule and targets <= safe_chains and referenced_sets <= safe_sets

    return replace(
        table,
        sets=tuple(nft_set for nft_set in table.sets if f"@{nft_set.name}" in safe_sets),
        chains=tuple(
            replace(chain, rules=tuple(filter(is_restorable, chain.rules)))
            for chain in table.chains
            if chain.name in safe_chains
        ),
        extras=(),  # drop table flags and any other objects
    )
