"""The specs that are applied to a network namespace: one file for each namespace, which only root can reach.

A change needs the namespace's lock. Reading doesn't, because a file is only ever replaced whole. The format is in
``store_format.py``.

Each ``apply`` and ``remove`` deletes the files of namespaces that are certainly gone. Before Linux 6.18, and in a
container, it searches ``/proc`` for them, and deletes nothing if it can't inspect every process. Before Linux 5.14
there is no cookie, so a new namespace can't be told from a dead one with the same inode. Outside the namespace of
process 1, meshnet then uses a file only if the namespace still has one of its rules or routes.

The file is ``DEVICE.INODE.COOKIE.json``. ``stat -Lc %d.%i /proc/self/ns/net`` prints the first two numbers, and the
third is the namespace's ``SO_NETNS_COOKIE``.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple, cast

from meshnet.core.kernel import debug, netns_life
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace
from meshnet.core.kernel.process.locks import LOCK_DIRECTORIES, UNWRITABLE_ERRNOS, NamespaceLock
from meshnet.core.model.errors import MeshnetError, StoreError
from meshnet.core.reconciler.session import Session
from meshnet.host import store_format
from meshnet.host.store_format import Owner, Stored
from meshnet.host.store_format import StoredSpec as StoredSpec

DIRECTORY = Path(LOCK_DIRECTORIES[0], "specs")
FILE_NAME = re.compile(r"\d+\.(\d+)\.\d+\.(json|new)")
MAX_HEADER_BYTES = 4096
MAX_READ_BYTES = 1 << 20
REMEDY = "run `meshnet remove`, which removes all of meshnet's rules, and apply each spec again"


def store_path(namespace: Namespace) -> Path:
    """Inode numbers are reused, and a file that can't be read can't say whose it is. So the name has the cookie."""
    return DIRECTORY / f"{namespace.device}.{namespace.inode}.{netns_life.cookie(namespace)}.json"


def read_store(namespace: Namespace) -> Stored:
    """Return what is stored, which may be nothing. Raises StoreError if that is unknown."""
    data = _read_content(namespace)
    if data is None:
        return Stored()
    try:
        owner = store_format.decode_owner(data)
        current = _owner(namespace)
        has_rebooted = bool(owner.boot and current.boot) and owner.boot != current.boot
        if has_rebooted or owner.cookie != current.cookie:
            return Stored()  # left by a dead namespace with the same inode number
        stored = store_format.decode(data)
    except store_format.NewerVersion as error:
        raise StoreError(f"{store_path(namespace)} {error}", hint=f"upgrade meshnet\nor {REMEDY}") from error
    except ValueError as error:
        raise StoreError(f"the applied specs in {store_path(namespace)} are damaged: {error}", hint=REMEDY) from error
    return stored if owner.cookie or _is_surely_the_same(namespace) else Stored()


def _is_surely_the_same(namespace: Namespace) -> bool:
    """Without a cookie, only meshnet's own traces tell a namespace from a new one. The host's is never replaced."""
    if netns_life.belongs_to_init(namespace):
        return True
    with namespace.entered(), Session(CURRENT_NAMESPACE, "nftables", lock=False) as session:
        installed = session.installed_plan()
    return bool(installed.backends or installed.routing)


def read_bytes(namespace: Namespace) -> bytes | None:
    """Return the namespace's file, or None if there is none or the store belongs to another user."""
    content = _read_content(namespace)
    return None if content is None else bytes(content)


def _read_content(namespace: Namespace) -> store_format.Content | None:
    """Like ``read_bytes``, but map a large file, because most readers never look at its lists."""
    path = store_path(namespace)
    try:
        if not is_private():
            return None
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.EINVAL, "not a regular file")
            return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) if status.st_size > MAX_READ_BYTES else file.read()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StoreError(f"cannot read the applied specs in {path}: {error.strerror}", hint=REMEDY) from error


def encode(namespace: Namespace, stored: Stored) -> bytes | None:
    return None if stored == Stored() else store_format.encode(_owner(namespace), stored)


