"""Compare a namespace with its specs for ``diff`` and ``status``. A pod's differences may leave it in sync."""

from __future__ import annotations

from meshnet.core.model.plan import ChangeSet
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import RULES_ONLY
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import CLASH_WARNING, Session
from meshnet.diagnosis.observe.agreement.changed_facts import report_changed_facts
from meshnet.diagnosis.observe.agreement.judge import Answer, Judgement, judge
from meshnet.host.applied_specs import Update
from meshnet.host.change_results import Changes, describe_changes


def describe_differences(update: Update) -> Changes:
    """Return what ``apply`` would change, and for a pod whether it follows its spec all the same."""
    session = update.session
    changes = update.changes()
    if not changes.empty and update.lacks_only_clash_rules():
        changes = ChangeSet()
        session.warn(f"the last apply {CLASH_WARNING}")
    spec = pod_spec(update.specs)
    if spec is None:
        return describe_changes(session, changes)
    if changes.empty:
        return replace(describe_changes(session, changes), follows=True)
    changes = session.preview(update.specs, RULES_ONLY)  # with the lines of the record
    if session.installed_plan().backends != (session.backend,):
        return describe_changes(session, changes)  # rules that are absent, or in another backend, are never in sync
    judgement = judge_and_report(session, spec)
    follows = None if judgement.answer is Answer.UNKNOWN else judgement.follows
    return replace(describe_changes(session, changes), follows=follows, mismatch=judgement.reason)


def judge_and_report(session: Session, spec: Spec, *, names_packet: bool = False) -> Judgement:
    """Judge a pod, and add the facts that have changed to the session's notices."""
    session.use_record()
    report_changed_facts(session, spec)
    return judge(session, spec, names_packet=names_packet)
