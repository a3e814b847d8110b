"""The part of a plan that may be written again: only what meshnet could have written itself."""

from __future__ import annotations

from meshnet.model.nft import ADOPTED, UNKNOWN, is_own_name
from meshnet.model.plan import ChainText
from meshnet.model.text import printable
from meshnet.model.value import replace
from meshnet.render.rewrite import normalise_iptables_rule

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.nft import NftTable
    from meshnet.model.plan import Plan, TableText


def restorable(before: Plan, now: Plan) -> tuple[Plan, list[str]]:
    """Return the plan of a roll-back to ``before``, and what is lost.

    What somebody else put into our tables stays if it is still there.
    """
    changed = [table for table in before.nft if table.has_foreign_content and table not in now.nft]
    nft = (own_part(table) if table in changed else table for table in before.nft)
    lost = [f"what others had in table inet {printable(table.name)}" for table in changed]
    tables = []
    for table in before.tables:
        part = table if table in now.tables else own_rules(table)
        if sum(len(chain.rules) for chain in part.chains) < sum(len(chain.rules) for chain in table.chains):
            lost.append(f"what others had in meshnet's chains of IPv{table.family} {table.table}")
        tables.append(part)
    return replace(before, tables=tuple(tables), nft=tuple(table for table in nft if table is not None)), lost


def own_rules(table: TableText) -> TableText:
    """Return a table of iptables without rules in its chains that meshnet doesn't write."""
    chains = []
    for chain in table.chains:
        rules = (normalise_iptables_rule(rule, table.family) for rule in chain.rules)
        chains.append(ChainText(chain.name, tuple(filter(None, rules))))
    return replace(table, chains=tuple(chains))


def own_part(table: NftTable) -> NftTable | None:
    """Return a table without rules, chains and sets that meshnet doesn't write; None for one that was never ours."""
    if ADOPTED in table.extras:
        return None
    chains = {chain.name for chain in table.chains if is_own_name(chain.name)}
    sets = {f"@{item.name}" for item in table.sets if is_own_name(item.name)}

    def is_own(rule: str) -> bool:
        words = rule.partition(' comment "')[0].split(" ")
        targets = {words[index + 1] for index, word in enumerate(words[:-1]) if word in ("jump", "goto")}
        return UNKNOWN not in rule and targets <= chains and {word for word in words if word[:1] == "@"} <= sets

    return replace(
        table,
        sets=tuple(item for item in table.sets if f"@{item.name}" in sets),
        chains=tuple(
            replace(chain, rules=tuple(filter(is_own, chain.rules))) for chain in table.chains if chain.name in chains
        ),
        extras=(),
    )
