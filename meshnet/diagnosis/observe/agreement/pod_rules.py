"""Read the parts of the current namespace that decide what is intercepted, whoever wrote them.

Everything here raises UnknownStateError rather than return an incomplete picture.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from meshnet.core.kernel.netfilter import detect, ipsets, nft, nft_table
from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import Family
from meshnet.core.model.hooks import BUILT_IN_CHAINS, PREROUTING_TABLES
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX, ISTIO_TABLES, NFT_RECORD_CHAIN, RECORD_CHAIN
from meshnet.core.model.observed.network import NetworkConfig, to_simulated_ipset
from meshnet.core.model.plan import Plan
from meshnet.core.model.routing import (
    LOCAL_TABLE,
    PolicyRule,
)
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace
from meshnet.core.reconciler.nft_observe import describe_unlisted, list_tables
from meshnet.core.reconciler.unreadable import UnknownStateError, iptables_problems, require_readable
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.nftables.nft_ruleset import to_rule_sets
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table, merge_by_family
from meshnet.simulate.chains import validate_rules

LABEL = "the pod's rules"
INTERCEPTING_STATEMENT = re.compile(r"\b(redirect|tproxy|dnat)\b", re.IGNORECASE)


def read_rules() -> dict[Family, RuleSet]:
    """Return the rules of both iptables variants, and of meshnet's and Istio's nftables tables."""
    states = detect.inspect_iptables()
    require_readable(list(iptables_problems(states, Plan(), any_backend=True)))
    rule_sets = _read_mesh_tables()
    rule_sets += map(_parse_iptables_variants, states)
    merged = [_without_record(rule_set) for rule_set in merge_by_family(rule_sets)]
    for rule_set in merged:
        validate_rules(rule_set, LABEL)
    return {rule_set.family: rule_set for rule_set in merged}


def _without_record(rule_set: RuleSet) -> RuleSet:
    """Empty the chain of the record, unless one of its rules has an effect."""

    def strip(chain: Chain) -> Chain:
        is_record = chain.name in (RECORD_CHAIN, NFT_RECORD_CHAIN)
        if is_record and all(isinstance(rule.target, Return) for rule in chain.rules):
            return replace(chain, rules=())
        return chain

    tables = (replace(table, chains=tuple(map(strip, table.chains))) for table in rule_set.tables)
    return replace(rule_set, tables=tuple(tables))


def _read_mesh_tables() -> list[RuleSet]:
    """Return the rules in meshnet's and Istio's nftables tables."""
    names = [name for name, comment in nft_table.inet_tables() if _is_mesh_table(name, comment)]
    listings = tuple(list_tables(names))
    require_readable(describe_unlisted(listings))
    rule_sets = []
    for rule_set in to_rule_sets(listings, LABEL):
        tables = tuple(_with_iptables_tproxy(table) for table in rule_set.tables)
        rule_sets.append(replace(rule_set, tables=tables))
    return rule_sets


def _parse_iptables_variants(state: detect.FamilyState) -> RuleSet:
    """Return one family's rules from iptables-nft and iptables-legacy together."""
    tables: list[Table] = []
    for dump in state.variants:
        tables += _intercepting_tables(parse_iptables(dump.text, state.family, LABEL))
    table_names = {table.name for table in tables}
    if len(table_names) < len(tables):
        raise UnknownStateError("iptables-nft and iptables-legacy both have rules, and either could run first")
    return RuleSet(state.family, tuple(tables))


def require_no_other_interception() -> None:
    """Raise UnknownStateError if a table that ``read_rules`` leaves out could be doing the interception."""
    tables = [("inet", name) for name, comment in nft_table.inet_tables() if not _is_mesh_table(name, comment)]
    tables += [("ip", name) for name in nft_table.tables(4) if name not in BUILT_IN_CHAINS]
    tables += [("ip6", name) for name in nft_table.tables(6) if name not in BUILT_IN_CHAINS]
    for family, name in tables:
        text = nft.begin_list(name, family).finish()
        is_complete = text.endswith("\n}\n")
        if not is_complete or INTERCEPTING_STATEMENT.search(text):
            raise UnknownStateError(f"table {family} {printable(name)} of another program may intercept traffic")


def with_pod_routing(network: NetworkConfig, routing: RoutingState) -> NetworkConfig:
    """Return a simulated network with the pod's ipsets, and its policy routing for local delivery."""
    routes = [route for route in routing.routes if route.kind == "local" and route.table != LOCAL_TABLE]
    tables = {route.table for route in routes}
    rules = [rule for rule in routing.rules if rule.table in tables]
    for rule in rules:
        mark_only = PolicyRule(rule.family, rule.mark, rule.table, rule.priority, rule.protocol, inverted=rule.inverted)
        if replace(rule, message=b"") != mark_only:
            raise UnknownStateError(f"cannot simulate the policy rule {rule}")
    return replace(
        network,
        routes=(*(route for route in network.routes if route.kind != "local"), *routes),
        policy_rules=tuple(rules),
        sets=tuple(map(to_simulated_ipset, ipsets.read_sets(CHAIN_PREFIX))),
    )


def _is_mesh_table(name: str, comment: str) -> bool:
    return comment.startswith(COMMENT_PREFIX) or name in ISTIO_TABLES


def _with_iptables_tproxy(table: Table) -> Table:
    """Hide a difference between Istio's backends: without a proxy socket, only iptables drops the packet."""

    def convert(rule: Rule) -> Rule:
        if isinstance(rule.target, Tproxy):
            return replace(rule, target=replace(rule.target, continue_if_no_socket=False))
        return rule

    if table.name.removeprefix("inet ") not in ISTIO_TABLES:
        return table
    return replace(
        table, chains=tuple(replace(chain, rules=tuple(map(convert, chain.rules))) for chain in table.chains)
    )


def _intercepting_tables(rule_set: RuleSet) -> Iterator[Table]:
    """Yield the iptables tables without the pod's own firewall and source NAT, which repair can't judge."""
    for table in rule_set.tables:
        chains = tuple(_intercepting_part(table, chain) for chain in table.chains)
        built_in_chains = [chain for chain in chains if chain.policy]
        if any(chain.rules or chain.policy == "DROP" for chain in built_in_chains):
            yield replace(table, chains=chains)


def _intercepting_part(table: Table, chain: Chain) -> Chain:
    """Return the chain. A built-in chain that can't intercept traffic is cut off after meshnet's last rule."""
    can_intercept = table.name in PREROUTING_TABLES and chain.name in ("PREROUTING", "OUTPUT")
    if can_intercept or not chain.policy:
        return chain
    rules = list(chain.rules)
    while rules and not rules[-1].comment.startswith(COMMENT_PREFIX):
        rules.pop()
    return replace(chain, policy="ACCEPT", rules=tuple(rules))
