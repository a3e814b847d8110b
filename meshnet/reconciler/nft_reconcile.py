"""The steps and differences for tables of nftables. Each table is replaced as a whole, in one transaction."""

from __future__ import annotations

from meshnet.model.errors import ToolError
from meshnet.model.nft import NftTable
from meshnet.model.plan import Step
from meshnet.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.model.value import replace
from meshnet.reconciler.reconcile import chain_differences
from meshnet.render.nft_text import render_missing_sets, render_transaction, set_differences

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.plan import Observed


def reconcile_tables(
    plan: tuple[NftTable, ...], observed: Observed, rewrite: bool
) -> tuple[list[Step], list[Step], list[str]]:
    """Return the steps, those that come after all others, and the differences. ToolError if a name is taken.

    A table that a roll-back couldn't write again is deleted last, when nothing else can fail.
    """
    for table in plan:
        if table.name in observed.foreign_nft_tables:
            field = "nftables.table"
            raise ToolError(
                f"there is a table inet {table.name} that isn't meshnet's: it lacks our comment",
                hint=f"another name under {field} in the spec, or take it away: nft delete table inet {table.name}",
            )
    current = {table.name: table for table in observed.own.nft}
    differences = {table.name: _differences(table.name, table, current.get(table.name)) for table in plan}
    stale = [table for name, table in current.items() if name not in differences]
    differences |= {table.name: _differences(table.name, None, table) for table in stale}
    changed = [table for table in plan if differences[table.name] or rewrite]
    both = [merged for table in changed if (merged := _with_old_nat(table, current.get(table.name)))]
    texts: list[str] = []
    for tables in filter(None, (both, changed)):
        texts += [render_missing_sets(tables, current.values()), render_transaction(tables, current.values())]
        current |= {table.name: table for table in tables}
    steps = [Step("nft", "inet", text, "nftables") for text in texts if text]
    steps += _drop(table.name for table in stale if not table.has_foreign_content)
    last = _drop(table.name for table in stale if table.has_foreign_content)
    return steps, last, [line for lines in differences.values() for line in lines]


def _drop(names: Iterable[str]) -> list[Step]:
    step = Step("drop", "inet", backend="nftables", names=tuple(names))
    return [step] if step.names else []


def _with_old_nat(new: NftTable, old: NftTable | None) -> NftTable | None:
    """Return the new table with nat's old rules, if mangle takes over from nat what enters; None otherwise.

    Both have to be in force for a moment. A packet between mangle's hook and nat's while one transaction replaces the
    table would meet neither: mangle had no rule for it yet, and nat has none any more. If nat takes over from mangle,
    it meets the old rule or the new one.
    """
    if old is None or old.has_foreign_content:
        return None
    old_chains = {chain.name: chain for chain in old.chains}
    chains = {chain.name: chain for chain in new.chains if not chain.name.startswith("nat_")}
    entry = old_chains.get("nat_prerouting")
    if entry is None or not entry.head or "mangle_prerouting" not in chains:
        return None
    sets = {f"@{item.name}": f"@{item.name}_before" for item in old.sets}
    waiting = [name for name in old_chains if name.startswith("nat_")]
    while waiting:  # also chains that somebody has added and that nat's rules lead to
        name = waiting.pop()
        if name not in chains:
            rules = [rule.split(" ") for rule in old_chains[name].rules]
            texts = tuple(" ".join(sets.get(word, word) for word in words) for words in rules)
            chains[name] = replace(old_chains[name], rules=texts)
            waiting += [word for words in rules for word in words if word in old_chains]
    old_sets = (replace(item, name=f"{item.name}_before") for item in old.sets)
    return replace(new, chains=tuple(chains[name] for name in sorted(chains)), sets=(*new.sets, *old_sets))


def _differences(name: str, new: NftTable | None, old: NftTable | None) -> list[str]:
    """Return how two tables of one name differ, a line each; None stands for no table."""
    if new == old:
        return []
    lines = ["+ table"] if old is None else ["- table"] if new is None else []
    empty = NftTable(name, (), ())
    new, old = new or empty, old or empty
    lines += [f"- {part}" for part in old.extras]
    sets, old_sets = ({item.name: item for item in table.sets} for table in (new, old))
    for key in dict.fromkeys((*sets, *old_sets)):
        lines += set_differences(sets.get(key), old_sets.get(key))
    chains, old_chains = ({chain.name: chain for chain in table.chains} for table in (new, old))
    for key in sorted({*chains, *old_chains}):
        chain, old_chain = chains.get(key), old_chains.get(key)
        if chain is None or old_chain is None or chain.head != old_chain.head:
            pair = (("-", old_chain), ("+", chain))
            lines += [f"{sign} chain {key} {one.head}".rstrip() for sign, one in pair if one]
        rules, old_rules = (one.rules if one else () for one in (chain, old_chain))
        rule_lines = chain_differences(key, rules, old_rules)
        lines += [line.replace("-A ", "rule ", 1) for line in rule_lines]
    return [printable(f"{line[0]} nft inet {name} {line[2:]}", MAX_DISPLAY_LENGTH) for line in lines]
