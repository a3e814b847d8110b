"""Recognise meshnet's rules in an iptables-nft table that only nft can list whole.

nft leaves out their comments, which hold their ids, and some of their options. iptables can still list these rules.
"""

from __future__ import annotations

from meshnet.core.kernel import debug
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import RulesError
from meshnet.core.model.hooks import BUILT_IN_CHAINS
from meshnet.core.model.names import COMMENT_PREFIX
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.verdicts import Jump, Return
from meshnet.core.rules.iptables.parse import parse_iptables
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet
from meshnet.simulate.chains import validate_rules


def with_own_rules(listed: RuleSet, saved_text: str, family: Family) -> RuleSet:
    """Return one table of nft's listing, with meshnet's rules as they are in a family's iptables-save output."""
    (table,) = listed.tables
    name = table.name.removeprefix("ip " if family == 4 else "ip6 ")
    if name not in BUILT_IN_CHAINS or COMMENT_PREFIX not in saved_text:
        return listed
    with debug.suppress(RulesError):
        if saved := parse_iptables(saved_text, family, f"IPv{family} rules", is_live=True).table(name):
            saved_chains = {chain.name: chain for chain in saved.chains}
            chains = tuple(_merge_chain(chain, saved_chains.get(chain.name)) for chain in table.chains)
            merged = RuleSet(family, (replace(table, chains=chains),))
            validate_rules(merged)
            return merged
    return listed


def _merge_chain(listed: Chain, saved: Chain | None) -> Chain:
    if saved is None or len(saved.rules) != len(listed.rules):
        return listed
    return replace(listed, rules=tuple(map(_merge_rule, listed.rules, saved.rules)))


def _merge_rule(listed: Rule, saved: Rule) -> Rule:
    if not saved.id:
        return listed
    # In a chain with a native rule, ``mixed_tables`` can tell only each rule's comment and jump.
    if not saved.matches and isinstance(saved.target, Jump | Return):
        return replace(listed, comment=saved.comment)
    return replace(listed, comment=saved.comment, matches=saved.matches, target=saved.target)
