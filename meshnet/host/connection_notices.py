"""Add to the result of a change which open connections it leaves, and end them on request."""

from __future__ import annotations

from collections.abc import Callable

from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.value import replace
from meshnet.host.change_results import Changes
from meshnet.host.open_connections import OpenConnections, describe

MAX_COUNTED = 20_000
"""Counting must not hold up a busy router. A reset looks at every connection."""


def with_connections(changes: Changes, read: Callable[[], OpenConnections], *, reset: bool, ended: int = 0) -> Changes:
    """Return ``changes`` with the counts. ``ended`` connections were reset before. The rules stay in any case."""
    try:
        connections = read()
        stragglers = connections.stragglers(None if reset else MAX_COUNTED)
        just_ended = connections.end(stragglers) if reset else 0
    except (MeshnetError, OSError) as error:
        problem = f"cannot {'reset' if reset else 'count'} the open connections: {describe_error(error)}"
        return replace(changes, warnings=(*changes.warnings, problem), connections_reset=ended)
    left = len(stragglers) - just_ended
    ended = ended + just_ended
    changes = replace(changes, connections_left=left, connections_reset=ended)
    if not reset:
        notices = (*changes.notices, *describe(stragglers))
        if connections.entry_count > MAX_COUNTED:
            notices += (f"only {MAX_COUNTED} of {connections.entry_count} connections were compared with the rules",)
        return replace(changes, notices=notices)
    failures = [f"could not reset {_count(left)}. A kernel needs CONFIG_INET_DIAG_DESTROY for that"] if left else []
    notices = (*changes.notices, f"reset {_count(ended)}")
    return replace(changes, notices=notices, warnings=(*changes.warnings, *failures))


def end_proxied(read: Callable[[], OpenConnections]) -> int:
    """Reset the proxied TCP connections while the rules can still bring that to their clients. Return how many."""
    try:
        connections = read()
        proxied = [
            straggler for straggler in connections.stragglers() if straggler.way == "proxied" and straggler.inodes
        ]
        return connections.end(proxied)
    except (MeshnetError, OSError):  # ``with_connections`` reports it
        return 0


def _count(number: int) -> str:
    noun = "connection" if number == 1 else "connections"
    return f"{number} open {noun}"
