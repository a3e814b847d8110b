"""Compare a namespace with a Plan (the desired rules and routes), and compute the steps that make them match.

The steps are ordered so that no packet escapes interception in between:

1. Add routes, addresses, policy rules and sets, so that they exist before any rule depends on them.
2. Write the plan's rules, one transaction per table. If inbound.mode changes between redirect (nat table) and tproxy
   (mangle table), write the new mode's table first, so that there is no gap in interception.
3. Remove meshnet's rules from other backends.
4. Delete the routes, sets and tables that are no longer needed.

route_localnet exposes localhost to the network, so it is only on while the rule that blocks such access is in place.
If the process is killed between two steps, the old rules, the new rules or both are active. The next ``apply``
then completes the change.

A routing entry is a route, address or policy rule. A table's ``entries`` are its entry points: meshnet's rules in the
built-in iptables chains. "Foreign" means created by another program.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from functools import partial
from typing import Literal

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.hooks import Hook, TableName
from meshnet.core.model.names import EARLY_DEMUX, ROUTE_LOCALNET
from meshnet.core.model.plan import (
    APPENDED,
    ChangeSet,
    EarlierRule,
    EntryText,
    Observed,
    Plan,
    RoutingEntry,
    Step,
    TableText,
    chain_differences,
    label_diff_line,
)
from meshnet.core.model.routing import (
    LocalAddress,
    PolicyRule,
    Route,
    RoutingChange,
    is_early_demux_marker,
    is_localnet_marker,
    is_table_marker,
)

FAMILIES: tuple[Family, ...] = (4, 6)
IPTABLES_BY_FAMILY: dict[Family, str] = {4: "iptables", 6: "ip6tables"}
INBOUND_CHAINS = ("MESHNET_INBOUND", "MESHNET_UDP", "ISTIO_INBOUND")
TPROXY_CHAINS = ("MESHNET_DELIVER", "MESHNET_CAPTURE", "MESHNET_GUEST")
"""In the mangle table, these chains exist only for outbound TPROXY. 0.2.0 wrote the last two."""

SEAL_CHAINS = ("MESHNET_SEAL",)

TPROXY_FIRST: tuple[TableName, ...] = ("mangle", "raw", "nat")
REDIRECT_FIRST: tuple[TableName, ...] = ("nat", "mangle", "raw")
"""In both orders, mangle comes before raw, because its rules protect open connections while their zones change."""

ZONES_FIRST: tuple[TableName, ...] = ("raw", "mangle", "nat")
"""Without earlier rules, a running proxy's connections need their zone and return path before it gets any client."""
UPSTREAM_CHAIN = "MESHNET_UPSTREAM"

Tables = dict[TableName, TableText]
"""The tables of one backend and family."""


def reconcile(plan: Plan, observed: Observed, *, rewrite: bool = False) -> ChangeSet:
    """Return the changes that make a namespace match a plan.

    With ``rewrite``, write the plan's tables even if they are already up to date. Raises ToolError if another program
    already uses a planned nftables table name.
    """
    add_routing, delete_routing, routing_differences = _reconcile_routing(plan, observed)
    demux_steps, demux_differences = _reconcile_early_demux(plan, observed)
    fill_sets, destroy_sets, set_differences = _reconcile_sets(plan, observed.managed)
    disable_localnet, enable_localnet, localnet_differences = _reconcile_localnet(plan, observed)
    rule_steps, irreversible_steps, rule_differences = _reconcile_rules(plan, observed, rewrite)
    steps = (
        *add_routing,
        *demux_steps,
        *fill_sets,
        *disable_localnet,
        *rule_steps,
        *enable_localnet,
        *delete_routing,
        *destroy_sets,
        *_table_cleanup_steps(plan, observed),
        *irreversible_steps,
    )
    differences = (*set_differences, *rule_differences, *localnet_differences, *demux_differences, *routing_differences)
    return ChangeSet(steps, differences, observed.notices)


def _reconcile_rules(plan: Plan, observed: Observed, rewrite: bool) -> tuple[list[Step], list[Step], list[str]]:
    """Compare the rules of all backends, and return (steps, steps that a rollback can't undo, diff lines)."""
    steps: list[Step] = []
    irreversible_steps: list[Step] = []
    differences: list[str] = []
    backends = dict.fromkeys((*plan.backends, *observed.managed.backends))  # write new rules before removing old ones
    is_switch = len(backends) > 1
    for backend in backends:
        if backend == "nftables":
            from meshnet.core.reconciler.nft_reconcile import reconcile_tables

            backend_steps, irreversible_steps, lines = reconcile_tables(plan.nft, observed, rewrite)
        else:
            backend_steps, lines = _reconcile_iptables(backend, plan, observed, rewrite, show_variant=is_switch)
        steps += backend_steps
        differences += lines
    return steps, irreversible_steps, differences


