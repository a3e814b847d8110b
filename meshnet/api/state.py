"""What is applied to a namespace, and whether its kernel still agrees."""

from __future__ import annotations

import dataclasses

from meshnet.api.differences import judge_and_report
from meshnet.api.inputs import as_namespace_ref, with_container
from meshnet.api.known_specs import recorded_spec, spec_of_rules, with_origin
from meshnet.checks.status import StatusChecks
from meshnet.core.compiler.summary import summarise
from meshnet.core.kernel import debug
from meshnet.core.kernel.host_signs import may_be_host
from meshnet.core.kernel.netns import NamespaceRef, open_namespace, require_capabilities
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.spec import Spec
from meshnet.core.model.text import printable
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.diagnosis.observe.agreement.judge import Answer, Judgement
from meshnet.host.applied_specs import active
from meshnet.host.change_results import Changes, describe_changes
from meshnet.host.losses import find_losses, is_written_by_istio
from meshnet.host.status import read_status
from meshnet.host.status_report import Status
from meshnet.host.store import read_store
from meshnet.host.store_format import Stored, StoredSpec
from meshnet.host.user_files import File
from meshnet.service.watch.emptied_lists import list_problems


def status(*, netns: File | None = None, pid: int | None = None, container: str | None = None) -> Status:
    """Return the applied specs, whether the kernel still matches them, their proxies and their rules' counts.

    for spec in meshnet.status().specs:
        print(spec.name, spec.in_sync, [rule.connections for rule in spec.rules])
    """
    pid = with_container(netns, pid, container)
    with Session(as_namespace_ref(netns, pid)) as session:
        checks = StatusChecks(session)
        result = read_status(session, list_problems, checks.host_problems)
        if result.unstored:
            result = _with_spec_of_pod(session, result)
        elif result.differences and len(result.specs) == 1:
            result = _with_stored_pod(session, result)
        return checks.complete(result)


def stored_specs(
    *, netns: File | None = None, pid: int | None = None, container: str | None = None
) -> tuple[AnySpec, ...]:
    """Return the applied specs, with absolute paths to their lists."""
    return tuple(map(with_origin, _read_entries(as_namespace_ref(netns, with_container(netns, pid, container)))))


def stored_spec(
    name: str, *, netns: File | None = None, pid: int | None = None, container: str | None = None
) -> AnySpec:
    """Return an applied spec, with absolute paths to its lists. Raises UsageError if none has that name."""
    ref = as_namespace_ref(netns, with_container(netns, pid, container))
    entries = {entry.name: entry for entry in _read_entries(ref)}
    if name not in entries:
        hint = f"use one of {', '.join(entries)}" if entries else "no spec is stored. See `meshnet status`"
        raise UsageError(f"{ref} has no spec named {printable(name)}", hint=hint)
    return with_origin(entries[name])


def _read_entries(ref: NamespaceRef) -> tuple[StoredSpec, ...]:
    require_capabilities(("CAP_NET_ADMIN",), "reading the applied specs")
    with open_namespace(ref) as namespace:
        return tuple(read_store(namespace).specs)


def _with_stored_pod(session: Session, result: Status) -> Status:
    """Take back the differences of a pod that follows its stored spec all the same."""
    spec = pod_spec(active(session).specs)
    if spec is None or session.installed_plan().backends != (session.backend,):
        return result
    if not judge_and_report(session, spec).follows:
        return result
    specs = tuple(dataclasses.replace(entry, in_sync=True) for entry in result.specs)
    return dataclasses.replace(result, specs=specs, differences=())


def _with_spec_of_pod(session: Session, result: Status) -> Status:
    """Judge a pod without a stored spec by its record, or else by the spec that its rules add up to."""
    assert result.unstored is not None
    try:
        recorded = recorded_spec(session)
        spec = recorded or spec_of_rules(session)
        if spec is None:
            return result
        judgement = judge_and_report(session, spec)
        changes = describe_changes(session, session.changes(spec))
        is_drifted = _is_drifted(session, spec, judgement, changes)
    except MeshnetError as error:
        debug.log_discarded(error)
        return result
    summary = summarise(spec, session.facts_of(spec), may_be_host=may_be_host(session.namespace))
    if judgement.error and not is_drifted:
        return dataclasses.replace(result, unknown=judgement.reason)
    unstored = dataclasses.replace(
        result.unstored, summary=summary, is_complete=not is_drifted, has_record=recorded is not None
    )
    warnings = (*result.warnings, *changes.warnings, *(changes.notices if recorded else ()))
    differences = changes.differences if is_drifted else ()
    return dataclasses.replace(result, unstored=unstored, differences=differences, warnings=warnings)


def _is_drifted(session: Session, spec: Spec, judgement: Judgement, changes: Changes) -> bool:
    if session.recorded is not None:
        return judgement.answer is Answer.DIFFERS
    # A spec that was recovered from Istio's own rules only approximates them.
    if not changes.differences or is_written_by_istio(session.installed_plan()):
        return False
    return judgement.answer is Answer.DIFFERS or bool(find_losses(session, (spec,), Stored()))
