"""Compute the steps that take a namespace from its observed state to a plan.

The steps are ordered so that no packet escapes interception in between:

1. Add routes, addresses, policy rules and sets, so that they exist before any rule depends on them.
2. Write the plan's rules, one transaction per table. The table that will intercept inbound traffic (nat or mangle)
   comes first, so the old and new rules briefly overlap when the mode changes.
3. Remove meshnet's rules from other backends.
4. Delete the routes, sets and tables that are no longer needed.

route_localnet is only enabled while the rule that protects localhost is in place. If the process is killed between two
steps, the old rules, the new rules or both are active.

In an iptables table, an "entry" is a meshnet rule in a built-in chain. "Foreign" means created by another program.
"""

from __future__ import annotations

from meshnet.model.names import ROUTE_LOCALNET
from meshnet.model.plan import APPENDED, ChangeSet, Observed, Plan, Step, TableText
from meshnet.model.routing import LocalAddress, PolicyRule, Route, RoutingChange, is_localnet_marker

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.hooks import Hook, TableName
    from meshnet.model.plan import EarlierRule, EntryText, RoutingEntry

IPTABLES_BY_FAMILY: dict[Family, str] = {4: "iptables", 6: "ip6tables"}
INBOUND_CHAINS = ("MESHNET_INBOUND", "ISTIO_INBOUND")


def reconcile(plan: Plan, observed: Observed, *, rewrite: bool = False) -> ChangeSet:
    """Return the changes that make a namespace match a plan.

    With ``rewrite``, write the plan's tables even if they are already up to date. Raises ToolError if a foreign
    nftables table has the name of a planned one.
    """
    current = observed.managed
    add_routing, delete_routing, routing_differences = _reconcile_routing(plan, observed)
    fill_sets, destroy_sets, differences = _reconcile_sets(plan, current) if plan.sets or current.sets else ([], [], [])
    rule_steps: list[Step] = []
    final_steps: list[Step] = []
    backends = dict.fromkeys((*plan.backends, *current.backends))  # write new rules before removing old ones
    for backend in backends:
        if backend == "nftables":
            from meshnet.reconciler.nft_reconcile import reconcile_tables

            steps, final_steps, lines = reconcile_tables(plan.nft, observed, rewrite)
        else:
            steps, lines = _reconcile_iptables(backend, plan, observed, rewrite, show_variant=len(backends) > 1)
        rule_steps += steps
        differences += lines
    enable_localnet = [_localnet_step(1)] if plan.route_localnet and not observed.route_localnet else []
    disable_localnet = [_localnet_step(0)] if current.route_localnet and not plan.route_localnet else []
    differences += (
        [f"{'+' if enable_localnet else '-'} sysctl {ROUTE_LOCALNET}=1"] if enable_localnet or disable_localnet else []
    )
    rule_steps = [*disable_localnet, *rule_steps, *enable_localnet]
    steps = [
        *add_routing,
        *fill_sets,
        *rule_steps,
        *delete_routing,
        *destroy_sets,
        *_table_cleanup_steps(plan, observed),
        *final_steps,
    ]
    return ChangeSet(tuple(steps), (*differences, *routing_differences), observed.notices)


def _localnet_step(setting: int) -> Step:
    """Return the step that sets the route_localnet sysctl to 0 or 1."""
    return Step("sysctl", 4, f"{ROUTE_LOCALNET}={setting}\n")


def fresh_steps(plan: Plan) -> tuple[Step, ...]:
    """Return the steps that apply a plan to an empty namespace."""
    return reconcile(plan, Observed()).steps


