"""What is applied to a namespace, and whether its kernel still agrees."""

from __future__ import annotations

import dataclasses

from meshnet.api.inputs import as_namespace_ref, with_container
from meshnet.api.known_specs import spec_of_rules, with_origin
from meshnet.checks.status import StatusChecks
from meshnet.core.compiler.summary import summarise
from meshnet.core.kernel import debug
from meshnet.core.kernel.netns import NamespaceRef, open_namespace, require_capabilities
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.host_spec import AnySpec
from meshnet.core.model.text import printable
from meshnet.core.reconciler.session import Session
from meshnet.host.change_results import describe_changes
from meshnet.host.losses import find_losses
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
            result = _with_spec_of_rules(session, result)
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


def _with_spec_of_rules(session: Session, result: Status) -> Status:
    """Judge a pod without a stored spec by the spec that its rules add up to, if they do."""
    assert result.unstored is not None
    try:
        spec = spec_of_rules(session)
        if spec is None:
            return result
        differences = describe_changes(session, session.changes(spec)).differences
        has_losses = bool(differences and find_losses(session, (spec,), Stored()))
    except MeshnetError as error:
        debug.log_discarded(error)
        return result
    unstored = dataclasses.replace(result.unstored, summary=summarise(spec, session.facts), is_complete=not has_losses)
    # Without a loss, the differences are those between two releases.
    return dataclasses.replace(result, unstored=unstored, differences=differences if has_losses else ())
