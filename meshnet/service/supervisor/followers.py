"""Let a change wait until the running proxies have the new policy.

Each supervisor keeps a locked file with the time of the store that it has passed on. A change waits for that time or
a later one, so two supervisors never wait for each other.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path

from meshnet.core.kernel.netns import Namespace
from meshnet.host import store

WAIT_SECONDS = 10.0
POLL_SECONDS = 0.02
TIME_BYTES = 8


def store_time(namespace: Namespace) -> int:
    """Return when the store last changed, or 0 if there is none."""
    try:
        return store.store_path(namespace).stat().st_ctime_ns
    except OSError:
        return 0


class Follower:
    """A supervisor's file. If it can't be written, no change waits for this supervisor."""

    def __init__(self, namespace: Namespace) -> None:
        self._path = store.DIRECTORY.with_name(f"{_prefix(namespace)}{os.getpid()}")
        self._fd = -1
        self._time = -1

    def report(self, followed: int) -> None:
        """Record the ``store_time`` from before the store was read."""
        if followed == self._time or not store.is_private(self._path.parent):
            return
        with contextlib.suppress(OSError):
            if self._fd < 0:
                self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.pwrite(self._fd, followed.to_bytes(TIME_BYTES), 0)
            self._time = followed

    def close(self) -> None:
        if self._fd >= 0:
            self._path.unlink(missing_ok=True)
            os.close(self._fd)
        self._fd = -1


def await_followers(namespace: Namespace) -> Iterator[str]:
    """Wait for the other supervisors, and yield a warning for each that takes too long. Don't hold the lock."""
    changed = store_time(namespace)
    deadline = time.monotonic() + WAIT_SECONDS
    prefix = _prefix(namespace)
    if not changed or not store.is_private():
        return
    for path in store.DIRECTORY.parent.glob(f"{prefix}*"):
        pid = path.name.removeprefix(prefix)
        while pid != str(os.getpid()) and _is_behind(path, changed) and store_time(namespace):
            if time.monotonic() > deadline:
                yield f"the proxy that process {pid} runs still decides by the previous specs. Check its log"
                break
            time.sleep(POLL_SECONDS)


def _is_behind(path: Path, changed: int) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        if not (data := file.read(TIME_BYTES)):
            return False
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int.from_bytes(data) < changed
        path.unlink()  # its supervisor was killed
    return False


def _prefix(namespace: Namespace) -> str:
    return f"follower.{namespace.device}.{namespace.inode}."