def _reconcile_routing(plan: Plan, observed: Observed) -> tuple[list[Step], list[Step], list[str]]:
    """Compare planned and observed routing, and return (add steps, delete steps, diff lines)."""
    copies = dict.fromkeys(observed.managed.routing, 0)
    for entry in observed.managed.routing:
        copies[entry] += 1
    missing = []
    for entry in sorted(plan.routing, key=_routing_order):
        if copies.get(entry):
            copies[entry] -= 1  # keep one copy; any duplicates are deleted below
        elif entry not in copies and not _is_foreign(entry, observed, copies):
            missing.append(entry)
    surplus = sorted((entry for entry, count in copies.items() for _ in range(count)), key=_routing_order, reverse=True)
    differences = [f"+ {RoutingChange('add', entry)}" for entry in missing]
    differences += [f"- {RoutingChange('add', entry)}" for entry in surplus]
    replaced = {_route_key(entry) for entry in surplus if isinstance(entry, Route)}
    changes = [RoutingChange("replace" if _route_key(entry) in replaced else "add", entry) for entry in missing]
    return _routing_steps(changes), _routing_steps([RoutingChange("del", entry) for entry in surplus]), differences


def _routing_steps(changes: list[RoutingChange]) -> list[Step]:
    """Group routing changes into one step per IP family."""
    by_family = (
        (family, tuple(change for change in changes if change.entry.family == family)) for family in IPTABLES_BY_FAMILY
    )
    return [Step("ip", family, routing=group) for family, group in by_family if group]


def _routing_order(entry: RoutingEntry) -> int:
    """Return the sort key for adding a routing entry: routes, then addresses, then policy rules.

    Entries are deleted in reverse order, so a policy rule never points to an empty table.
    """
    return ("route", "addr", "rule").index(entry.ip_object)


def _is_foreign(entry: RoutingEntry, observed: Observed, managed: Container[RoutingEntry]) -> bool:
    """Return whether ``entry`` would claim a loopback address or route_localnet that another program already set up.

    meshnet records that it owns these with a marker route. If they were already set up, it uses them without adding the
    marker, so that ``remove`` leaves them in place. ``managed`` holds the routing entries that meshnet already owns.
    """
    if isinstance(entry, PolicyRule) or entry in managed:
        return False
    if is_localnet_marker(entry):
        return observed.route_localnet and not observed.managed.route_localnet
    address = entry.address if isinstance(entry, LocalAddress) else entry.destination
    return str(address) in observed.loopback_addresses and LocalAddress(address) not in managed


def _route_key(entry: RoutingEntry) -> tuple[Cidr, int, int] | None:
    """Return the key that identifies a route in the kernel, or None if the entry isn't a route.

    A new route with an existing key must replace the old route.
    """
    return (entry.destination, entry.table, entry.metric) if isinstance(entry, Route) else None


def _reconcile_sets(plan: Plan, current: Plan) -> tuple[list[Step], list[Step], list[str]]:
    """Compare planned and current ipsets, and return (create or update steps, destroy steps, diff lines)."""
    from meshnet.render.ipset import render_create, render_repair

    unused = {ipset.name: ipset for ipset in current.sets}
    texts: list[str] = []
    differences: list[str] = []
    for ipset in plan.sets:
        old = unused.pop(ipset.name, None)
        if old is None:
            texts.append(render_create(ipset))
            differences.append(f"+ ipset {ipset.name} {ipset.type}, {len(ipset.members)} members")
        elif (old.type, old.family) != (ipset.type, ipset.family):
            # Another program created this set, so no meshnet rule uses it yet and it can be destroyed.
            texts.append(f"destroy {ipset.name}\n{render_create(ipset)}")
            differences.append(f"+ ipset {ipset.name} {ipset.type}, replacing a set of another type")
        elif old != ipset:
            texts.append(render_repair(old, ipset))
            differences.append(f"+ ipset {ipset.name}: its members were changed")
    differences += [f"- ipset {name}" for name in unused]
    fill_steps = [Step("ipset", "inet", "".join(texts))] if texts else []
    return fill_steps, [Step("ipset destroy", "inet", names=tuple(unused))] if unused else [], differences