def _reconcile_localnet(plan: Plan, observed: Observed) -> tuple[list[Step], list[Step], list[str]]:
    """Compare route_localnet, and return (steps that disable it, steps that enable it, diff lines)."""
    if plan.route_localnet and not observed.route_localnet:
        return [], [_sysctl_step(ROUTE_LOCALNET, enable=True)], [f"+ sysctl {ROUTE_LOCALNET}=1"]
    if observed.managed.route_localnet and not plan.route_localnet:
        return [_sysctl_step(ROUTE_LOCALNET, enable=False)], [], [f"- sysctl {ROUTE_LOCALNET}=1"]
    return [], [], []


def _sysctl_step(name: str, *, enable: bool) -> Step:
    return Step("sysctl", family=4, names=(name,), enables=enable)


def _reconcile_early_demux(plan: Plan, observed: Observed) -> tuple[list[Step], list[str]]:
    """Return the step and the diff line that turn the sysctl off while its marker route exists, and on afterwards."""
    is_planned = any(map(is_early_demux_marker, plan.routing))
    is_marked = any(map(is_early_demux_marker, observed.managed.routing))
    if is_planned and observed.early_demux:
        return [_sysctl_step(EARLY_DEMUX, enable=False)], [f"+ sysctl {EARLY_DEMUX}=0"]
    if is_marked and not is_planned and not observed.early_demux:
        return [_sysctl_step(EARLY_DEMUX, enable=True)], [f"- sysctl {EARLY_DEMUX}=0"]
    return [], []


def steps_for_empty_namespace(plan: Plan) -> tuple[Step, ...]:
    """Return the steps that apply a plan to an empty namespace."""
    return reconcile(plan, Observed()).steps


def _reconcile_routing(plan: Plan, observed: Observed) -> tuple[list[Step], list[Step], list[str]]:
    """Compare planned and observed routing, and return (add steps, delete steps, diff lines)."""
    # Every installed entry counts as surplus until it is found in the plan.
    surplus_counts = Counter(observed.managed.routing)
    missing = []
    for entry in sorted(plan.routing, key=_routing_order):
        if surplus_counts.get(entry):
            surplus_counts[entry] -= 1  # keep one copy; any duplicates are deleted below
        elif entry not in surplus_counts and not _is_set_by_another_program(entry, observed, managed=surplus_counts):
            missing.append(entry)
    surplus = sorted(surplus_counts.elements(), key=_routing_order, reverse=True)
    # The diff always shows an entry as an `ip ... add` command, even on "-" lines.
    differences = [f"+ {RoutingChange('add', entry)}" for entry in missing]
    differences += [f"- {RoutingChange('add', entry)}" for entry in surplus]
    old_route_keys = {_route_key(entry) for entry in surplus if isinstance(entry, Route)}
    additions = [RoutingChange("replace" if _route_key(entry) in old_route_keys else "add", entry) for entry in missing]
    deletions = [RoutingChange("del", entry) for entry in surplus]
    return _routing_steps(additions), _routing_steps(deletions), differences


def _routing_steps(changes: list[RoutingChange]) -> list[Step]:
    """Group routing changes into one step per IP family."""
    steps = []
    for family in FAMILIES:
        if family_changes := tuple(change for change in changes if change.entry.family == family):
            steps.append(Step("ip", family, routing=family_changes))
    return steps


def _routing_order(entry: RoutingEntry) -> int:
    """Return a sort key that puts routes first, then addresses, then policy rules.

    They are added in this order and deleted in reverse, so a policy rule never points to an empty table.
    """
    if is_table_marker(entry):
        return -1  # without it, the next run could not tell that the table's routes are meshnet's
    return ("route", "addr", "rule").index(entry.ip_object)


def _is_set_by_another_program(entry: RoutingEntry, observed: Observed, managed: Container[RoutingEntry]) -> bool:
    """Return whether ``entry`` is for a loopback address or sysctl that another program has already set up.

    meshnet skips such entries, so that ``meshnet remove`` won't undo the other program's setting. ``managed`` holds the
    routing entries that meshnet added earlier.
    """
    if isinstance(entry, PolicyRule):
        return False
    if is_localnet_marker(entry):
        return observed.route_localnet and not observed.managed.route_localnet
    if is_early_demux_marker(entry):
        return not observed.early_demux and not any(map(is_early_demux_marker, observed.managed.routing))
    address = entry.address if isinstance(entry, LocalAddress) else entry.destination
    return str(address) in observed.loopback_addresses and LocalAddress(address) not in managed


