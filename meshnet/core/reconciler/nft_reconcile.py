"""Compute the steps that bring nftables tables in line with a plan. Each table is replaced in one transaction.

A packet can miss both the old and the new rules of one transaction. Recreated base chains briefly coexist with the old
ones, and a packet can find both empty (``nft_do_chain``), so meshnet keeps them. Rules take effect just before their
set is filled, so it creates sets earlier. A packet can pass mangle before a change and nat after it, so it switches
from REDIRECT to TPROXY in two transactions.
"""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.errors import ToolError
from meshnet.core.model.nft import NftChain, NftTable
from meshnet.core.model.plan import Observed, Step, chain_differences, label_diff_line
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.render.nft_text import render_missing_sets, render_transaction, set_differences


def reconcile_tables(
    planned_tables: tuple[NftTable, ...], observed: Observed, rewrite: bool
) -> tuple[list[Step], list[Step], list[str]]:
    """Compare the planned tables with the observed ones, and return (steps, final steps, diff lines).

    The final steps delete tables that a rollback could not recreate, so they must run last. With ``rewrite``, unchanged
    tables are written too. Raises ToolError if another program already uses a planned table name.
    """
    for table in planned_tables:
        if table.name in observed.foreign_nft_tables:
            raise ToolError(
                f"table inet {table.name} already exists and was not created by meshnet",
                hint=f"set `nftables.table` in the spec to another name, or run `nft delete table inet {table.name}`",
            )
    current = {table.name: table for table in observed.managed.nft}
    differences = {table.name: _diff_table(table.name, table, current.get(table.name)) for table in planned_tables}
    stale = [table for name, table in current.items() if name not in differences]
    differences |= {table.name: _diff_table(table.name, new=None, old=table) for table in stale}
    changed = [table for table in planned_tables if differences[table.name] or rewrite]
    steps = _write_steps(changed, current)
    steps += _delete_steps(table.name for table in stale if not table.has_foreign_content)
    final_steps = _delete_steps(table.name for table in stale if table.has_foreign_content)
    return steps, final_steps, [line for lines in differences.values() for line in lines]


def _write_steps(tables: list[NftTable], current: dict[str, NftTable]) -> list[Step]:
    """Return the steps that write tables, by way of a transitional table where one is needed."""
    transitional = []
    for table in tables:
        if merged := _transitional_table(table, current.get(table.name)):
            transitional.append(merged)
    scripts: list[str] = []
    for batch in (transitional, tables):
        if not batch:
            continue
        scripts.append(render_missing_sets(batch, current.values()))
        with_sets = [_with_missing_sets(old, batch) for old in current.values()]
        scripts.append(render_transaction(batch, with_sets))
        current = current | {table.name: table for table in batch}
    return [Step("nft", "inet", text, "nftables") for text in scripts if text]


def _with_missing_sets(old: NftTable, planned: Iterable[NftTable]) -> NftTable:
    """Return a table as it is once the script of ``render_missing_sets`` has run."""
    old_names = {nft_set.name for nft_set in old.sets}
    sets = list(old.sets)
    for table in planned:
        if table.name == old.name:
            sets += [nft_set for nft_set in table.sets if nft_set.name not in old_names]
    return replace(old, sets=tuple(sets))


def _delete_steps(names: Iterable[str]) -> list[Step]:
    """Return a list with one step that deletes the named tables, or [] if there are no names."""
    step = Step("drop", "inet", backend="nftables", names=tuple(names))
    return [step] if step.names else []


def _transitional_table(new: NftTable, old: NftTable | None) -> NftTable | None:
    """Return an intermediate table for switching from REDIRECT to TPROXY, or None if none is needed.

    With a direct switch, a packet could pass mangle before TPROXY is added, then reach nat after REDIRECT is removed,
    and so escape interception. The intermediate table prevents this by combining the new rules with the old nat chains.
    """
    if old is None or old.has_foreign_content or old.names_deleted_cgroup:
        return None
    old_nat = _nat_chains(old)
    may_use_tproxy = any(chain.name == "mangle_prerouting" for chain in new.chains)
    if may_use_tproxy and old_nat != _nat_chains(new) and _redirects(old, old_nat):
        return _merge(new, old)
    return None


