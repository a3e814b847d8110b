"""Remove meshnet's rules without breaking open connections.

A drain stops intercepting new connections, waits for the intercepted ones to close, and then removes the remaining
rules. Those rules keep conntrack active in the namespace. Without conntrack, the next segment of a redirected
connection would reach the application, which has no socket for it.
"""

from __future__ import annotations

import time

from meshnet.kernel import conntrack, netns
from meshnet.model.plan import Plan
from meshnet.model.value import replace
from meshnet.reconciler.changes import describe_changes
from meshnet.reconciler.connections import connection_matcher, draining_plan
from meshnet.reconciler.session import Session

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import NamespaceRef
    from meshnet.reconciler.changes import Changes
    from meshnet.reconciler.connections import ConnectionMatcher
    from meshnet.reconciler.session import BackendOption

POLL_INTERVAL_SECONDS = 0.25


def drain(
    location: NamespaceRef, backend: BackendOption, timeout: float, progress: Callable[[int], None] = lambda _: None
) -> Changes:
    """Wait up to ``timeout`` seconds for intercepted connections to close, then remove meshnet's rules.

    ``progress`` is called whenever the number of open connections changes. The remaining rules are kept if the timeout
    expires, or if another process applies a spec during the wait (the namespace is unlocked while waiting).
    """
    with Session(location, backend) as session:
        installed = session.own_plan()
        matcher = connection_matcher(installed)
        receipt = session.apply_plan(draining_plan(installed))
        drained = session.own_plan()
    deadline = time.monotonic() + timeout
    last_count = -1
    while (open_count := _count_open(location, matcher)) and time.monotonic() < deadline:
        if open_count != last_count:
            last_count = open_count
            progress(open_count)
        time.sleep(POLL_INTERVAL_SECONDS)
    with Session(location, backend) as session:
        superseded = session.own_plan() not in (drained, Plan())
        if open_count or superseded:
            return replace(describe_changes(session, receipt.changes), left_open=open_count, superseded=superseded)
        return describe_changes(session, session.remove().changes)


def _count_open(location: NamespaceRef, matcher: ConnectionMatcher) -> int:
    """Count the intercepted connections that are still open."""
    with netns.open_namespace(location) as namespace, namespace.entered():
        connections = [entry for family in (4, 6) for entry in conntrack.list_entries(family)]
    return sum(entry.open and matcher.matches(entry) for entry in connections)