def _route_key(item: RoutingEntry) -> tuple[Cidr, int, int] | None:
    """Return the key that identifies a route in the kernel, or None for a policy rule or an address.

    A new route with an existing key must replace the old route.
    """
    return (item.destination, item.table, item.metric) if isinstance(item, Route) else None


def _reconcile_sets(plan: Plan, current: Plan) -> tuple[list[Step], list[Step], list[str]]:
    """Compare planned and current ipsets, and return (create or update steps, destroy steps, diff lines)."""
    if not plan.sets and not current.sets:
        return [], [], []
    from meshnet.core.render.ipset import render_create, render_repair

    unused = {ipset.name: ipset for ipset in current.sets}
    scripts: list[str] = []
    differences: list[str] = []
    for ipset in plan.sets:
        old = unused.pop(ipset.name, None)
        if old is None:
            scripts.append(render_create(ipset))
            differences.append(f"+ ipset {ipset.name} {ipset.type}, {len(ipset.members)} members")
        elif (old.type, old.family) != (ipset.type, ipset.family):
            # A set's type cannot be changed, so destroy the set and create it again.
            scripts.append(f"destroy {ipset.name}\n{render_create(ipset)}")
            differences.append(f"+ ipset {ipset.name} {ipset.type}, replacing a set of another type")
        elif old != ipset:
            scripts.append(render_repair(old, ipset))
            differences.append(f"+ ipset {ipset.name}: its members were changed")
    differences += [f"- ipset {name}" for name in unused]
    update_steps = [Step("ipset", "inet", "".join(scripts))] if scripts else []
    destroy_steps = [Step("ipset destroy", "inet", names=tuple(unused))] if unused else []
    return update_steps, destroy_steps, differences


def _reconcile_iptables(
    backend: str, plan: Plan, observed: Observed, rewrite: bool, *, show_variant: bool
) -> tuple[list[Step], list[str]]:
    """Compare the planned and observed rules of one iptables backend, and return (steps, diff lines).

    With ``rewrite``, unchanged tables are written too. With ``show_variant``, the diff shows "iptables-nft" or
    "iptables-legacy" instead of "iptables".
    """
    variant = ""
    if show_variant:
        variant = "-nft" if backend == "iptables-nft" else "-legacy"
    steps: list[Step] = []
    differences: list[str] = []
    for family, tool in IPTABLES_BY_FAMILY.items():
        planned = _tables_of(plan, backend, family)
        current = _tables_of(observed.managed, backend, family)
        transitional = _transitional_tables(planned, current, plan)
        transactions: list[str] = []
        for name in _write_order(planned, current, is_switch=show_variant):
            empty = TableText(family, name, chains=(), entries=(), backend=backend)
            new = planned.get(name, empty)
            old = current.get(name, empty)
            moves = _moves_to_the_end(new, observed.overridden_rules)
            lines = [*table_differences(new, old, observed.earlier_rules), *moves.values()]
            is_forced = rewrite and name in planned
            if not lines and not is_forced:
                continue
            if name in transitional:
                transactions.insert(0, _restore_input(transitional[name], old))
                old = transitional[name]
            transactions.append(_restore_input(new, old, moves))
            differences += [label_diff_line(line, f"{tool}{variant} -t {name}") for line in lines]
        if transactions:
            steps.append(Step("restore", family, "".join(transactions), backend))
    return steps, differences


def _tables_of(plan: Plan, backend: str, family: Family) -> Tables:
    return {table.table: table for table in plan.tables if table.backend == backend and table.family == family}


def _write_order(planned: Tables, current: Tables, *, is_switch: bool) -> list[TableName]:
    """Return the order in which to write the tables, so that no packet escapes during the change."""
    has_zones = "raw" in planned and any(chain.name == UPSTREAM_CHAIN for chain in planned["raw"].chains)
    if has_zones and "mangle" not in current and not is_switch:
        order = list(ZONES_FIRST)
    elif _writes_nat_first(planned, current):
        order = list(REDIRECT_FIRST)
    else:
        order = list(TPROXY_FIRST)
    # The filter rules reject forbidden connections, so they must be the first to be added and the last to be removed.
    if "filter" in planned and not _changes_rejection(planned, current):
        order.insert(0, "filter")
    else:
        order.append("filter")
    return [name for name in order if name in planned or name in current]


