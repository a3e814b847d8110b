"""Change a pod's rules without changing its record."""

from meshnet.core.model.value import replace


def with_rules_of(installed, other):
    """Return the other plan with the record of the installed one."""

    def mix(mine, theirs):
        record = [chain for chain in mine.chains if "record" in chain.name.lower()]
        rules = [chain for chain in theirs.chains if "record" not in chain.name.lower()]
        return replace(theirs, chains=(*rules, *record))

    by_table = {(table.family, table.table): table for table in installed.tables}
    tables = tuple(mix(by_table.get((table.family, table.table), table), table) for table in other.tables)
    return replace(other, tables=tables, nft=tuple(map(mix, installed.nft, other.nft)))
