"""The one function that says whether a pod follows a spec."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial

from meshnet.core.compiler import earlier
from meshnet.core.model import value
from meshnet.core.model.errors import MeshnetError, SpecError
from meshnet.core.model.facts import Facts
from meshnet.core.model.plan import Plan
from meshnet.core.model.routing import is_early_demux_marker
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.core.reconciler.read_record import Record, RecordError
from meshnet.core.reconciler.requirements import with_written_rules
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.diagnosis.observe.agreement.packets import find_mismatch, read_pod_rules
from meshnet.diagnosis.observe.agreement.references import (
    recorded_references,
    unrecorded_references,
    with_node_of_rules,
)
from meshnet.host.losses import Losses, find_recorded_losses


class Answer(StrEnum):
    FOLLOWS = "follows"
    DIFFERS = "differs"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Judgement:
    """Whether a pod follows a spec.

    ``mismatch`` describes a packet that the pod treats differently, and ``losses`` has what it has lost since its
    record was written. ``error`` says why the answer is unknown.
    """

    answer: Answer
    mismatch: str = ""
    losses: Losses = Losses()
    error: UnknownStateError | None = None

    @property
    def follows(self) -> bool:
        return self.answer is Answer.FOLLOWS

    @property
    def reason(self) -> str:
        """Why the pod doesn't follow the spec, or "" if it does."""
        if self.error:
            return self.error.message
        if self.mismatch or not self.losses:
            return self.mismatch
        lost = [*(f"the rule {rule_id}" for rule_id in self.losses.rule_ids), *self.losses.routes]
        return f"the pod has lost {printable(lost[0])}"


FOLLOWS = Judgement(Answer.FOLLOWS)


def judge(session: Session, spec: Spec, *, is_starting: bool = False, names_packet: bool = False) -> Judgement:
    """Return whether the session's namespace treats every packet as the spec says, under the facts that it recorded.

    Only a pod that ``is_starting`` needs the rule for its validation container. A lost rule decides without a
    simulation, unless the caller wants a judgement that ``names_packet``. On a node, the caller must limit its time.
    """
    before = session.recorded
    with suppress(SpecError):  # the record may have the fact that is missing
        session.compile(spec)  # for the istio profile, this makes Istio's own rules count as installed
    try:
        installed = session.installed_plan()
        record = session.use_record(installed)
        if record is None:
            return _judge_without_record(session, spec, installed, is_starting)
        return _judge_with_record(session, spec, installed, record, is_starting, names_packet)
    except UnknownStateError as error:
        return Judgement(Answer.UNKNOWN, error=error)
    finally:
        session.recorded = before


def _judge_with_record(
    session: Session, spec: Spec, installed: Plan, record: Record, is_starting: bool, names_packet: bool
) -> Judgement:
    differences = session.changes(spec).differences
    if not differences:
        return FOLLOWS
    losses = _lost_since(session, spec, installed, record)
    lost = Judgement(Answer.DIFFERS, losses=losses)
    if losses and not names_packet:
        return lost
    facts = session.facts_of(spec)
    try:
        references = recorded_references(spec, facts, is_starting)
        mismatch = find_mismatch(read_pod_rules(), spec, facts, references, differences)
    except UnknownStateError:
        if losses:
            return lost
        raise
    if not mismatch:
        return lost if losses else FOLLOWS
    if not record.is_of_this_release and record.describes(spec) and record.matches(installed):
        # That release may have meant the spec this way. But a pod can forge its record, so it isn't proof.
        error = UnknownStateError(f"the record says that release {record.release} wrote these rules, but {mismatch}")
        return Judgement(Answer.UNKNOWN, mismatch, error=error)
    return replace(lost, mismatch=mismatch)


def _lost_since(session: Session, spec: Spec, installed: Plan, record: Record) -> Losses:
    """Return the rules and routes that the writer left, that the spec needs, and that are gone."""
    if not record.is_of_this_release:  # another release may never have had them
        return Losses()
    losses = find_recorded_losses(session.compile(spec), installed)
    if not losses or record.describes(spec):
        return losses
    try:
        recorded_losses = find_recorded_losses(session.compile(record.load_spec()), installed)
    except (RecordError, MeshnetError):
        return Losses()
    return losses & recorded_losses


def _judge_without_record(session: Session, spec: Spec, installed: Plan, is_starting: bool) -> Judgement:
    """Judge a pod of the istio profile, of Istio, or of a release before 0.9.0."""
    rule_ids = set(find_rule_ids("\n".join(installed.rules())))
    session.recorded = with_written_rules(Facts(session.facts.families), rule_ids)
    differences = session.changes(spec).differences
    if not differences:
        return FOLLOWS
    for plan in _earlier_plans(session, spec, rule_ids):
        differences = min(differences, session.changes_to(plan).differences, key=len)
        if not differences:
            return FOLLOWS  # true of most pods after an upgrade, so it must not take a simulation
    rules = read_pod_rules()
    facts = with_node_of_rules(session.facts_of(spec), spec, rules)
    references = unrecorded_references(spec, facts, is_starting, rule_ids)
    mismatch = find_mismatch(rules, spec, facts, references, differences)
    return Judgement(Answer.DIFFERS, mismatch) if mismatch else FOLLOWS


def _earlier_plans(session: Session, spec: Spec, rule_ids: set[RuleId]) -> Iterator[Plan]:
    if spec.profile == "istio" or not rule_ids:
        return
    for release in earlier.possible_releases(rule_ids):
        plan = session.compile_with(partial(earlier.compile_as, release), spec)
        yield plan
        if any(map(is_early_demux_marker, plan.routing)):  # 0.2.0 left that sysctl alone
            routing = tuple(entry for entry in plan.routing if not is_early_demux_marker(entry))
            yield value.replace(plan, routing=routing)