def _writes_nat_first(planned: Tables, current: Tables) -> bool:
    """Return whether nat comes before mangle. The table that takes over must be ready before the other one stops."""
    outbound = _mangle_change(planned, current, TPROXY_CHAINS)
    if outbound == "added":
        return False
    if outbound == "removed":
        return _mangle_change(planned, current, INBOUND_CHAINS) != "added"
    return "nat" in planned and _intercepts_inbound(planned["nat"])


def _changes_rejection(planned: Tables, current: Tables) -> bool:
    """Return whether the filter table switches between rejecting by a label, with the seal, and by a mark."""
    return "filter" in current and _mangle_change(planned, current, SEAL_CHAINS) != "same"


def _transitional_tables(planned: Tables, current: Tables, plan: Plan) -> Tables:
    """Return the tables that must have both their old and their new rules while the other tables change."""
    names: list[TableName] = []
    inbound = _mangle_change(planned, current, INBOUND_CHAINS)
    outbound = _mangle_change(planned, current, TPROXY_CHAINS)
    # If one direction moves to mangle and the other to nat, neither table can go first without a gap.
    if {inbound, outbound} == {"added", "removed"}:
        names.append("nat")
    if _changes_rejection(planned, current):
        names.append("filter")
    if not names:
        return {}
    from meshnet.core.reconciler.mode_switch import merge_iptables

    tables: Tables = {}
    for name in names:
        if name not in planned or name not in current:
            continue
        if merged := merge_iptables(planned[name], current[name], plan):
            tables[name] = merged
    return tables


def _mangle_change(planned: Tables, current: Tables, chains: tuple[str, ...]) -> Literal["added", "removed", "same"]:
    """Return what the change does to these chains of the mangle table."""
    is_planned = _has_mangle_chain(planned, chains)
    if is_planned == _has_mangle_chain(current, chains):
        return "same"
    return "added" if is_planned else "removed"


def _has_mangle_chain(tables: Tables, chains: tuple[str, ...]) -> bool:
    return "mangle" in tables and any(chain.name in chains for chain in tables["mangle"].chains)


def _intercepts_inbound(table: TableText) -> bool:
    """Return whether any rule jumps to the inbound chain. The chain can exist without being used."""
    rules = [rule for chain in table.chains if chain.name not in INBOUND_CHAINS for rule in chain.rules]
    rules += [entry.rule for entry in table.entries if entry.hook == "PREROUTING"]
    return any(rule.endswith(f"-j {name}") for rule in rules for name in INBOUND_CHAINS)


def _table_cleanup_steps(plan: Plan, observed: Observed) -> list[Step]:
    """Return the steps that delete iptables-nft tables left empty by the plan. Legacy tables can't be deleted.

    ``meshnet remove`` also deletes tables that were already empty, to clean up after an interrupted run. This is safe
    because iptables recreates tables on demand.
    """
    planned = {(table.family, table.table) for table in plan.tables if table.backend == "iptables-nft"}
    current = {(table.family, table.table) for table in observed.managed.tables if table.backend == "iptables-nft"}
    deletable = observed.unshared_tables - planned  # unshared tables contain nothing from other programs
    is_removal = plan == Plan()  # ``meshnet remove`` applies an empty plan
    if not is_removal:
        deletable &= current
    steps = []
    for family in FAMILIES:
        if names := tuple(name for name in (*TPROXY_FIRST, "filter") if (family, name) in deletable):
            steps.append(Step("drop", family, backend="iptables-nft", names=names))
    return steps


def table_differences(new: TableText, old: TableText, earlier_rules: Sequence[EarlierRule] = ()) -> list[str]:
    """Return the diff between two versions of a table, as lines like ``+ -A CHAIN rule`` and ``- -A CHAIN rule``.

    ``earlier_rules`` lists the foreign rules that could stop packets before they reach meshnet's rules.
    """
    same_rule = partial(_same_rule, family=new.family)
    new_chains = {chain.name: chain.rules for chain in new.chains}
    old_chains = {chain.name: chain.rules for chain in old.chains}
    differences: list[str] = []
    for name in sorted({*new_chains, *old_chains}):
        if name not in old_chains:
            differences.append(f"+ -N {name}")
        elif name not in new_chains:
            differences.append(f"- -N {name}")
        differences += chain_differences(name, new_chains.get(name, ()), old_chains.get(name, ()), same_rule)
    for hook, new_entries, old_entries in _entries_by_hook(new, old):
        new_rules = [entry.rule for entry in new_entries]
        old_rules = [entry.rule for entry in old_entries]
        differences += chain_differences(hook, new_rules, old_rules, same_rule)
    return [*differences, *_diff_displaced_entries(new, old, earlier_rules)]


