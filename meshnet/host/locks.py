"""Locks that a process holds for as long as it runs: a namespace has one watcher, and a spec one supervisor."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.locks import LOCK_DIRECTORIES, NamespaceLock, acquire_lock
from meshnet.core.model.errors import BusyError, MeshnetError

_held_fds: set[int] = set()


def _release_in_child() -> None:
    """Give up the locks, so that a child that outlives a killed supervisor doesn't keep the next one from starting."""
    for fd in _held_fds:
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, fd, inheritable=False)  # a file object still refers to the number
        os.close(null)
    _held_fds.clear()


os.register_at_fork(after_in_child=_release_in_child)


def only_watcher(namespace: Namespace) -> contextlib.AbstractContextManager[int]:
    """Hold the right to watch a namespace. Raises BusyError if there is another watcher."""
    return _held(
        Path(LOCK_DIRECTORIES[0], f"watch.{namespace.device}.{namespace.inode}"),
        lambda pid: BusyError(
            f"another meshnet watch (pid {pid}) already watches {namespace.ref}",
            hint="stop it first, or pass --wait to take over when it ends",
        ),
    )


def only_supervisor(namespace: Namespace, name: str) -> contextlib.AbstractContextManager[int]:
    """Hold the right to run a spec's proxies. Raises BusyError if another process has it."""
    return _held(
        _supervisor_path(namespace, name),
        lambda pid: BusyError(
            f"another meshnet (pid {pid}) already runs the spec {name}", hint="stop it first, or use another name"
        ),
    )


def has_supervisor(namespace: Namespace, name: str) -> bool:
    """Return whether a process runs a spec's proxies. Raises OSError if that is unknown."""
    try:
        with open(os.open(_supervisor_path(namespace, name), os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            acquire_lock(file.fileno(), 0, "")
    except FileNotFoundError:
        return False
    except BusyError:
        return True
    return False


def is_claimed(namespace: Namespace, name: str) -> bool:
    """Return whether another process has taken a spec's lock since this one gave it up, without touching the lock."""
    return os.path.lexists(_supervisor_path(namespace, name))


def supervisor_pids(namespace: Namespace) -> set[int]:
    """Return the processes that have taken the lock of some spec."""
    pattern = _supervisor_path(namespace, "*")
    pids = set()
    for path in pattern.parent.glob(pattern.name):
        with contextlib.suppress(OSError, ValueError):
            pids.add(int(path.read_bytes()))
    return pids


def is_locked(namespace: Namespace) -> bool:
    """Return whether a change of the namespace would have to wait for another process."""
    try:
        with NamespaceLock(namespace, timeout=0):
            return False
    except MeshnetError as error:  # the change itself reports any other error
        return isinstance(error, BusyError)


def _supervisor_path(namespace: Namespace, name: str) -> Path:
    return Path(LOCK_DIRECTORIES[0], f"up.{namespace.device}.{namespace.inode}.{name}")


@contextlib.contextmanager
def _held(path: Path, busy_error: Callable[[str], BusyError]) -> Iterator[int]:
    while True:
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", buffering=0) as file:
            try:
                acquire_lock(file.fileno(), 0, "")
            except BusyError:
                raise busy_error(file.read(16).decode(errors="replace")) from None
            if not os.fstat(file.fileno()).st_nlink:  # the previous holder deleted it
                continue
            file.truncate()
            with contextlib.suppress(OSError):  # a full disk
                file.write(str(os.getpid()).encode())
            _held_fds.add(file.fileno())
            try:
                yield file.fileno()
            finally:
                _held_fds.discard(file.fileno())
                path.unlink(missing_ok=True)
            return
