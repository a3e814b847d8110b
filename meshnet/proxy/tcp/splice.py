"""Move bulk data from one socket to another without copying it."""

import contextlib
import fcntl
import os

PIPE_BYTES = 1 << 20
"""A pipe has one slot per page of its size, and each packet takes at least one."""

MAX_SPARE_PIPES = 4
"""Each takes two of the process's spare files, and part of its user's quota for pipes."""


class Pipe:
    """The pipe that splice(2) needs. Its length is the number of bytes in it, which must be 0 before a ``fill``."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._size = 0
        with contextlib.suppress(OSError):  # over the user's quota; a small pipe is only slower
            fcntl.fcntl(self._writer, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def __len__(self) -> int:
        return self._size

    def fill(self, source_fd: int, limit: int) -> int:
        """Read like ``recv``, except that nothing is read past an urgent byte."""
        self._size = os.splice(source_fd, self._writer, limit)
        return self._size

    def drain(self, sink_fd: int) -> bytes:
        """Empty the pipe into a socket, and return the data that didn't fit. Raises OSError if the socket is broken."""
        return self.read() if self.send(sink_fd) else b""

    def send(self, sink_fd: int) -> int:
        """Send what a socket takes, and return how many bytes are left. Raises OSError if the socket is broken."""
        try:
            while self._size:
                self._size -= os.splice(self._reader, sink_fd, self._size)
        except BlockingIOError:
            pass
        except OSError:
            self.read()  # the next stream must not get this data
            raise
        return self._size

    def read(self) -> bytes:
        """Empty the pipe, and return its data."""
        data = os.read(self._reader, self._size) if self._size else b""
        self._size = 0
        return data

    def close(self) -> None:
        os.close(self._reader)
        os.close(self._writer)


class SparePipes:
    """Replacements for the pipe that all streams share, so that a stream can keep it while its receiver is busy.

    Copying the data out and in again would undo what splicing saves.
    """

    def __init__(self) -> None:
        self._idle: list[Pipe] = []
        self._opened = 0

    def take(self) -> Pipe | None:
        """Return an empty pipe, or None if all are in use."""
        if not self._idle and self._opened < MAX_SPARE_PIPES:
            with contextlib.suppress(OSError):
                self._idle.append(Pipe())
                self._opened += 1
        return self._idle.pop() if self._idle else None

    def put(self, pipe: Pipe) -> None:
        """Take an empty pipe in return."""
        self._idle.append(pipe)

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()
