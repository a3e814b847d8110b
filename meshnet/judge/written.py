"""Step 2: are meshnet's rules and routes as they were written?

The checksum in the pod's record tells. Without a record, the plan of the release that wrote the rules does.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from meshnet.core.compiler import earlier
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import Plan, without_record
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.read_record import Record, RecordError, has_digest
from meshnet.core.reconciler.record import rules_digest
from meshnet.core.reconciler.requirements import with_written_rules
from meshnet.core.reconciler.session import Session
from meshnet.core.spec.recover.fields import ISTIO_RULES
from meshnet.judge.losses import Losses, find_recorded_losses, lost_addresses, lost_cgroups
from meshnet.judge.pod_rules import read_pod
from meshnet.judge.references import VALIDATION_RULE, in_both_profiles, node_of_rules
from meshnet.judge.specs import find_record


class Condition(Enum):
    """What has become of meshnet's rules and routes."""

    AS_PLANNED = auto()  # they are those of the spec
    AS_RECORDED = auto()  # the record says that they are, but this release would write others
    DAMAGED = auto()
    ABSENT = auto()  # no rule has an id
    OTHER = auto()  # nothing is lost, but only a simulation can tell whether they do what the spec says


@dataclass(frozen=True, slots=True)
class Written:
    condition: Condition
    record: Record | None = None
    losses: Losses = Losses()


def use_written_facts(session: Session, spec: Spec) -> tuple[Record | None, str]:
    """Make the session compile with the facts that the pod's rules were written for. Returns as ``find_record``."""
    installed = session.installed_plan()
    record, problem = find_record(session, installed)
    rule_ids = _rule_ids(installed)
    if record:
        session.recorded = record.facts
    elif rule_ids:
        node = node_of_rules(spec, read_pod(session).own_rules) if spec.inbound.excludes_node else ()
        session.recorded = with_written_rules(Facts(session.facts.families, node=node), rule_ids)
    return record, problem


def check_written(
    session: Session, spec: Spec, record: Record | None, *, is_guessed: bool, is_starting: bool
) -> Written:
    """Compare the rules that the session has just read with the spec's. One that ``is_guessed`` comes from them."""
    installed = _own_part(session.kernel.last_installed)
    plan = session.compile(spec)
    if not _rule_ids(installed):
        return Written(Condition.ABSENT, record, find_recorded_losses(plan, installed))
    if losses := lost_cgroups(plan, installed):
        return Written(Condition.DAMAGED, record, losses)
    if record is None:
        return _check_without_record(session, spec, installed, is_starting)
    is_intact = record.matches(installed) and not _is_switched_off(installed)
    is_applied_spec = is_guessed or record.describes(spec)
    if is_guessed and not is_intact and rules_digest(without_record(plan)) != record.rules_digest:
        return Written(Condition.DAMAGED, record, find_recorded_losses(plan, installed))
    if _is_as_planned(installed, plan):
        return Written(Condition.AS_PLANNED, record)
    if is_intact and not is_applied_spec:
        return Written(Condition.OTHER, record)
    losses = lost_addresses(plan) if is_intact else find_recorded_losses(plan, installed)
    if losses and not is_applied_spec:
        losses &= _lost_from_recorded_spec(session, record, installed, losses)
    if losses:
        return Written(Condition.DAMAGED, record, losses)
    if not is_intact:
        return Written(Condition.OTHER, record)
    return Written(Condition.AS_PLANNED if is_guessed else Condition.AS_RECORDED, record)


def as_its_writer_read_it(session: Session, spec: AnySpec) -> AnySpec:
    """Return a spec without the exceptions for Istio's proxy, if the pod's rules predate them."""
    if not isinstance(spec, Spec) or earlier.as_0_5_read_it(spec) == spec:
        return spec
    before = session.recorded
    try:
        record, _ = use_written_facts(session, spec)
        installed = _own_part(session.kernel.last_installed)
        if record or not _rule_ids(installed):
            return spec
        written_spec, _ = _closest_plan(session, spec, installed)
    except MeshnetError:  # the judgement reports what can't be read
        return spec
    finally:
        session.recorded = before
    return written_spec if written_spec.profile == spec.profile else spec


def _lost_from_recorded_spec(session: Session, record: Record, installed: Plan, unknown: Losses) -> Losses:
    """Return what the pod has lost of the spec that it was given, or ``unknown`` if the record lacks that spec."""
    try:
        return find_recorded_losses(session.compile(record.load_spec()), installed)
    except (RecordError, MeshnetError):
        return unknown


