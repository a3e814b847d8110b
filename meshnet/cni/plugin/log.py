"""The plugin's log, written to standard error and to a size-limited file."""

from __future__ import annotations

import fcntl
import os
import time

from meshnet.cni.plugin.config import LOG_LEVELS
from meshnet.core.model.errors import CniError

MAX_FILE_BYTES = 2 * 1024 * 1024
"""The file is rotated at this size, roughly 10,000 pods. One old file is kept."""

MAX_LINE_LENGTH = 2000
"""Longer lines are truncated, since they may quote annotations of any length."""

MAX_DETAIL_LINES = 20
"""Lines of detail logged per error."""

STDERR_FD = 2


class Logger:
    """Logs lines at ``level`` or above, each starting with ``prefix``.

    If ``file`` cannot be written, it warns once and continues on standard error only.
    """

    def __init__(self, prefix: str = "", level: str = "info", file: str = "") -> None:
        self.prefix = prefix
        self._min_level = LOG_LEVELS.index(level)
        self._file = file

    def debug(self, line: str) -> None:
        self._log("debug", line)

    def info(self, line: str) -> None:
        self._log("info", line)

    def warn(self, line: str) -> None:
        self._log("warn", line)

    def error(self, line: str) -> None:
        self._log("error", line)

    def cni_error(self, container: str, error: CniError) -> None:
        """Log a CNI error with its details and the output of the failed command, if any."""
        detail_lines = f"{error.detail}\n{error.log}".split("\n")[:MAX_DETAIL_LINES]
        for line in (f"{error.code}: {error.message}", *detail_lines):
            if line:
                self.error(f"{container}: {line}" if container else line)

    def _log(self, level: str, line: str) -> None:
        """Log one line, truncated and with unprintable characters escaped."""
        if LOG_LEVELS.index(level) < self._min_level:
            return
        if len(line) > MAX_LINE_LENGTH:
            line = line[: MAX_LINE_LENGTH - 1] + "…"
        if not line.isprintable():
            line = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
        if self.prefix:
            line = f"{self.prefix}: {line}"
        message = f"{level}: {line}\n"
        _write(STDERR_FD, f"meshnet-cni: {message}")
        if not self._file:
            return
        timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        try:
            self._append_to_file(f"{timestamp} {os.getpid()} {message}")
        except OSError as error:
            _write(STDERR_FD, f"meshnet-cni: warn: cannot write log file {self._file}: {error.strerror}\n")
            self._file = ""

    def _append_to_file(self, line: str) -> None:
        """Append a line to the log file, and rotate the file if it is full."""
        # Other users may be able to write to the directory, so don't follow symlinks or block on a FIFO.
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
        fd = os.open(self._file, flags, 0o640)
        try:
            _write(fd, line)
            if os.fstat(fd).st_size > MAX_FILE_BYTES:
                self._rotate(fd)
        finally:
            os.close(fd)

    def _rotate(self, fd: int) -> None:
        """Rename the full log file to ``FILE.1``, unless a concurrent plugin process already has."""
        fcntl.flock(fd, fcntl.LOCK_EX)
        if os.path.samestat(os.stat(self._file, follow_symlinks=False), os.fstat(fd)):
            os.replace(self._file, f"{self._file}.1")


def _write(fd: int, text: str) -> None:
    """Write text to a file descriptor. A failed write to stderr is ignored, so that it cannot abort the request."""
    try:
        os.write(fd, text.encode("utf-8", "backslashreplace"))
    except OSError:
        if fd != STDERR_FD:
            raise
