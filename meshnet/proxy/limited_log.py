"""Output that never blocks or ends a long-running process, and never floods the log."""

from __future__ import annotations

import contextlib
import io
import os
import select
import stat
import sys
import time
from collections.abc import Callable
from typing import Any

STDOUT_FD = 1
STDERR_FD = 2
INTERVAL_SECONDS = 10.0


class _Losses:
    """Tracks the output that could not be written.

    ``dropped[0]`` counts the lines that were dropped. ``unwritten`` has the rest of a line, by descriptor.
    """

    def __init__(self) -> None:
        self.dropped = memoryview(bytearray(8)).cast("Q")
        self.reported = 0
        self.report_at = 0.0
        self.unwritten: dict[int, bytes] = {}


_losses = _Losses()
os.register_at_fork(after_in_child=_losses.unwritten.clear)


def protect_output() -> None:
    """Make sure that writing to standard output or error neither blocks nor reaches another file."""
    # A client's socket would get the number of a closed stream, and then the proxy's messages.
    while (fd := os.open(os.devnull, os.O_RDWR)) <= STDERR_FD:
        pass
    os.close(fd)
    for fd in (STDOUT_FD, STDERR_FD):
        # A terminal or a shared pipe can block even after poll(2). A new open file has an O_NONBLOCK of its own.
        if os.isatty(fd) or stat.S_ISFIFO(os.fstat(fd).st_mode):
            with contextlib.suppress(OSError):
                reopened = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
                os.dup2(reopened, fd)
                os.close(reopened)


def protect_streams() -> None:
    """Like ``protect_output``, but also for ``sys.stdout`` and ``sys.stderr``. Forked processes share the count."""
    import mmap

    if sys.stdout is not sys.__stdout__:  # a program that embeds the command has its own streams
        return
    protect_output()
    _losses.dropped = memoryview(mmap.mmap(-1, _losses.dropped.nbytes)).cast("Q")
    sys.stdout = _text_stream(STDOUT_FD)
    sys.stderr = _text_stream(STDERR_FD)


class _Stream(io.RawIOBase):
    def __init__(self, fd: int) -> None:
        self._fd = fd

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        lines = bytes(data)
        if not _write_lines(self._fd, lines):
            count_dropped(lines.count(b"\n"))
        return len(lines)


def print_line(text: str, fd: int = STDERR_FD) -> None:
    """Write one short line to ``fd``. Drop and count it if the file is full or closed."""
    if not _write_lines(fd, text.encode(errors="replace")[: select.PIPE_BUF - 1] + b"\n"):
        count_dropped()


def count_dropped(lines: int = 1) -> None:
    _losses.dropped[0] = min(_losses.dropped[0] + lines, sys.maxsize)


def report_dropped(program: str = "meshnet") -> None:
    """Finish a line that was cut short, and say from time to time how many were dropped, once that can be written."""
    for fd in list(_losses.unwritten):
        _write_lines(fd, b"")
    dropped = _losses.dropped[0]
    now = time.monotonic()
    if dropped <= _losses.reported or now < _losses.report_at:
        return
    count = dropped - _losses.reported
    noun = "line" if count == 1 else "lines"
    line = f"{program}: warning: dropped {count} {noun}, because a log was full or closed"
    if _write_lines(STDERR_FD, f"{line}\n".encode()):
        _losses.reported = dropped
        _losses.report_at = now + INTERVAL_SECONDS


def _write_lines(fd: int, lines: bytes) -> bool:
    """Return whether the lines were begun. Their rest is written before any later ones."""
    rest = _write_some(fd, _losses.unwritten.pop(fd, b""))
    is_begun = False
    if not rest:
        rest = _write_some(fd, lines)
        is_begun = len(rest) < len(lines)
        rest = rest if is_begun else b""
    if rest:
        _losses.unwritten[fd] = rest
    return is_begun


def _write_some(fd: int, data: bytes) -> bytes:
    """Write as much as fits without waiting, and return the rest."""
    # O_NONBLOCK would also affect every other process that shares the file.
    poll = select.poll()
    poll.register(fd, select.POLLOUT)
    with contextlib.suppress(OSError):
        while data and poll.poll(0):
            data = data[os.write(fd, data[: select.PIPE_BUF]) :]
    return data


class LimitedLog:
    """Prints at most one line per ``interval`` for each kind of event, and counts the others."""

    def __init__(
        self, write: Callable[[str], None] = print_line, interval: float = INTERVAL_SECONDS, program: str = "sidecar"
    ) -> None:
        self._program = program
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
        count = f" ({suppressed} more since the last such line)" if suppressed else ""
        self._write(f"{self._program}: {message}{count}")

    def warn_of_exception(self, _loop: object, context: dict[str, Any]) -> None:
        """Log an exception that no task has caught. This is an event loop's exception handler."""
        import traceback  # asyncio has loaded it

        lines = traceback.format_exception(context["exception"]) if "exception" in context else []
        self.warn("exception", f"internal error: {context['message']}\n{''.join(lines).rstrip()}")


def _text_stream(fd: int) -> io.TextIOWrapper:
    return io.TextIOWrapper(io.BufferedWriter(_Stream(fd)), "utf-8", "backslashreplace", line_buffering=True)
