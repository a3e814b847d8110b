"""Keep a table's old and new rules side by side while the other iptables tables that they depend on change."""

import re

from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.model.plan import ChainText, EntryText, Plan, TableText
from meshnet.core.model.value import replace
from meshnet.core.render.rewrite import normalise_iptables_rule

MAX_CHAIN_LENGTH = 28


def merge_iptables(new: TableText, old: TableText, plan: Plan) -> TableText | None:
    """Return a table with the new rules followed by the old ones, or None if those can't be written again."""
    names = {chain.name: f"{chain.name}_0" for chain in old.chains}
    if not all(name.startswith(CHAIN_PREFIX) and len(name) <= MAX_CHAIN_LENGTH for name in names.values()):
        return None
    if not _cgroups(Plan((old,))) <= _cgroups(plan):  # only those of the plan are known to exist
        return None

    def rename(rule: str) -> str:
        return re.sub(r"(?<=-[jg] )\S+$", lambda match: names.get(match[0], match[0]), rule)

    def copy(chain: ChainText) -> ChainText:
        rules = (normalise_iptables_rule(rule, old.family) for rule in chain.rules)
        return ChainText(names[chain.name], tuple(map(rename, filter(None, rules))))

    entries = []
    for entry in old.entries:
        new_entry_count = sum(other.hook == entry.hook for other in new.entries)
        entries.append(EntryText(entry.hook, rename(entry.rule), position=new_entry_count + 1))
    return replace(new, chains=(*new.chains, *map(copy, old.chains)), entries=(*new.entries, *entries))


def _cgroups(plan: Plan) -> set[str]:
    return {path for rule in plan.rules() for path in re.findall(r' --path "?([^" ]+)', rule)}
