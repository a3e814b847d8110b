"""Remove without breaking captured connections: capture nothing new, wait until they have ended, remove the rest.

The rules that stay meanwhile keep conntrack at work in the namespace. Without them the next segment of a redirected
connection would go to the application, which knows nothing of it.
"""

from __future__ import annotations

import time

from meshnet.kernel import conntrack, netns
from meshnet.model.plan import Plan
from meshnet.model.value import replace
from meshnet.reconciler.captures import captures_of, without_captures
from meshnet.reconciler.changes import changes_of
from meshnet.reconciler.session import Session

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import NamespaceRef
    from meshnet.reconciler.captures import Captures
    from meshnet.reconciler.changes import Changes
    from meshnet.reconciler.session import BackendOption

STEP = 0.25
"""Seconds between two counts."""


def drain(
    place: NamespaceRef, backend: BackendOption, patience: float, progress: Callable[[int], None] = lambda _: None
) -> Changes:
    """Remove everything that is ours, after waiting at most ``patience`` seconds for captured connections to end.

    ``progress`` is called with the number of open ones whenever it changes. The namespace isn't locked meanwhile: if
    somebody applies a spec, its rules stay.
    """
    with Session(place, backend) as session:
        own = session.own_plan()
        captures = captures_of(own)
        receipt = session.apply_plan(without_captures(own))
        drained = session.own_plan()
    deadline = time.monotonic() + patience
    last_count = -1
    while (count := _count_open(place, captures)) and time.monotonic() < deadline:
        if count != last_count:
            last_count = count
            progress(count)
        time.sleep(STEP)
    with Session(place, backend) as session:
        superseded = session.own_plan() not in (drained, Plan())
        if count or superseded:
            return replace(changes_of(session, receipt.changes), left_open=count, superseded=superseded)
        return changes_of(session, session.remove().changes)


def _count_open(place: NamespaceRef, captures: Captures) -> int:
    """Return how many captured connections are open."""
    with netns.open_namespace(place) as namespace, namespace.entered():
        connections = [entry for family in (4, 6) for entry in conntrack.list_entries(family)]
    return sum(entry.open and captures.includes(entry) for entry in connections)
