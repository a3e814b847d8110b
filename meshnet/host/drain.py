"""Remove meshnet's rules without breaking open connections.

A drain stops intercepting new connections, waits for the intercepted ones to close, and then removes the remaining
rules. Removing all rules at once would turn off NAT in the namespace. Packets of redirected connections would then
reach the application instead of the proxy, and the connections would be reset.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from meshnet.core.kernel import netns
from meshnet.core.kernel.netlink import conntrack, tracked
from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model.errors import UsageError
from meshnet.core.model.plan import without_record
from meshnet.core.model.value import replace
from meshnet.core.reconciler.conntrack.affected import ConnectionMatcher, connection_matcher, draining_plan
from meshnet.core.reconciler.kernel_access import EMPTY_PLAN
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import applied_specs, confirm
from meshnet.host.change_results import Changes, describe_changes

POLL_INTERVAL_SECONDS = 0.25


def drain(
    namespace_ref: NamespaceRef,
    backend: BackendOption,
    timeout: float,
    progress: Callable[[int], None] = lambda _: None,
    name: str | None = None,
) -> Changes:
    """Stop intercepting new connections, wait for the open ones to close, then remove the rest of meshnet's rules.

    The last step is skipped if the wait exceeds ``timeout`` seconds, or if another process applies a spec meanwhile.
    ``progress`` is called with the number of open connections whenever it changes. Connections aren't told apart by
    spec, so ``name`` must be the only one.
    """
    with Session(namespace_ref, backend) as session:
        if name is not None:
            require_only_spec(applied_specs.without(session, name), name)
        tracked.require_listing()  # otherwise no connection would seem to be open
        installed = session.installed_plan()
        matcher = connection_matcher(installed)
        first_stage = applied_specs.remove_all(session, draining_plan(without_record(installed)))
        confirm.cancel_rollback(session)
        remaining_rules = session.installed_plan()
    deadline = time.monotonic() + timeout
    last_count = None
    while (open_count := _count_open(namespace_ref, matcher)) and time.monotonic() < deadline:
        if open_count != last_count:
            last_count = open_count
            progress(open_count)
        time.sleep(POLL_INTERVAL_SECONDS)
    with Session(namespace_ref, backend) as session:
        superseded = session.installed_plan() not in (remaining_rules, EMPTY_PLAN)
        if open_count or superseded:
            return replace(describe_changes(session, first_stage), left_open=open_count, superseded=superseded)
        return describe_changes(session, applied_specs.remove_all(session))


def require_only_spec(update: applied_specs.Update, name: str) -> None:
    if update.specs:
        others = ", ".join(spec.name for spec in update.specs)
        raise UsageError(
            f"cannot drain only {name}, because other specs are applied: {others}",
            hint="remove it without draining, or drain all specs",
        )
    update.preview()  # refuses if rules of unknown specs would go too


def _count_open(namespace_ref: NamespaceRef, matcher: ConnectionMatcher) -> int:
    """Count the intercepted connections that are still open."""
    with netns.open_namespace(namespace_ref) as namespace, namespace.entered():
        connections = [entry for family in (4, 6) for entry in conntrack.list_entries(family)]
    return sum(entry.open and matcher.matches(entry) for entry in connections)
