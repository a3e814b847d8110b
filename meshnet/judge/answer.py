"""The one function that says whether a pod follows a spec."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

from meshnet.core.model.facts import Facts
from meshnet.core.model.plan import without_record
from meshnet.core.model.rule_id import find_rule_ids
from meshnet.core.model.spec import Spec
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.text import printable
from meshnet.core.reconciler.session import Session
from meshnet.core.reconciler.unreadable import UnknownStateError
from meshnet.judge import packets
from meshnet.judge.changed_facts import report_changed_facts
from meshnet.judge.losses import Losses as Losses
from meshnet.judge.pod_rules import Pod, read_pod
from meshnet.judge.pod_rules import Writer as Writer
from meshnet.judge.specs import find_pod_spec
from meshnet.judge.untouched import has_other_rules
from meshnet.judge.written import Condition, Written, check_written, use_written_facts
from meshnet.judge.written import as_its_writer_read_it as as_its_writer_read_it

CHANGED = "the pod's rules have changed since they were written, as the checksum in its record shows"


class Answer(StrEnum):
    FOLLOWS = "follows"
    DIFFERS = "differs"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Judgement:
    """Whether a pod follows ``spec``, which comes from ``origin``.

    A pod that differs has either ``losses``, or a ``mismatch``, which describes a packet that it treats differently.
    ``culprit`` is another program's rule that causes the mismatch. ``error`` says why the answer is unknown.

    ``differences`` is the diff from the spec's rules under the facts that the pod's rules were written for.
    ``recorded`` has those in its record, and ``changed_facts`` a note for each that is different now.
    ``record_problem`` says why the record was ignored.
    """

    spec: Spec
    origin: SpecOrigin
    answer: Answer = Answer.FOLLOWS
    losses: Losses = Losses()
    mismatch: str = ""
    culprit: str = ""
    error: UnknownStateError | None = None
    writer: Writer = Writer.MESHNET
    differences: tuple[str, ...] = ()
    recorded: Facts | None = None
    changed_facts: tuple[str, ...] = ()
    record_problem: str = ""

    @property
    def follows(self) -> bool:
        return self.answer is Answer.FOLLOWS

    @property
    def reason(self) -> str:
        """Why the pod doesn't follow the spec, or "" if it does."""
        if self.error:
            return self.error.message
        if self.culprit:
            return f"{self.mismatch}; remove or narrow another program's rule: {self.culprit}"
        if not self.losses:
            return self.mismatch
        lost = [*(f"the rule {rule_id}" for rule_id in self.losses.rule_ids), *self.losses.routes]
        return f"the pod has lost {printable(lost[0])}"


def judge(
    session: Session, spec: Spec | None = None, origin: SpecOrigin = SpecOrigin.ARGUMENT, *, is_starting: bool = False
) -> Judgement:
    """Return whether the session's namespace treats every packet as the spec says, under the facts that it recorded.

    Without a spec, this finds the pod's own, and raises UsageError if there is none. Only a pod that ``is_starting``
    needs the rules for its validation container. Changed facts and a damaged record are added to the session's
    notices. On a node, the caller must limit time and memory.
    """
    if spec is None:
        spec, origin = find_pod_spec(session)
    judgement = Judgement(spec, origin)
    before = session.recorded
    try:
        record, record_problem = use_written_facts(session, spec)
        judgement = replace(judgement, recorded=record.facts if record else None, record_problem=record_problem)
        if record:
            judgement = replace(judgement, changed_facts=report_changed_facts(session, spec))
        judgement = replace(judgement, differences=session.changes(spec).differences)
        is_guessed = origin is SpecOrigin.RULES
        if judgement.differences or (record and is_guessed):  # the rules always fit a spec that is read from them
            written = check_written(session, spec, record, is_guessed=is_guessed, is_starting=is_starting)
        else:
            written = Written(Condition.AS_PLANNED, record)
        if written.condition is Condition.AS_PLANNED and not _has_other_rules(session, judgement):
            return judgement
        return _judge_touched_pod(session, judgement, written, is_starting)
    except UnknownStateError as error:
        return replace(judgement, answer=Answer.UNKNOWN, error=error)
    finally:
        session.recorded = before


def _has_other_rules(session: Session, judgement: Judgement) -> bool:
    installed = session.kernel.last_installed
    has_rule_without_id = not all(map(find_rule_ids, without_record(installed).rules()))
    return (bool(judgement.differences) and has_rule_without_id) or has_other_rules(session, installed)


def _judge_touched_pod(session: Session, judgement: Judgement, written: Written, is_starting: bool) -> Judgement:
    differs = replace(judgement, answer=Answer.DIFFERS)
    if written.condition is Condition.DAMAGED:
        return replace(differs, losses=written.losses, mismatch="" if written.losses else CHANGED)
    pod = read_pod(session)
    spec = judgement.spec
    if written.condition is Condition.ABSENT:
        if pod.writer is Writer.MESHNET and written.losses:
            return replace(differs, losses=written.losses)
        mismatch, culprit = packets.compare_other_mesh(pod, spec, session.facts_of(spec), is_starting)
    elif mismatch := _find_own_mismatch(session, judgement, written, pod, is_starting):
        culprit = ""
    else:
        mismatch, culprit = packets.find_diversion(pod, spec)
    answer = Answer.DIFFERS if mismatch else Answer.FOLLOWS
    return replace(judgement, answer=answer, mismatch=mismatch, culprit=culprit, writer=pod.writer)


def _find_own_mismatch(session: Session, judgement: Judgement, written: Written, pod: Pod, is_starting: bool) -> str:
    """Describe a packet that meshnet's own rules treat unlike the spec, or return ""."""
    spec = judgement.spec
    facts = session.facts_of(spec)
    record = written.record
    if written.condition is Condition.AS_PLANNED:
        return ""
    if written.condition is Condition.OTHER:
        return packets.find_mismatch(
            pod, spec, facts, judgement.differences, has_record=record is not None, is_starting=is_starting
        )
    # Each release may do the details in its own way. But a pod can forge its record, so that alone is no proof.
    assert record is not None
    mismatch = packets.find_misdirected_connection(pod, spec, facts)
    if mismatch and not record.is_of_this_release:
        raise UnknownStateError(f"the record says that release {record.release} wrote these rules, but {mismatch}")
    return mismatch
