"""The steps from what a namespace holds to a plan, in an order in which no packet slips past.

1. Routes, addresses and policy rules that are added, so that a mark never leads nowhere, and sets that are filled.
2. The plan's rules. Each table is one transaction. Of nat and mangle the one that captures inbound traffic from now on
   is written first, so that both capture for a moment when one takes over from the other.
3. Our rules on other backends.
4. Routing, sets and tables that no rule needs any more.

route_localnet is turned on after the rule that protects localhost has come, and off before that rule goes.

After a kill between two steps the old rules are in force, the new ones, or both.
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

TOOLS: dict[Family, str] = {4: "iptables", 6: "ip6tables"}
LISTENERS = ("MESHNET_INBOUND", "ISTIO_INBOUND")


def reconcile(plan: Plan, observed: Observed, *, rewrite: bool = False) -> ChangeSet:
    """Return what has to change for a namespace to hold a plan. ToolError if a table's name is taken by somebody else.

    ``rewrite``: write the plan's tables even if nothing differs.
    """
    current = observed.own
    added, deleted, routing_differences = _routing(plan, observed)
    filled, destroyed, differences = _sets(plan, current) if plan.sets or current.sets else ([], [], [])
    rules: list[Step] = []
    last: list[Step] = []
    backends = dict.fromkeys((*plan.backends, *current.backends))  # the plan's first
    for backend in backends:
        if backend == "nftables":
            from meshnet.reconciler.nft_reconcile import reconcile_tables

            steps, last, lines = reconcile_tables(plan.nft, observed, rewrite)
        else:
            steps, lines = _iptables(backend, plan, observed, rewrite, named=len(backends) > 1)
        rules += steps
        differences += lines
    turned_on = [_localnet(1)] if plan.route_localnet and not observed.route_localnet else []
    turned_off = [_localnet(0)] if current.route_localnet and not plan.route_localnet else []
    differences += [f"{'+' if turned_on else '-'} sysctl {ROUTE_LOCALNET}=1"] if turned_on or turned_off else []
    rules = [*turned_off, *rules, *turned_on]
    steps = [*added, *filled, *rules, *deleted, *destroyed, *_empty_tables(plan, observed), *last]
    return ChangeSet(tuple(steps), (*differences, *routing_differences), observed.notices)


def _localnet(number: int) -> Step:
    return Step("sysctl", 4, f"{ROUTE_LOCALNET}={number}\n")


def fresh_steps(plan: Plan) -> tuple[Step, ...]:
    """Return the steps of a plan in a namespace that holds nothing."""
    return reconcile(plan, Observed()).steps


def _routing(plan: Plan, observed: Observed) -> tuple[list[Step], list[Step], list[str]]:
    """Return the steps that add, those that delete, and the differences."""
    copies = dict.fromkeys(observed.own.routing, 0)
    for entry in observed.own.routing:
        copies[entry] += 1
    missing = []
    for entry in sorted(plan.routing, key=_order_of):
        if copies.get(entry):
            copies[entry] -= 1  # a second copy of the same rule is deleted
        elif entry not in copies and not _belongs_to_others(entry, observed, copies):
            missing.append(entry)
    surplus = sorted((entry for entry, count in copies.items() for _ in range(count)), key=_order_of, reverse=True)
    differences = [f"+ {RoutingChange('add', entry)}" for entry in missing]
    differences += [f"- {RoutingChange('add', entry)}" for entry in surplus]
    replaced = {_key_of(entry) for entry in surplus if isinstance(entry, Route)}
    changes = [RoutingChange("replace" if _key_of(entry) in replaced else "add", entry) for entry in missing]
    return _routing_steps(changes), _routing_steps([RoutingChange("del", entry) for entry in surplus]), differences


def _routing_steps(changes: list[RoutingChange]) -> list[Step]:
    parts = ((family, tuple(change for change in changes if change.entry.family == family)) for family in TOOLS)
    return [Step("ip", family, routing=part) for family, part in parts if part]


def _order_of(entry: RoutingEntry) -> int:
    """Policy rules are added last and deleted first, so that a mark never leads to an empty table."""
    return ("route", "addr", "rule").index(entry.noun)


def _belongs_to_others(entry: RoutingEntry, observed: Observed, own: Container[RoutingEntry]) -> bool:
    """Whether an address was on ``lo`` before us, or route_localnet was on. Then it is used as it is, and gets no route
    that would make it ours.

    What is ours stays ours if the spec names another table: it needs a route in the new one too.
    """
    if isinstance(entry, PolicyRule) or entry in own:
        return False
    if is_localnet_marker(entry):
        return observed.route_localnet and not observed.own.route_localnet
    address = entry.address if isinstance(entry, LocalAddress) else entry.destination
    return str(address) in observed.on_loopback and LocalAddress(address) not in own


def _key_of(entry: RoutingEntry) -> tuple[Cidr, int, int] | None:
    """Return what the kernel has one route for: a second one has to replace the first."""
    return (entry.destination, entry.table, entry.metric) if isinstance(entry, Route) else None


def _sets(plan: Plan, current: Plan) -> tuple[list[Step], list[Step], list[str]]:
    """Return the step that fills sets, the one that destroys others, and the differences."""
    from meshnet.render.ipset import render_create, render_repair

    unused = {item.name: item for item in current.sets}
    texts: list[str] = []
    differences: list[str] = []
    for item in plan.sets:
        old = unused.pop(item.name, None)
        if old is None:
            texts.append(render_create(item))
            differences.append(f"+ ipset {item.name} {item.type}, {len(item.members)} members")
        elif (old.type, old.family) != (item.type, item.family):  # somebody else's, so none of our rules uses it yet
            texts.append(f"destroy {item.name}\n{render_create(item)}")
            differences.append(f"+ ipset {item.name} {item.type}, in place of another type")
        elif old != item:
            texts.append(render_repair(old, item))
            differences.append(f"+ ipset {item.name}: its members were changed")
    differences += [f"- ipset {name}" for name in unused]
    fill = [Step("ipset", "inet", "".join(texts))] if texts else []
    return fill, [Step("ipset destroy", "inet", names=tuple(unused))] if unused else [], differences


def _iptables(
    backend: str, plan: Plan, observed: Observed, rewrite: bool, *, named: bool
) -> tuple[list[Step], list[str]]:
    """Return a backend's steps and the differences. ``named``: these say which variant of iptables is meant."""
    planned, current = (
        {(table.family, table.table): table for table in part.tables if table.backend == backend}
        for part in (plan, observed.own)
    )
    variant = ("-nft" if backend == "iptables-nft" else "-legacy") if named else ""
    steps: list[Step] = []
    differences: list[str] = []
    for family, tool in TOOLS.items():
        text = ""
        for name in _order(planned.get((family, "nat")), refusing=(family, "filter") in planned):
            empty = TableText(family, name, (), (), backend)
            new, old = planned.get((family, name), empty), current.get((family, name), empty)
            lines = table_differences(new, old, observed.earlier_rules)
            if lines or (rewrite and new is not empty):
                text += _table_text(new, old)
                differences += [f"{line[0]} {tool}{variant} -t {name} {line[2:]}" for line in lines]
        steps += [Step("restore", family, text, backend)] if text else []
    return steps, differences