def _nat_chains(table: NftTable) -> list[NftChain]:
    return [chain for chain in table.chains if chain.name.startswith("nat_")]


def _redirects(table: NftTable, chains: list[NftChain]) -> bool:
    """Return whether one of these chains of a table has a REDIRECT rule."""
    from meshnet.core.rules.extensions.nat import Translate
    from meshnet.core.rules.nftables import nft_rule

    sets = {nft_set.name: nft_set for nft_set in table.sets}
    targets = (nft_rule.parse_rule(text, sets)[1].target for chain in chains for text in chain.rules)
    return any(isinstance(target, Translate) and target.kind == "REDIRECT" for target in targets)


def _merge(new: NftTable, old: NftTable) -> NftTable:
    """Return the new table plus the old one's nat rules and sets. Base chains keep their names, and so their hooks."""
    nat_chains = _nat_chains(old)
    renamed = {chain.name for chain in nat_chains if not chain.base_declaration}
    tokens = {token for chain in nat_chains for rule in chain.rules for token in rule.split(" ")}
    old_sets = [nft_set for nft_set in old.sets if f"@{nft_set.name}" in tokens and nft_set not in new.sets]
    # A long set is named after its content, and too slow to copy.
    copied = [nft_set for nft_set in old_sets if any(nft_set.name == other.name for other in new.sets)]
    renamed |= {f"@{nft_set.name}" for nft_set in copied}

    def rename(rule: str) -> str:
        return " ".join(f"{token}_before" if token in renamed else token for token in rule.split(" "))

    chains = {chain.name: chain for chain in new.chains}
    for chain in nat_chains:
        name = rename(chain.name)
        target = chains.get(name, replace(chain, name=name, rules=()))
        chains[name] = replace(target, rules=(*target.rules, *map(rename, chain.rules)))
    sets = list(new.sets)
    for nft_set in old_sets:
        reference = rename(f"@{nft_set.name}")
        sets.append(replace(nft_set, name=reference.removeprefix("@")))
    return replace(new, chains=tuple(chains[name] for name in sorted(chains)), sets=tuple(sets))


def _diff_table(name: str, new: NftTable | None, old: NftTable | None) -> list[str]:
    """Return the diff lines between two versions of a table. None means that the table doesn't exist."""
    if new == old:
        return []
    lines = []
    if old is None:
        lines.append("+ table")
    elif new is None:
        lines.append("- table")
    empty = NftTable(name, sets=(), chains=())
    new = new or empty
    old = old or empty
    lines += [f"- {unexpected_object}" for unexpected_object in old.extras]
    new_sets = {nft_set.name: nft_set for nft_set in new.sets}
    old_sets = {nft_set.name: nft_set for nft_set in old.sets}
    for set_name in new_sets | old_sets:
        lines += set_differences(new_sets.get(set_name), old_sets.get(set_name))
    new_chains = {chain.name: chain for chain in new.chains}
    old_chains = {chain.name: chain for chain in old.chains}
    for chain_name in sorted(new_chains | old_chains):
        lines += _diff_chain(chain_name, new_chains.get(chain_name), old_chains.get(chain_name))
    return [printable(label_diff_line(line, f"nft inet {name}"), MAX_DISPLAY_LENGTH) for line in lines]


def _diff_chain(name: str, new: NftChain | None, old: NftChain | None) -> list[str]:
    """Return the diff lines between two versions of a chain. None means that the chain doesn't exist."""
    lines = []
    if new is None or old is None or new.base_declaration != old.base_declaration:
        if old:
            lines.append(f"- chain {name} {old.base_declaration}".rstrip())
        if new:
            lines.append(f"+ chain {name} {new.base_declaration}".rstrip())
    # Reuse the iptables diff, then reword each "-A CHAIN ..." as "rule CHAIN ...".
    iptables_style_lines = chain_differences(name, new.rules if new else (), old.rules if old else ())
    return lines + [line.replace("-A ", "rule ", 1) for line in iptables_style_lines]
