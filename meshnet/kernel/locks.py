"""Locks with a time limit, among them the one that keeps two meshnet processes out of each other's namespace."""

from __future__ import annotations

import errno
import fcntl
import posix
import time

from meshnet.model.errors import BusyError, ToolError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace

LOCK_DIRECTORIES = ("/run/meshnet", "/run/meshnet/locks")
"""Only root may write here. A lock on the namespace itself could be taken by every process inside."""

UNWRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class NamespaceLock:
    """A context manager: the only meshnet process that works in a namespace, whatever name or path it was opened by.

    BusyError after ``timeout`` seconds. Processes started inside hold the lock too: after a ``kill -9`` a restore may
    still be running, and nobody may look before it ends.

    Without a writable /run there is no lock, and ``missing`` says why. That is the case in an init container, which is
    alone in its pod, and for users other than root.
    """

    __slots__ = ("_fd", "_folder", "_name", "_timeout", "_where", "warning")

    def __init__(self, namespace: Namespace, timeout: float = 10.0) -> None:
        self._name = f"{namespace.device}.{namespace.inode}"
        self._where = namespace.ref
        self._timeout = timeout
        self._folder = self._fd = -1
        self.warning = ""

    def __enter__(self) -> NamespaceLock:
        try:
            self._folder = _open_folder()
            self._fd = self._lock()
            _remove_stale(self._folder, self._name)
        except OSError as error:
            self._close()
            if error.errno not in UNWRITABLE:
                raise ToolError(f"can't write a lock file in {LOCK_DIRECTORIES[-1]}: {error.strerror}") from error
            self.warning = f"no lock: {LOCK_DIRECTORIES[-1]}: {error.strerror}"
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self._fd >= 0:
            _remove(self._folder, self._name)
            fcntl.flock(self._fd, fcntl.LOCK_UN)  # closing alone would leave it to a child that still runs
        self._close()

    def _lock(self) -> int:
        deadline = time.monotonic() + self._timeout
        while True:
            fd = posix.open(
                self._name,
                posix.O_RDWR | posix.O_CREAT | posix.O_NOFOLLOW | posix.O_CLOEXEC,
                0o600,
                dir_fd=self._folder,
            )
            try:
                left = max(0.0, deadline - time.monotonic())
                acquire_lock(fd, left, f"another meshnet process is working in {self._where}")
                if _is_named(fd, self._folder, self._name):
                    posix.set_inheritable(fd, True)
                    return fd
            except BaseException:
                posix.close(fd)
                raise
            posix.close(fd)  # the process before us has removed it

    def _close(self) -> None:
        for fd in (self._fd, self._folder):
            if fd >= 0:
                posix.close(fd)
        self._fd = self._folder = -1


def acquire_lock(fd: int, timeout: float, busy: str) -> None:
    """Take an exclusive flock on an open file within ``timeout`` seconds. BusyError with the words of ``busy``."""
    deadline = time.monotonic() + timeout
    pause = 0.002
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except BlockingIOError as error:
            left = deadline - time.monotonic()
            if left <= 0:
                raise BusyError(
                    f"{busy}, waited {timeout:.3g} s", hint="try again; `lslocks` shows who it is"
                ) from error
            time.sleep(min(pause, left))
            pause = min(pause * 2, 0.05)


def _open_folder() -> int:
    for folder in LOCK_DIRECTORIES:
        if not posix.access(folder, posix.F_OK):
            _create(folder)
        fd = posix.open(folder, posix.O_RDONLY | posix.O_DIRECTORY | posix.O_NOFOLLOW | posix.O_CLOEXEC)
        status = posix.fstat(fd)
        if status.st_uid != posix.geteuid() or status.st_mode & 0o022:
            posix.close(fd)
            raise PermissionError(errno.EPERM, f"{folder} can be written by other users")
        if folder != LOCK_DIRECTORIES[-1]:
            posix.close(fd)
    return fd


def _create(folder: str) -> None:
    try:
        posix.mkdir(folder, 0o700)
    except FileExistsError:
        return  # by another process, a moment ago


def _remove(folder: int, name: str) -> None:
    try:
        posix.unlink(name, dir_fd=folder)
    except FileNotFoundError:
        return  # somebody has cleared /run


def _is_named(fd: int, folder: int, name: str) -> bool:
    """Return whether an open file is still the one that its name leads to."""
    try:
        named = posix.stat(name, dir_fd=folder, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return (named.st_dev, named.st_ino) == (posix.fstat(fd).st_dev, posix.fstat(fd).st_ino)


def _remove_stale(folder: int, own: str) -> None:
    """Remove the files of processes that were killed: nobody holds a lock on them."""
    for name in posix.listdir(folder):
        if name == own:
            continue
        try:
            fd = posix.open(name, posix.O_RDONLY | posix.O_NOFOLLOW | posix.O_CLOEXEC, dir_fd=folder)
        except OSError:
            continue  # removed meanwhile
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_named(fd, folder, name):
                posix.unlink(name, dir_fd=folder)
        except BlockingIOError:
            pass  # in use
        finally:
            posix.close(fd)
