"""Messages for standard error that never block the proxy and never flood the log."""

from __future__ import annotations

import contextlib
import os
import select
import time
from collections.abc import Callable

STDERR_FD = 2
INTERVAL_SECONDS = 10.0


def print_line(text: str, fd: int = STDERR_FD) -> None:
    """Write one short line to ``fd``. Drop it if the file is full or closed."""
    # O_NONBLOCK would also affect every other process that shares the file.
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    with contextlib.suppress(OSError):
        if poll.poll(0):
            os.write(fd, text.encode(errors="replace")[: select.PIPE_BUF - 1] + b"\n")


class LimitedLog:
    """Prints at most one line per ``interval`` for each kind of event, and counts the others."""

    def __init__(self, write: Callable[[str], None] = print_line, interval: float = INTERVAL_SECONDS) -> None:
        self._write = write
        self._interval = interval
        self._next_line_at: dict[str, float] = {}
        self._suppressed: dict[str, int] = {}

    def warn(self, kind: str, message: str) -> None:
        """Print ``message``, unless one of this ``kind`` was printed recently. Kinds must come from a fixed set."""
        now = time.monotonic()
        if now < self._next_line_at.get(kind, now):
            self._suppressed[kind] = self._suppressed.get(kind, 0) + 1
            return
        self._next_line_at[kind] = now + self._interval
        suppressed = self._suppressed.pop(kind, 0)
        self._write(f"sidecar: {message}" + (f" ({suppressed} more since the last such line)" if suppressed else ""))