def _diff_displaced_entries(new: TableText, old: TableText, earlier_rules: Sequence[EarlierRule]) -> Iterator[str]:
    """Yield a diff line for each built-in chain where a foreign rule has been inserted before meshnet's entries.

    The foreign rule could keep packets from reaching meshnet's entries, so the entries must be moved back up.
    """
    foreign_rules = _rules_in_table(earlier_rules, new)
    if not foreign_rules:
        return
    for hook, new_entries, old_entries in _entries_by_hook(new, old):
        positioned_entries = [entry for entry in new_entries if entry.position != APPENDED]
        lines = [
            f"+ -I {hook} {planned.position} {installed.rule} # now after: {foreign.rule}"
            for foreign in foreign_rules
            for planned, installed in zip(positioned_entries, old_entries, strict=False)
            if foreign.hook == hook and planned.position <= foreign.position < installed.position
        ]
        yield from lines[:1]  # one line per chain is enough


def _moves_to_the_end(new: TableText, overridden_rules: Sequence[EarlierRule]) -> dict[str, str]:
    """Map each built-in chain whose appended entry must move behind a foreign rule to a diff line."""
    moves: dict[str, str] = {}
    for foreign in _rules_in_table(overridden_rules, new):
        for entry in new.entries:
            if entry.hook == foreign.hook and entry.position == APPENDED:
                moves[entry.hook] = f"+ -A {entry.hook} {entry.rule} # now before: {foreign.rule}"
    return moves


def _rules_in_table(rules: Sequence[EarlierRule], table: TableText) -> list[EarlierRule]:
    table_key = (table.backend, table.family, table.table)
    return [rule for rule in rules if (rule.backend, rule.family, rule.table) == table_key]


def _entries_by_hook(new: TableText, old: TableText) -> Iterator[tuple[Hook, list[EntryText], list[EntryText]]]:
    """Yield (built-in chain, new entries, old entries) for each built-in chain that has entries in either table."""
    for hook in dict.fromkeys(entry.hook for table in (new, old) for entry in table.entries):
        new_entries = [entry for entry in new.entries if entry.hook == hook]
        old_entries = [entry for entry in old.entries if entry.hook == hook]
        yield hook, new_entries, old_entries


def _restore_input(new: TableText, old: TableText, reordered_hooks: Container[str] = ()) -> str:
    """Return the iptables-restore transaction that turns table ``old`` into ``new``.

    If any entry of a built-in chain differs, all entries of that chain are rewritten, because their order matters.
    """
    chain_names = [chain.name for chain in new.chains]
    stale_chains = [chain.name for chain in old.chains if chain.name not in chain_names]
    to_add: list[EntryText] = []
    to_delete: list[EntryText] = []
    for hook, new_entries, old_entries in _entries_by_hook(new, old):
        if hook in reordered_hooks or not _are_in_place(new_entries, old_entries, new.family):
            to_add += new_entries
            to_delete += old_entries
    # Insert in ascending order, so that a later insertion doesn't shift an earlier one.
    to_insert = sorted((entry for entry in to_add if entry.position != APPENDED), key=lambda entry: entry.position)
    lines = [
        f"*{new.table}",
        *(f":{name} - [0:0]" for name in (*chain_names, *stale_chains)),  # declaring a chain creates or flushes it
        *(f"-D {entry.hook} {entry.rule}" for entry in to_delete),
        *(f"-A {chain.name} {rule}" for chain in new.chains for rule in chain.rules),
        *(f"-I {entry.hook} {entry.position} {entry.rule}" for entry in to_insert),
        *(f"-A {entry.hook} {entry.rule}" for entry in to_add if entry.position == APPENDED),
        *(f"-X {name}" for name in stale_chains),
    ]
    return "\n".join([*lines, "COMMIT", ""])


def _are_in_place(new_entries: list[EntryText], old_entries: list[EntryText], family: Family) -> bool:
    """Return whether a built-in chain already has the new entries' rules, at the positions that they require."""
    if len(new_entries) != len(old_entries):
        return False
    for new, old in zip(new_entries, old_entries, strict=True):
        if new.position not in (APPENDED, old.position):
            return False
        if not _same_rule(new.rule, old.rule, family):
            return False
    return True


def _same_rule(left: str, right: str, family: Family) -> bool:
    """Return whether two rules are equal, apart from how different iptables versions print them."""
    if left == right:
        return True
    from meshnet.core.render.rewrite import normalise_iptables_rule

    normalised = normalise_iptables_rule(left, family)  # "" if the rule can't be parsed
    return bool(normalised) and normalised == normalise_iptables_rule(right, family)