def _order(nat: TableText | None = None, *, refusing: bool = False) -> tuple[TableName, ...]:
    """Return the tables in the order in which they are written: first the one that captures inbound traffic.

    filter refuses what nat has marked, so it is there before the marks, and goes after them.
    """
    captures = nat is not None and _captures_inbound(nat)
    steering: tuple[TableName, ...] = ("nat", "raw", "mangle") if captures else ("mangle", "raw", "nat")
    return ("filter", *steering) if refusing else (*steering, "filter")


def _captures_inbound(table: TableText) -> bool:
    """Whether anything in the table leads to the inbound listener's chain, which may exist without being used."""
    rules = [rule for chain in table.chains if chain.name not in LISTENERS for rule in chain.rules]
    rules += [entry.rule for entry in table.entries if entry.hook == "PREROUTING"]
    return any(rule.endswith(f"-j {name}") for rule in rules for name in LISTENERS)


def _empty_tables(plan: Plan, observed: Observed) -> list[Step]:
    """Return the steps that delete tables of iptables-nft in which nothing is left. Legacy tables can't be deleted.

    A kill before such a step leaves empty tables, which do nothing. Remove deletes all empty ones, whoever made them:
    iptables makes a table again when it needs one.
    """
    planned, current = (
        {(table.family, table.table) for table in part.tables if table.backend == "iptables-nft"}
        for part in (plan, observed.own)
    )
    empty = observed.unshared_tables - planned if plan == Plan() else observed.unshared_tables & current - planned
    names = {family: tuple(name for name in _order() if (family, name) in empty) for family in TOOLS}
    return [Step("drop", family, backend="iptables-nft", names=names[family]) for family in TOOLS if names[family]]


