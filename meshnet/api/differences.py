"""Compare a namespace with its specs for ``diff``. For a pod, the judgement decides whether that is a fault."""

from __future__ import annotations

from meshnet.core.model.plan import ChangeSet
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.value import replace
from meshnet.core.reconciler.apply import RULES_ONLY
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import CLASH_WARNING
from meshnet.host.applied_specs import Update
from meshnet.host.change_results import Changes, describe_changes
from meshnet.judge.answer import judge


def describe_differences(update: Update, origin: SpecOrigin = SpecOrigin.ARGUMENT) -> Changes:
    """Return what ``apply`` would change, and for a pod whether it follows its spec."""
    session = update.session
    changes = update.changes()
    if not changes.empty and update.lacks_only_clash_rules():
        changes = ChangeSet()
        session.warn(f"the last apply {CLASH_WARNING}")
    spec = pod_spec(update.specs)
    if spec is None:
        return describe_changes(session, changes)
    if not changes.empty:
        changes = session.preview(update.specs, RULES_ONLY)  # with the lines of the record
    judgement = judge(session, spec, origin)
    return replace(
        describe_changes(session, changes),
        follows=None if judgement.error else judgement.follows,
        mismatch=judgement.reason,
        has_losses=bool(judgement.losses),
    )
