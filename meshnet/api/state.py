"""What is applied to a namespace, and whether its kernel still agrees."""

from __future__ import annotations

import dataclasses

from meshnet.api.inputs import as_namespace_ref, with_container
from meshnet.checks.status import StatusChecks
from meshnet.core.compiler.summary import summarise
from meshnet.core.kernel import debug
from meshnet.core.kernel.host_signs import may_be_host
from meshnet.core.kernel.netns import NamespaceRef, open_namespace, require_capabilities
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.plan import ChangeSet
from meshnet.core.model.spec_origin import SpecOrigin
from meshnet.core.model.text import printable
from meshnet.core.reconciler.record import pod_spec
from meshnet.core.reconciler.session import Session
from meshnet.host.applied_specs import active
from meshnet.host.change_results import describe_changes
from meshnet.host.status import read_status
from meshnet.host.status_report import Status
from meshnet.host.store import read_store
from meshnet.host.store_format import StoredSpec
from meshnet.host.user_files import File
from meshnet.judge.answer import judge
from meshnet.judge.specs import with_origin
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
        if result.unstored or _has_spec_of_pod(session, result):
            result = _with_judgement(session, result)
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


def _has_spec_of_pod(session: Session, result: Status) -> bool:
    is_single = [spec.kind for spec in result.specs] == ["Interception"]
    return is_single and not result.unknown and pod_spec(active(session).specs) is not None


def _with_judgement(session: Session, result: Status) -> Status:
    """Let the judgement decide whether a pod is in sync."""
    try:
        judgement = judge(session)
    except MeshnetError as error:  # its rules show no spec
        debug.log_discarded(error)
        return _with_warnings(session, result)
    result = _with_warnings(session, result, judgement.changed_facts)
    in_sync = None if judgement.error else judgement.follows
    specs = tuple(dataclasses.replace(entry, in_sync=in_sync) for entry in result.specs)
    result = dataclasses.replace(result, specs=specs, differences=())
    if result.unstored:
        spec = judgement.spec
        summary = summarise(spec, session.facts_of(spec), may_be_host=may_be_host(session.namespace))
        has_record = judgement.origin is SpecOrigin.RECORD
        unstored = dataclasses.replace(result.unstored, summary=summary, is_complete=in_sync, has_record=has_record)
        result = dataclasses.replace(result, unstored=unstored)
    if judgement.error:
        return dataclasses.replace(result, unknown=judgement.reason)
    if judgement.follows:
        return result
    # What apply would change says nothing about another program's rule.
    lines = () if judgement.culprit else judgement.differences
    differences = describe_changes(session, ChangeSet(differences=lines)).differences
    return dataclasses.replace(result, differences=differences, mismatch="" if judgement.losses else judgement.reason)


def _with_warnings(session: Session, result: Status, notes: tuple[str, ...] = ()) -> Status:
    warnings = (notice.text for notice in session.notices if notice.is_warning)
    return dataclasses.replace(result, warnings=tuple(dict.fromkeys((*result.warnings, *warnings, *notes))))
