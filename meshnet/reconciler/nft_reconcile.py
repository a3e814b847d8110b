"""Compute the steps that bring nftables tables in line with a plan. Each table is replaced in one transaction."""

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
    """Compare the planned tables with the observed ones, and return (steps, final steps, diff lines).

    The final steps delete tables that a rollback could not recreate, so they must run after everything else has
    succeeded. With ``rewrite``, unchanged tables are written too. Raises ToolError if a foreign table has the name of a
    planned one.
    """
    for table in plan:
        if table.name in observed.foreign_nft_tables:
            raise ToolError(
                f"table inet {table.name} already exists and was not created by meshnet (it has no meshnet comment)",
                hint=f"set nftables.table in the spec to another name, or run `nft delete table inet {table.name}`",
            )
    current = {table.name: table for table in observed.managed.nft}
    differences = {table.name: _diff_table(table.name, table, current.get(table.name)) for table in plan}
    stale = [table for name, table in current.items() if name not in differences]
    differences |= {table.name: _diff_table(table.name, None, table) for table in stale}
    changed = [table for table in plan if differences[table.name] or rewrite]
    transitional = [merged for table in changed if (merged := _transitional_table(table, current.get(table.name)))]
    texts: list[str] = []
    for tables in filter(None, (transitional, changed)):
        texts += [render_missing_sets(tables, current.values()), render_transaction(tables, current.values())]
        current |= {table.name: table for table in tables}
    steps = [Step("nft", "inet", text, "nftables") for text in texts if text]
    steps += _delete_steps(table.name for table in stale if not table.has_foreign_content)
    final_steps = _delete_steps(table.name for table in stale if table.has_foreign_content)
    return steps, final_steps, [line for lines in differences.values() for line in lines]


def _delete_steps(names: Iterable[str]) -> list[Step]:
    """Return a list with one step that deletes the named tables, or [] if there are no names."""
    step = Step("drop", "inet", backend="nftables", names=tuple(names))
    return [step] if step.names else []


def _transitional_table(new: NftTable, old: NftTable | None) -> NftTable | None:
    """Return the new table with the old nat chains, or None if no such intermediate table is needed.

    It is needed when inbound interception moves from nat (REDIRECT) to mangle (TPROXY). Packets traverse mangle before
    nat. If the table were replaced in one step, a packet between the two hooks would miss both the new mangle rule and
    the old nat rule. The opposite move is safe, because a packet always hits one of the two rules.
    """
    if old is None or old.has_foreign_content:
        return None
    old_chains = {chain.name: chain for chain in old.chains}
    chains = {chain.name: chain for chain in new.chains if not chain.name.startswith("nat_")}
    nat_prerouting = old_chains.get("nat_prerouting")
    if nat_prerouting is None or not nat_prerouting.base_declaration or "mangle_prerouting" not in chains:
        return None
    renamed_sets = {f"@{nft_set.name}": f"@{nft_set.name}_before" for nft_set in old.sets}
    pending = [name for name in old_chains if name.startswith("nat_")]
    while pending:  # follow jumps, to include foreign chains that the nat chains refer to
        name = pending.pop()
        if name not in chains:
            rules = [rule.split(" ") for rule in old_chains[name].rules]
            texts = tuple(" ".join(renamed_sets.get(token, token) for token in tokens) for tokens in rules)
            chains[name] = replace(old_chains[name], rules=texts)
            pending += [token for tokens in rules for token in tokens if token in old_chains]
    old_sets = (replace(nft_set, name=f"{nft_set.name}_before") for nft_set in old.sets)
    return replace(new, chains=tuple(chains[name] for name in sorted(chains)), sets=(*new.sets, *old_sets))


def _diff_table(name: str, new: NftTable | None, old: NftTable | None) -> list[str]:
    """Return the diff lines between two versions of a table. None means that the table doesn't exist."""
    if new == old:
        return []
    lines = ["+ table"] if old is None else ["- table"] if new is None else []
    empty = NftTable(name, (), ())
    new, old = new or empty, old or empty
    lines += [f"- {part}" for part in old.extras]
    sets, old_sets = ({nft_set.name: nft_set for nft_set in table.sets} for table in (new, old))
    for key in dict.fromkeys((*sets, *old_sets)):
        lines += set_differences(sets.get(key), old_sets.get(key))
    chains, old_chains = ({chain.name: chain for chain in table.chains} for table in (new, old))
    for key in sorted({*chains, *old_chains}):
        chain, old_chain = chains.get(key), old_chains.get(key)
        if chain is None or old_chain is None or chain.base_declaration != old_chain.base_declaration:
            pair = (("-", old_chain), ("+", chain))
            lines += [f"{sign} chain {key} {version.base_declaration}".rstrip() for sign, version in pair if version]
        rules, old_rules = (version.rules if version else () for version in (chain, old_chain))
        rule_lines = chain_differences(key, rules, old_rules)
        lines += [line.replace("-A ", "rule ", 1) for line in rule_lines]
    return [printable(f"{line[0]} nft inet {name} {line[2:]}", MAX_DISPLAY_LENGTH) for line in lines]
