"""Find the rules and routes that a namespace has lost. What an earlier release never wrote isn't lost."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.compiler import earlier
from meshnet.core.kernel import localnet
from meshnet.core.kernel.netlink.rtnetlink import read_routing
from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.names import ROUTE_PROTOCOL
from meshnet.core.model.plan import Plan, RoutingEntry
from meshnet.core.model.routing import (
    LocalAddress,
    PolicyRule,
    Route,
    is_early_demux_marker,
    is_table_marker,
)
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.value import replace
from meshnet.core.reconciler.requirements import with_written_rules
from meshnet.core.reconciler.session import Session
from meshnet.host.store_format import Stored


@dataclass(frozen=True, slots=True)
class Losses:
    """The ids of the lost rules, and the lost policy rules, routes and addresses as ``ip`` shows them."""

    rule_ids: tuple[RuleId, ...] = ()
    routes: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.rule_ids or self.routes)

    def __and__(self, other: Losses) -> Losses:
        rule_ids = tuple(rule_id for rule_id in self.rule_ids if rule_id in other.rule_ids)
        return Losses(rule_ids, tuple(route for route in self.routes if route in other.routes))


def find_recorded_losses(plan: Plan, installed: Plan) -> Losses:
    """Return all that is missing from a plan which was written."""
    return Losses(tuple(_absent_ids(plan, installed)), tuple(_lost_routing(plan, installed)))


def lost_addresses(plan: Plan) -> Losses:
    """Return the plan's addresses that ``lo`` lacks. The checksum of the rules doesn't cover them."""
    addresses = tuple(entry for entry in plan.routing if isinstance(entry, LocalAddress))
    return find_recorded_losses(Plan(routing=addresses), Plan())


def lost_cgroups(plan: Plan, installed: Plan) -> Losses:
    """Return the plan's rules whose cgroup was recreated. The installed ones look the same, but select the old one."""
    planned = _count_ids(plan)
    present = _count_ids(installed)
    outdated = {rule_id.without_cgroup for rule_id in present if rule_id.cgroup and rule_id not in planned}
    absent = (rule_id for rule_id in planned if rule_id.cgroup and rule_id not in present)
    return Losses(tuple(rule_id for rule_id in absent if rule_id.without_cgroup in outdated))


def find_losses(session: Session, specs: Sequence[AnySpec], stored: Stored) -> Losses:
    """Compare a host with its specs. It has no record, but its store knows which rules were written."""
    session.compile(specs)  # for the istio profile, this makes Istio's own rules count as installed
    installed = session.installed_plan()
    present = _count_ids(installed)
    if is_written_by_istio(installed):
        return Losses()
    known_ids = set(stored.rule_ids or present)
    plan = _compile_as_written(session, specs, known_ids)
    absent = _absent_ids(plan, installed)
    if stored.specs:
        lost = [rule_id for rule_id in absent if rule_id.base in known_ids]
    else:
        lost = _without_newer_rules(absent, known_ids)
    return Losses(tuple(lost), tuple(_lost_routing(plan, installed)))


def _absent_ids(plan: Plan, installed: Plan) -> list[RuleId]:
    """Return the ids of the planned rules that are gone, unless another form of the rule has taken their place."""
    if any(installed.rules()) and bool(installed.nft) != bool(plan.nft):  # the rules have other forms and numbers
        present = {rule_id.base for rule_id in _count_ids(installed)}
        return [rule_id for rule_id in _count_ids(plan) if rule_id.base not in present]
    planned = Counter(_identified_rules(plan))
    actual = Counter(_identified_rules(installed))
    replaced = {(family, rule_id) for family, rule_id, text in actual if (family, rule_id, text) not in planned}
    absent = (rule_id for family, rule_id, _ in planned - actual if (family, rule_id) not in replaced)
    return list(dict.fromkeys(absent))


def _identified_rules(plan: Plan) -> Iterator[tuple[int, RuleId, str]]:
    """Yield each rule's family, id and text. An nftables table serves both families, and has the family 0."""
    parts = [(table.family, Plan((table,))) for table in plan.tables]
    for family, part in (*parts, (0, Plan(nft=plan.nft))):
        yield from ((family, rule_id, text) for text in part.rules() for rule_id in find_rule_ids(text))


def _compile_as_written(session: Session, specs: Sequence[AnySpec], known_ids: set[RuleId]) -> Plan:
    """Compile the specs as the release that wrote these rules did, with what the kernel was like then."""
    facts = session.facts
    try:
        session.facts = with_written_rules(facts, known_ids)
        compiler, *_ = earlier.closest_compilers(specs, session.facts_of(specs), known_ids)
        return session.compile_with(compiler, specs)
    finally:
        session.facts = facts


def is_written_by_istio(installed: Plan) -> bool:
    """Return whether istio-iptables wrote the rules. They have no ids, so only probes can judge them."""
    return any(installed.rules()) and not _count_ids(installed)


def _count_ids(plan: Plan) -> Counter[RuleId]:
    return Counter(find_rule_ids("\n".join(plan.rules())))


def _without_newer_rules(absent: list[RuleId], present: set[RuleId]) -> list[RuleId]:
    """Leave out the kill switch if all of it is absent, as in the pods of 0.3.0."""
    if any(rule_id.is_seal for rule_id in present):
        return absent
    return [rule_id for rule_id in absent if not rule_id.is_seal]


def _lost_routing(plan: Plan, installed: Plan) -> Iterator[str]:
    planned = {_essence(entry): entry for entry in plan.routing}
    present = set(map(_essence, installed.routing))
    older_forms = {_purpose(entry) for entry in present - planned.keys()}
    for essence, entry in planned.items():
        if essence in present or _purpose(essence) in older_forms or _is_dispensable(entry):
            continue
        yield f"ip -{entry.family} {entry.ip_object} {entry}"


def _essence(entry: RoutingEntry) -> RoutingEntry:
    """Return an entry without the parts that depend on the release, or on whether systemd runs."""
    if isinstance(entry, PolicyRule):
        return replace(entry, priority=0, protocol=0, message=b"")
    if isinstance(entry, Route):
        return replace(entry, protocol=0, next_hop=0, message=b"")
    return entry


def _purpose(entry: RoutingEntry) -> RoutingEntry:
    """Return what a policy rule has in common with its form in earlier releases, which named no ports."""
    if isinstance(entry, PolicyRule):
        return replace(entry, source_ports=None, ports=None)
    return entry


def _is_dispensable(entry: RoutingEntry) -> bool:
    """Return whether an entry is only a record, or something else does its job."""
    if isinstance(entry, LocalAddress):
        return str(entry.address) in read_routing(entry.family, ROUTE_PROTOCOL).loopback
    if isinstance(entry, PolicyRule):
        return entry.source == LOOPBACK[4] and localnet.is_enabled()  # as 0.1.0 did it
    is_address_marker = entry.kind == "local" and entry.destination.is_single
    return is_address_marker or is_early_demux_marker(entry) or is_table_marker(entry)
