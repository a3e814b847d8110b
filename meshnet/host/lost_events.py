"""Tell ``status`` how many events the supervisors of a namespace have lost.

Each keeps its count in a locked file. It couldn't answer on a socket while it waits for the lock that ``status`` holds.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path

from meshnet.core.kernel.netns import Namespace
from meshnet.host import store

COUNT_BYTES = 8


class LossFile:
    def __init__(self, namespace: Namespace) -> None:
        self._prefix = _prefix(namespace)
        self._path = store.DIRECTORY.with_name(f"{self._prefix}{os.urandom(4).hex()}")
        self._fd = -1
        self._count = -1

    def update(self, count: int) -> None:
        """Write the count. After a failure, the next call tries again."""
        if count == self._count or not store.is_private(self._path.parent):
            return
        with contextlib.suppress(OSError):
            if self._fd < 0:
                _read_counts(self._prefix)
                self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.pwrite(self._fd, count.to_bytes(COUNT_BYTES), 0)
            self._count = count

    def close(self) -> None:
        if self._fd >= 0:
            self._path.unlink(missing_ok=True)
            os.close(self._fd)
        self._fd = -1


def read_lost_events(namespace: Namespace) -> int | None:
    """Return the sum for the running supervisors, or None if it is unknown."""
    with contextlib.suppress(OSError):
        if store.is_private(store.DIRECTORY.parent):
            return sum(_read_counts(_prefix(namespace)))
    return None


def _read_counts(prefix: str) -> list[int]:
    """Return each file's count, and delete the files of supervisors that were killed."""
    return [_read_count(path) for path in store.DIRECTORY.parent.glob(f"{prefix}*")]


def _read_count(path: Path) -> int:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        if data := file.read(COUNT_BYTES):
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return int.from_bytes(data)
            path.unlink()
    return 0


def _prefix(namespace: Namespace) -> str:
    return f"lost.{namespace.device}.{namespace.inode}."