def table_differences(new: TableText, old: TableText, earlier: Sequence[EarlierRule] = ()) -> list[str]:
    """Return what has to change in a table as ``+ -A CHAIN rule`` and ``- -A CHAIN rule``.

    ``earlier``: others' rules that may keep packets from ours.
    """
    chains, old_chains = ({chain.name: chain.rules for chain in table.chains} for table in (new, old))
    differences: list[str] = []
    for name in sorted({*chains, *old_chains}):
        if name not in chains or name not in old_chains:
            differences.append(f"{'+' if name in chains else '-'} -N {name}")
        differences += chain_differences(name, chains.get(name, ()), old_chains.get(name, ()), new.family)
    for hook, entries, old_entries in _by_hook(new, old):
        rules, old_rules = ([entry.rule for entry in part] for part in (entries, old_entries))
        differences += chain_differences(hook, rules, old_rules, new.family)
    return [*differences, *_late_entries(new, old, earlier)]


def chain_differences(chain: str, new: Sequence[str], old: Sequence[str], family: Family | None = None) -> list[str]:
    """Return the rules that go and those that come, without the equal ones at both ends of the chain.

    ``family`` of rules of iptables, which versions print differently.
    """
    if new == old:
        return []
    length = min(len(new), len(old))
    start = next((index for index in range(length) if not _same_rule(new[index], old[index], family)), length)
    length -= start
    end = next((index for index in range(length) if not _same_rule(new[-1 - index], old[-1 - index], family)), length)
    parts = (("-", old[start : len(old) - end]), ("+", new[start : len(new) - end]))
    return [f"{sign} -A {chain} {rule}" for sign, rules in parts for rule in rules]


def _late_entries(new: TableText, old: TableText, earlier: Sequence[EarlierRule]) -> Iterator[str]:
    """Yield a line for each hook where somebody else's rule may keep packets from entries that belong before it.

    The next apply moves the entries back to their positions.
    """
    key = (new.backend, new.family, new.table)
    blocking = [rule for rule in earlier if (rule.backend, rule.family, rule.table) == key]
    for hook, entries, old_entries in _by_hook(new, old) if blocking else ():
        pairs = list(zip((entry for entry in entries if entry.position != APPENDED), old_entries, strict=False))
        late = [
            f"+ -I {hook} {entry.position} {old_entry.rule} # now after: {rule.rule}"
            for rule in blocking
            for entry, old_entry in pairs
            if rule.hook == hook and entry.position <= rule.position < old_entry.position
        ]
        yield from late[:1]


def _by_hook(new: TableText, old: TableText) -> Iterator[tuple[Hook, list[EntryText], list[EntryText]]]:
    """Yield the entries of both tables for each built-in chain that has any."""
    for hook in dict.fromkeys(entry.hook for table in (new, old) for entry in table.entries):
        entries, old_entries = ([entry for entry in table.entries if entry.hook == hook] for table in (new, old))
        yield hook, entries, old_entries


def _table_text(new: TableText, old: TableText) -> str:
    """Return one transaction: chains emptied or made, entries that go, rules, entries that come, chains that go.

    If anything differs in a built-in chain, all of our entries there are written again, since their order matters. An
    entry that has a position is put there: a roll-back restores where it was.
    """
    names = [chain.name for chain in new.chains]
    stale = [chain.name for chain in old.chains if chain.name not in names]
    missing: list[EntryText] = []
    surplus: list[EntryText] = []
    for _, entries, old_entries in _by_hook(new, old):
        if len(entries) != len(old_entries) or not all(
            _is_in_place(*pair, new.family) for pair in zip(entries, old_entries, strict=True)
        ):
            missing += entries
            surplus += old_entries
    # From the first position to the last, so that each is counted when everything before it is there again.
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
    return new.position in (APPENDED, old.position) and _same_rule(new.rule, old.rule, family)


def _same_rule(one: str, other: str, family: Family | None) -> bool:
    if one == other or family is None:
        return one == other
    from meshnet.render.rewrite import normalise_iptables_rule

    return "" != normalise_iptables_rule(one, family) == normalise_iptables_rule(other, family)