class Replacement:
    """New content for a namespace's file, or None to delete it. A context manager that discards it unless committed.

    Entering takes the disk space, so that the caller can change the rules knowing that ``commit`` will work.
    ``problem`` says why nothing can be stored here, as with a read-only /run. It is an error instead if a file exists,
    because that file would then be wrong.
    """

    def __init__(self, namespace: Namespace, data: bytes | None) -> None:
        self._path = store_path(namespace)
        self._draft = self._path.with_suffix(".new")
        self._data = data
        self._is_needless = False
        self.problem = ""

    def __enter__(self) -> Replacement:
        try:
            if self._data is not None:
                self._write_draft(self._data)
            elif self._exists() and not os.access(DIRECTORY, os.W_OK):
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        except OSError as error:
            self.__exit__()
            self._is_needless = error.errno == errno.ENOSPC and self._exists() and self._path.read_bytes() == self._data
            if self._is_needless:  # so that a service can restart on a full disk
                return self
            self.problem = f"cannot write to {DIRECTORY}: {error.strerror}"
            if error.errno not in UNWRITABLE_ERRNOS or self._exists():
                hint = f"make room in {DIRECTORY.parents[1]}, and check that it is writable"
                raise StoreError(f"{self.problem}, so nothing was changed", hint=hint) from error
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):
            if is_private():
                self._draft.unlink(missing_ok=True)

    def commit(self) -> None:
        if self._is_needless:
            return
        try:
            if self._data is not None and not self.problem:
                self._draft.replace(self._path)
            elif self._exists():
                self._path.unlink()
        except OSError as error:
            raise StoreError(f"cannot replace {self._path}: {error.strerror}", hint="delete it by hand") from error

    def _exists(self) -> bool:
        return is_private() and os.path.lexists(self._path)

    def _write_draft(self, data: bytes) -> None:
        if is_private(DIRECTORY.parent):  # which the lock has created
            DIRECTORY.mkdir(0o700, exist_ok=True)
        if not is_private():
            raise PermissionError(errno.EPERM, "it is missing, or other users can write to it")
        self._draft.unlink(missing_ok=True)
        with open(os.open(self._draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())


def forget_dead_namespaces(alive: Namespace | None = None) -> None:
    """Delete the files of namespaces that are certainly gone. Nothing depends on this, so it never fails."""
    with contextlib.suppress(OSError):
        files = [file for file in _files() if alive is None or file.inode != alive.inode]
        sees_all = netns_life.sees_all_namespaces()
        own = netns_life.pid_namespace()
        if sees_all:
            searched = [file for file in files if not file.owner.handle]
            dead = [file for file in files if file.owner.handle and netns_life.is_stale(file.owner.handle)]
        else:  # a search proves nothing if the writer saw processes that are hidden here
            searched = [file for file in files if file.owner.pid_namespace == own]
            dead = []
        unused = netns_life.dead_namespaces({file.inode for file in searched}) if searched else set()
        for file in (*dead, *(file for file in searched if file.inode in unused)):
            _forget(file)


class _File(NamedTuple):
    path: Path
    inode: int
    owner: Owner


def _files() -> Iterator[_File]:
    if not is_private():
        return
    for path in DIRECTORY.iterdir():
        if name := FILE_NAME.fullmatch(path.name):
            with contextlib.suppress(OSError, ValueError, store_format.NewerVersion):
                yield _File(path, int(name[1]), _read_owner(path))


def _forget(file: _File) -> None:
    """A new namespace may have the inode number by now, so take its lock and look again."""
    with debug.suppress(OSError, ValueError, MeshnetError, store_format.NewerVersion):
        identity = SimpleNamespace(device=file.path.name.partition(".")[0], inode=file.inode, ref=CURRENT_NAMESPACE)
        with NamespaceLock(cast("Namespace", identity), timeout=0):
            if _read_owner(file.path) == file.owner:
                file.path.unlink()


def _read_owner(path: Path) -> Owner:
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return store_format.decode_owner(file.readline(MAX_HEADER_BYTES))


def _owner(namespace: Namespace) -> Owner:
    return Owner(
        netns_life.boot_id(), netns_life.cookie(namespace), netns_life.pid_namespace(), netns_life.handle(namespace)
    )


def is_private(directory: Path | None = None) -> bool:
    """Return whether a directory of the store exists, and only this user can write to it and to meshnet's directory."""
    try:
        statuses = [path.lstat() for path in (DIRECTORY.parent, directory or DIRECTORY)]
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return False
    return all(
        stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o022
        for status in statuses
    )