def _check_without_record(session: Session, spec: Spec, installed: Plan, is_starting: bool) -> Written:
    """Check a pod of the istio profile, or of a release before 0.9.0."""
    written_spec, plan = _closest_plan(session, spec, installed)
    present = _rule_ids(installed)
    has_validation = any(map(_is_for_validation, present))
    if is_starting and spec.inbound.validation_port and not has_validation:
        return Written(Condition.OTHER)
    if _is_as_planned(installed, plan):
        return Written(Condition.AS_PLANNED)
    if not all(map(_is_for_validation, present - _rule_ids(plan))):
        return Written(Condition.OTHER)  # they were written for another spec, so what they lack isn't lost
    optional: list[tuple[str, ...]] = [(VALIDATION_RULE,), earlier.PASSTHROUGH_GUARDS]
    if written_spec.profile != "istio" and earlier.possible_releases(present):
        optional += earlier.OPTIONAL_GROUPS
    never_written: list[str] = []
    for group in optional:
        if not any(rule_id.is_within(*group) for rule_id in present):
            never_written += group
    missing = find_recorded_losses(plan, installed)
    lost_ids = tuple(rule_id for rule_id in missing.rule_ids if not rule_id.is_within(*never_written))
    losses = Losses(lost_ids, missing.routes)
    return Written(Condition.DAMAGED if losses else Condition.OTHER, losses=losses)


def _closest_plan(session: Session, spec: Spec, installed: Plan) -> tuple[Spec, Plan]:
    """Return the form of the spec, and the plan of any release, that come closest to the installed rules."""
    present = _rule_ids(installed)
    candidates = []
    for variant, plan in _possible_plans(session, spec, present):
        if _is_as_planned(installed, plan):
            return variant, plan
        candidates.append((variant, plan))

    def distance(candidate: tuple[Spec, Plan]) -> tuple[int, int]:
        planned = _rule_ids(candidate[1])
        unexplained = _count_without_validation(present - planned)
        return unexplained + _count_without_validation(planned - present), unexplained

    return min(candidates, key=distance)


def _possible_plans(session: Session, spec: Spec, rule_ids: set[RuleId]) -> Iterator[tuple[Spec, Plan]]:
    profile = "istio" if rule_ids.intersection(ISTIO_RULES) else "meshnet"
    if spec.profile != profile:
        variants = in_both_profiles(spec, session.facts_of(spec))
        spec = next((variant for variant in variants if variant.profile == profile), spec)
    yield spec, session.compile(spec)
    if spec.profile == "istio":
        return
    for variant in dict.fromkeys((spec, earlier.as_0_5_read_it(spec))):
        for release in earlier.possible_releases(rule_ids):
            yield variant, session.compile_with(partial(earlier.compile_as, release), variant)
        if variant != spec:
            yield variant, session.compile(variant)


def _is_as_planned(installed: Plan, plan: Plan) -> bool:
    """Return whether meshnet's rules and routes are the plan's, in whichever variant of iptables."""
    planned = _own_part(plan)
    has_as_many_rules = len(list(installed.rules())) == len(list(planned.rules()))  # which is much quicker to tell
    is_same = has_as_many_rules and has_digest(installed, rules_digest(planned))
    return is_same and not _is_switched_off(installed) and not lost_addresses(plan)


def _is_switched_off(installed: Plan) -> bool:
    return any("dormant" in extra for table in installed.nft for extra in table.extras)


def _own_part(plan: Plan) -> Plan:
    """Return a plan with only the rules that have an id. Like the compiler, this drops a chain without rules."""
    tables = []
    for table in plan.tables:
        chains = (replace(chain, rules=tuple(filter(find_rule_ids, chain.rules))) for chain in table.chains)
        entries = tuple(entry for entry in table.entries if find_rule_ids(entry.rule))
        tables.append(replace(table, chains=tuple(chain for chain in chains if chain.rules), entries=entries))
    nft_tables = []
    for nft_table in plan.nft:
        nft_chains = (replace(chain, rules=tuple(filter(find_rule_ids, chain.rules))) for chain in nft_table.chains)
        nft_tables.append(replace(nft_table, chains=tuple(chain for chain in nft_chains if chain.rules)))
    return replace(plan, tables=tuple(tables), nft=tuple(nft_tables))


def _rule_ids(plan: Plan) -> set[RuleId]:
    return {rule_id.base for rule_id in find_rule_ids("\n".join(plan.rules()))}


def _is_for_validation(rule_id: RuleId) -> bool:
    return rule_id.is_within(VALIDATION_RULE)


def _count_without_validation(rule_ids: set[RuleId]) -> int:
    """Each release has put these rules elsewhere, and ``inject --cni`` adds them to a spec."""
    return sum(not _is_for_validation(rule_id) for rule_id in rule_ids)
