"""Find what a host has lost of its specs, as after a firewall reload, for ``verify`` and doctor."""

from __future__ import annotations

from collections.abc import Sequence

from meshnet.core.compiler.draft import KEEP_NAT_RULE
from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.model.errors import MeshnetError, StoreError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import Plan
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.doctor.checks.lost_rules import is_deciding
from meshnet.diagnosis.observe.active_rules import RuleDumps
from meshnet.host import applied_specs
from meshnet.host.store import read_store
from meshnet.host.store_format import Stored
from meshnet.judge.losses import Losses, find_losses, is_written_by_istio

MAX_LOST_RULES = 1000


def find_host_losses(session: Session, specs: Sequence[AnySpec]) -> Losses | None:
    """Return the rules and routes that are gone, or None if Istio wrote the rules, which then have no ids."""
    session.compile(specs)  # for the istio profile, this makes Istio's own rules count as installed
    if is_written_by_istio(session.installed_plan()):
        return None
    try:
        return find_losses(session, specs, read_store(session.namespace))
    except StoreError:
        return Losses()


def read_lost_rules(namespace: Namespace, stored: Stored, dumps: RuleDumps) -> tuple[str, ...]:
    """Return their ids. If the rules can't be read, nothing is known to be lost."""
    if not stored.specs or _are_all_listed(stored, dumps):
        return ()
    try:
        with namespace.entered(), Session(CURRENT_NAMESPACE) as session:
            update = applied_specs.active(session)
            if not update.changes().differences:
                return ()
            plan = session.compile(update.specs)
            installed = session.installed_plan()
            lost = (_needed_ids(plan) - _ids(installed)) | _for_moved_containers(plan, installed, update.facts)
    except MeshnetError as error:
        debug.log_discarded(error)
        return ()
    # An earlier release may never have had some of the plan's rules.
    applied_ids = {rule_id.without_cgroup for rule_id in stored.rule_ids}
    is_current = not _predates_seal(stored, plan)
    ids = {rule_id for _, rule_id in lost if rule_id in applied_ids or (is_current and is_deciding(rule_id))}
    return tuple(sorted(str(rule_id) for rule_id in ids if not rule_id.log_group))[:MAX_LOST_RULES]


def _predates_seal(stored: Stored, plan: Plan) -> bool:
    """Return whether a release without the seal applied the specs. Rules that it never had aren't lost."""
    planned_ids = applied_specs.rule_ids(plan)
    was_sealed = any(rule_id.is_seal for rule_id in stored.rule_ids)
    is_sealed = any(rule_id.is_seal for rule_id in planned_ids)
    return is_sealed and not was_sealed


def _are_all_listed(stored: Stored, dumps: RuleDumps) -> bool:
    """Nearly always true, and it saves compiling the specs and reading the rules again."""
    applied = {rule_id for rule_id in stored.rule_ids if not rule_id.log_group}
    if not applied or any(entry.facts.containers for entry in stored.specs):
        return False

    def lists_all(text: str) -> bool:
        return applied <= {rule_id.base for rule_id in find_rule_ids(text)}

    by_family = ("".join(variant.text for variant in state.variants) for state in dumps.iptables)
    return lists_all(dumps.nft_text) or all(map(lists_all, by_family))


def _for_moved_containers(plan: Plan, installed: Plan, facts: Facts) -> set[tuple[int, RuleId]]:
    """The rule for a container's earlier MAC address has the same id."""
    text = "\n".join(installed.rules()).lower()
    macs = [link.mac for sender in facts.containers for link in sender.links if link.mac not in text]
    rules = (rule for rule in plan.rules() if any(mac in rule.lower() for mac in macs))
    return {(4, rule_id.base) for rule in rules for rule_id in find_rule_ids(rule)}


def _needed_ids(plan: Plan) -> set[tuple[int, RuleId]]:
    """No new connection needs the jump to a chain whose only rule keeps NAT enabled."""
    ids = _ids(plan)
    for family in (4, 6):
        idle = {(family, RuleId("nat.out.entry")), (family, KEEP_NAT_RULE)}
        if idle == {(number, name) for number, name in ids if number == family and name.is_within("nat.out")}:
            ids -= idle
    return ids


def _ids(plan: Plan) -> set[tuple[int, RuleId]]:
    """A recreated cgroup is another finding, so its id doesn't count."""
    parts = [(table.family, Plan((table,))) for table in plan.tables]
    parts += [(4, Plan(nft=plan.nft)), (6, Plan(nft=plan.nft))]
    return {(family, rule_id.without_cgroup) for family, part in parts for rule_id in applied_specs.rule_ids(part)}