def _reconcile_iptables(
    backend: str, plan: Plan, observed: Observed, rewrite: bool, *, show_variant: bool
) -> tuple[list[Step], list[str]]:
    """Compare the planned and observed rules of one iptables backend, and return (steps, diff lines).

    With ``rewrite``, unchanged tables are written too. With ``show_variant``, diff lines name iptables-nft or
    iptables-legacy instead of plain iptables.
    """
    planned, current = (
        {(table.family, table.table): table for table in state.tables if table.backend == backend}
        for state in (plan, observed.managed)
    )
    variant = ("-nft" if backend == "iptables-nft" else "-legacy") if show_variant else ""
    steps: list[Step] = []
    differences: list[str] = []
    for family, tool in IPTABLES_BY_FAMILY.items():
        text = ""
        for name in _table_order(planned.get((family, "nat")), has_filter=(family, "filter") in planned):
            empty = TableText(family, name, (), (), backend)
            new, old = planned.get((family, name), empty), current.get((family, name), empty)
            lines = table_differences(new, old, observed.earlier_rules)
            if lines or (rewrite and new is not empty):
                text += _restore_input(new, old)
                differences += [f"{line[0]} {tool}{variant} -t {name} {line[2:]}" for line in lines]
        steps += [Step("restore", family, text, backend)] if text else []
    return steps, differences


def _table_order(nat: TableText | None = None, *, has_filter: bool = False) -> tuple[TableName, ...]:
    """Return the table names in write order, given the planned nat table and whether a filter table is planned.

    The table that intercepts inbound traffic (nat or mangle) is written before the other. The filter table rejects
    connections that nat has marked, so its rules are added first and removed last.
    """
    nat_intercepts = nat is not None and _intercepts_inbound(nat)
    tables: tuple[TableName, ...] = ("nat", "raw", "mangle") if nat_intercepts else ("mangle", "raw", "nat")
    return ("filter", *tables) if has_filter else (*tables, "filter")


def _intercepts_inbound(table: TableText) -> bool:
    """Return whether any rule jumps to the inbound chain. The chain can exist without being used."""
    rules = [rule for chain in table.chains if chain.name not in INBOUND_CHAINS for rule in chain.rules]
    rules += [entry.rule for entry in table.entries if entry.hook == "PREROUTING"]
    return any(rule.endswith(f"-j {name}") for rule in rules for name in INBOUND_CHAINS)


def _table_cleanup_steps(plan: Plan, observed: Observed) -> list[Step]:
    """Return the steps that delete iptables-nft tables left empty by the plan. Legacy tables can't be deleted.

    An empty plan (``remove``) deletes every empty table, to clean up after an earlier run that was killed. This is safe
    even if another program created the table, because iptables recreates tables on demand.
    """
    planned, current = (
        {(table.family, table.table) for table in state.tables if table.backend == "iptables-nft"}
        for state in (plan, observed.managed)
    )
    empty = observed.unshared_tables - planned if plan == Plan() else observed.unshared_tables & current - planned
    names = {family: tuple(name for name in _table_order() if (family, name) in empty) for family in IPTABLES_BY_FAMILY}
    return [
        Step("drop", family, backend="iptables-nft", names=names[family])
        for family in IPTABLES_BY_FAMILY
        if names[family]
    ]


def table_differences(new: TableText, old: TableText, earlier: Sequence[EarlierRule] = ()) -> list[str]:
    """Return the diff between two versions of a table, as lines like ``+ -A CHAIN rule`` and ``- -A CHAIN rule``.

    ``earlier`` lists the foreign rules that could stop packets before they reach meshnet's rules.
    """
    chains, old_chains = ({chain.name: chain.rules for chain in table.chains} for table in (new, old))
    differences: list[str] = []
    for name in sorted({*chains, *old_chains}):
        if name not in chains or name not in old_chains:
            differences.append(f"{'+' if name in chains else '-'} -N {name}")
        differences += chain_differences(name, chains.get(name, ()), old_chains.get(name, ()), new.family)
    for hook, entries, old_entries in _entries_by_hook(new, old):
        rules, old_rules = ([entry.rule for entry in group] for group in (entries, old_entries))
        differences += chain_differences(hook, rules, old_rules, new.family)
    return [*differences, *_diff_displaced_entries(new, old, earlier)]


