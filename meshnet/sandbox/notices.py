"""Print meshnet's messages beside a command's own output, without ever holding up the command's traffic.

The proxy prints from its event loop. If nobody reads standard error, as behind a pager, the messages wait here.
"""

from __future__ import annotations

import contextlib
import select
import sys
from collections import deque

MAX_WAITING_LINES = 1000

_waiting: deque[str] = deque(maxlen=MAX_WAITING_LINES)


def print_notice(line: str) -> None:
    """Print a message to stderr once it has room, with ``meshnet:`` to distinguish it from the command's output."""
    _waiting.append(line)
    while _waiting and _has_room():
        _print(_waiting.popleft())


def flush_notices() -> None:
    """Print the messages that are still waiting, however long that takes."""
    while _waiting:
        _print(_waiting.popleft())


def _has_room() -> bool:
    poll = select.poll()
    try:
        poll.register(sys.stderr, select.POLLOUT)
    except (OSError, TypeError, ValueError):  # it isn't a file
        return True
    return bool(poll.poll(0))


def _print(line: str) -> None:
    with contextlib.suppress(OSError):  # a closed stderr must not end the proxy
        print(f"meshnet: {line}", file=sys.stderr, flush=True)
