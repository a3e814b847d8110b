"""Change several specs of a namespace as one. ``meshnet up``, the units and their reloads all do so here."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from meshnet.core.compiler.summary import summarise_all
from meshnet.core.kernel.host_signs import may_be_host
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.reconciler import requirements
from meshnet.core.reconciler.session import Session
from meshnet.host import applied_specs
from meshnet.host.applied_specs import Update, host_names, rule_ids
from meshnet.host.change_results import Changes, describe_changes
from meshnet.host.connection_notices import with_connections
from meshnet.host.reapply import Apply, combine
from meshnet.host.store_format import Stored
from meshnet.host.unfinished import intended_store
from meshnet.service.supervisor.early_listeners import listen_early
from meshnet.service.watch.emptied_lists import with_previous_lists


def apply_set(
    session: Session,
    specs: Sequence[AnySpec],
    apply: Apply,
    *,
    gone: Collection[str] = (),
    is_patient: bool = False,
    reset_connections: bool = False,
) -> Changes:
    """Apply ``specs`` and remove those named in ``gone``, or raise a MeshnetError and change nothing.

    Only the result has to be valid, so two specs can trade their senders. A list whose download has failed keeps its
    applied content. If it ``is_patient``, a missing cgroup or link is left out until a watcher sees it.
    """
    before = intended_store(session)
    checked = [with_previous_lists(spec, before.specs) for spec in specs]
    specs = [spec for spec, _ in checked]
    if is_patient:
        update = _patient_update(session, before, specs, gone)
    else:
        update = applied_specs.add_specs(session, *specs, gone=gone)
    session.warn(*(entry.message for _, entries in checked for entry in entries))
    listen_early(update)
    applied = apply(update)
    summary = summarise_all(specs, update.facts, may_be_host=may_be_host(session.namespace))
    changes = describe_changes(session, applied, summary=summary)
    return with_connections(changes, update.open_connections, reset=reset_connections)


def _patient_update(session: Session, before: Stored, specs: Sequence[AnySpec], gone: Collection[str]) -> Update:
    names = [spec.name for spec in specs]
    kept = (entry for entry in before.specs if entry.name not in {*gone, *names})
    update = combine(session, before, (*kept, *(applied_specs.as_entry(spec, Facts()) for spec in specs)), names)
    _keep_unknown_rules(update)
    return update


def _keep_unknown_rules(update: Update) -> None:
    """Like ``apply``, let no Host delete the rules of an older meshnet, meshnet-init or the CNI plugin.

    Rules of Host specs that are not stored can only come from a saved firewall, so those are replaced.
    """
    if update.before.specs or requirements.interceptions(update.specs):
        return
    installed = update.session.installed_plan()
    if not host_names(rule_ids(installed)):
        Update.check(update, installed, update.session.compile(update.specs))