def chain_differences(chain: str, new: Sequence[str], old: Sequence[str], family: Family | None = None) -> list[str]:
    """Return the diff lines for a chain, omitting the unchanged rules at its start and end.

    Pass ``family`` for iptables rules, to ignore formatting differences between iptables versions.
    """
    if new == old:
        return []
    length = min(len(new), len(old))
    prefix = next((index for index in range(length) if not _same_rule(new[index], old[index], family)), length)
    length -= prefix
    suffix = next(
        (index for index in range(length) if not _same_rule(new[-1 - index], old[-1 - index], family)), length
    )
    parts = (("-", old[prefix : len(old) - suffix]), ("+", new[prefix : len(new) - suffix]))
    return [f"{sign} -A {chain} {rule}" for sign, rules in parts for rule in rules]


def _diff_displaced_entries(new: TableText, old: TableText, earlier: Sequence[EarlierRule]) -> Iterator[str]:
    """Yield a diff line for each built-in chain where a foreign rule has been inserted before meshnet's entries.

    Such a rule could stop packets from reaching the entries, so the next apply moves them back in front of it.
    """
    key = (new.backend, new.family, new.table)
    blocking = [rule for rule in earlier if (rule.backend, rule.family, rule.table) == key]
    for hook, entries, old_entries in _entries_by_hook(new, old) if blocking else ():
        pairs = list(zip((entry for entry in entries if entry.position != APPENDED), old_entries, strict=False))
        lines = [
            f"+ -I {hook} {entry.position} {old_entry.rule} # now after: {rule.rule}"
            for rule in blocking
            for entry, old_entry in pairs
            if rule.hook == hook and entry.position <= rule.position < old_entry.position
        ]
        yield from lines[:1]


def _entries_by_hook(new: TableText, old: TableText) -> Iterator[tuple[Hook, list[EntryText], list[EntryText]]]:
    """Yield (built-in chain, new entries, old entries) for each built-in chain that has entries in either table."""
    for hook in dict.fromkeys(entry.hook for table in (new, old) for entry in table.entries):
        entries, old_entries = ([entry for entry in table.entries if entry.hook == hook] for table in (new, old))
        yield hook, entries, old_entries


def _restore_input(new: TableText, old: TableText) -> str:
    """Return the iptables-restore transaction that turns table ``old`` into ``new``.

    If any entry of a built-in chain differs, all entries of that chain are rewritten, because their order matters.
    Entries with a position are inserted at that position, which lets a rollback restore the original order.
    """
    names = [chain.name for chain in new.chains]
    stale = [chain.name for chain in old.chains if chain.name not in names]
    missing: list[EntryText] = []
    surplus: list[EntryText] = []
    for _, entries, old_entries in _entries_by_hook(new, old):
        if len(entries) != len(old_entries) or not all(
            _is_in_place(*pair, new.family) for pair in zip(entries, old_entries, strict=True)
        ):
            missing += entries
            surplus += old_entries
    # Insert in ascending order, so that a later insertion doesn't shift an earlier one.
    inserted = sorted((entry for entry in missing if entry.position != APPENDED), key=lambda entry: entry.position)
    lines = [
        f"*{new.table}",
        *(f":{name} - [0:0]" for name in (*names, *stale)),
        *(f"-D {entry.hook} {entry.rule}" for entry in surplus),
        *(f"-A {chain.name} {rule}" for chain in new.chains for rule in chain.rules),
        *(f"-I {entry.hook} {entry.position} {entry.rule}" for entry in inserted),
        *(f"-A {entry.hook} {entry.rule}" for entry in missing if entry.position == APPENDED),
        *(f"-X {name}" for name in stale),
    ]
    return "\n".join([*lines, "COMMIT", ""])


def _is_in_place(new: EntryText, old: EntryText, family: Family) -> bool:
    """Return whether the existing entry ``old`` has the rule and the position that ``new`` requires."""
    return new.position in (APPENDED, old.position) and _same_rule(new.rule, old.rule, family)


def _same_rule(left: str, right: str, family: Family | None) -> bool:
    """Return whether two rules are equal. If ``family`` is given, normalise them as iptables rules first."""
    if left == right or family is None:
        return left == right
    from meshnet.render.rewrite import normalise_iptables_rule

    normalised = normalise_iptables_rule(left, family)  # "" if the rule can't be parsed
    return bool(normalised) and normalised == normalise_iptables_rule(right, family)
