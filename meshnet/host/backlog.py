"""Tell ``status`` what the supervisors were asked for, and have not put in force.

Each supervisor keeps a file, which counts only while it is locked. A unit's folder or spec has its own file, because
``systemctl reload`` applies it in another process, which leaves its failures there for the service to retry.
The files that a folder has pending also count after their watch has ended, because they are still not in force.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import BinaryIO

from meshnet.core.kernel import debug, netns_life
from meshnet.core.kernel.netns import Namespace, open_namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.host import store

RESERVED_BYTES = 4096
"""A file takes this space at the start, because a full /run is one of the problems that it must report."""

MAX_BYTES = 1 << 20
READ_ATTEMPTS = 3
FOLDER_SUFFIX = ".folder"
RELOAD_FAILED = "the last reload failed: "
ABANDONED = (
    "no watch is retrying this. Correct it and run `meshnet watch --dir FOLDER --once`, "
    "or give up all specs with `meshnet remove`"
)


@dataclass(frozen=True, slots=True)
class Unmet:
    """Something that was asked for and is not in force. ``spec`` is a spec's name, a file's name or empty."""

    spec: str
    problem: str


@dataclass(frozen=True, slots=True)
class Backlog:
    """The work that a supervisor still owes.

    For a folder, ``pending`` names the files to try again, and is empty if it couldn't be listed. ``applied`` names
    the files whose specs were in force after the attempt, and ``is_start`` says whether that was the service's start.
    """

    unmet: tuple[Unmet, ...] = ()
    pending: tuple[str, ...] = ()
    applied: tuple[str, ...] = ()
    is_start: bool = False


class BacklogFile:
    """The file of this supervisor, or of a unit's ``folder`` or spec. Without a writable /run, it stays in memory."""

    def __init__(self, namespace: Namespace, folder: Path | None = None) -> None:
        name = _folder_name(folder) if folder else os.urandom(4).hex()
        self._path = store.DIRECTORY.with_name(_prefix(namespace) + name)
        self._file: BinaryIO | None = None
        self._backlog = Backlog()
        self._is_saved = False

    def open(self) -> None:
        """Create and lock the file. A folder's file keeps what a killed predecessor has left in it."""
        if self._file or not store.is_private(self._path.parent):
            return
        with debug.suppress(OSError):
            self._file = _open(self._path, os.O_RDWR | os.O_CREAT)
            fcntl.flock(self._file, fcntl.LOCK_SH)
            self._is_saved = os.fstat(self._file.fileno()).st_size > 0

    def read(self) -> Backlog:
        """Return the backlog, which another process may have replaced."""
        if self._file and self._is_saved:
            with debug.suppress(OSError, ValueError):
                self._backlog = _read(self._file)
        return self._backlog

    def write(self, backlog: Backlog) -> None:
        """Replace the backlog. After a failure, the next call tries again."""
        if self._is_saved and backlog == self._backlog:
            return
        self.open()
        self._backlog = backlog
        self._is_saved = False
        if self._file:
            with debug.suppress(OSError):
                _write(self._file, backlog)
                self._is_saved = True

    def close(self) -> None:
        if self._file is None:
            return
        with self._file, debug.suppress(OSError):
            if not (self.read().pending or _is_held(self._file)):  # another watch of the folder may hold it
                self._path.unlink()
        self._file = None


def hand_over(namespace: Namespace, folder: Path, backlog: Backlog) -> None:
    """Give the result of a reload to the service that watches the folder or spec, if there is one."""
    path = store.DIRECTORY.with_name(_prefix(namespace) + _folder_name(folder))
    if store.is_private(path.parent):
        with debug.suppress(OSError), _open(path, os.O_RDWR) as file:
            _write(file, backlog)


@contextlib.contextmanager
def as_reload(spec_path: Path) -> Iterator[None]:
    """Tell the unit that runs this spec in the current namespace, if any, whether the block has applied it."""

    def report(*unmet: Unmet) -> None:
        with debug.suppress(MeshnetError, OSError, ValueError), open_namespace() as namespace:
            hand_over(namespace, spec_path, Backlog(unmet))

    try:
        yield
    except (MeshnetError, OSError) as error:
        report(Unmet(spec_path.name, RELOAD_FAILED + describe_error(error)))
        raise
    report()


def read_unmet(namespace: Namespace) -> list[Unmet]:
    """Return what the supervisors owe. Raises OSError or ValueError if that is unknown."""
    unmet: list[Unmet] = []
    for path in _paths(namespace):
        with contextlib.suppress(FileNotFoundError), _open(path, os.O_RDONLY) as file:
            if not path.stat().st_size:  # its supervisor has yet to lock it
                continue
            if _is_held(file):
                unmet += _read(file).unmet
            elif path.suffix == FOLDER_SUFFIX:
                unmet += _abandoned(namespace, _read(file))
            else:
                with debug.suppress(OSError):
                    path.unlink()  # its supervisor was killed
    return list(dict.fromkeys(unmet))


def forget_abandoned(namespace: Namespace) -> None:
    """Delete the backlogs of the supervisors that have ended."""
    for path in _paths(namespace):
        with debug.suppress(OSError), _open(path, os.O_RDONLY) as file:
            if path.stat().st_size and not _is_held(file):
                path.unlink()


def _abandoned(namespace: Namespace, backlog: Backlog) -> list[Unmet]:
    # Without a cookie, the file may be that of a dead namespace with the same inode.
    is_same_namespace = netns_life.cookie(namespace) or netns_life.belongs_to_init(namespace)
    if not (backlog.pending and is_same_namespace):
        return []
    return [Unmet("", f"{unmet.problem}; {ABANDONED}") for unmet in backlog.unmet]


def _paths(namespace: Namespace) -> list[Path]:
    directory = store.DIRECTORY.parent
    return sorted(directory.glob(f"{_prefix(namespace)}*")) if store.is_private(directory) else []


def parse_backlog(data: bytes) -> Backlog:
    """Return the backlog in a file's content. Raises ValueError if it is invalid."""
    try:
        document = json.loads(data)
        return Backlog(
            tuple(Unmet(str(entry["spec"]), str(entry["problem"])) for entry in document["unmet"]),
            tuple(map(str, document["pending"])),
            tuple(map(str, document["applied"])),
            bool(document["is_start"]),
        )
    except (TypeError, LookupError, RecursionError) as error:
        raise ValueError("invalid backlog") from error


def _open(path: Path, flags: int) -> BinaryIO:
    return open(os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600), "rb", buffering=0)


def _read(file: BinaryIO) -> Backlog:
    for _ in range(READ_ATTEMPTS):
        size = min(os.fstat(file.fileno()).st_size, MAX_BYTES)
        with contextlib.suppress(ValueError):  # it may be being written
            return parse_backlog(os.pread(file.fileno(), size, 0))
    raise ValueError(f"a backlog file in {store.DIRECTORY.parent} is damaged")


def _write(file: BinaryIO, backlog: Backlog) -> None:
    size = max(os.fstat(file.fileno()).st_size, RESERVED_BYTES)
    data = json.dumps(asdict(backlog)).encode().ljust(size)
    os.posix_fallocate(file.fileno(), 0, len(data))
    os.pwrite(file.fileno(), data, 0)


def _is_held(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(file, fcntl.LOCK_UN)
    return False


def _prefix(namespace: Namespace) -> str:
    return f"backlog.{namespace.device}.{namespace.inode}.{netns_life.cookie(namespace)}."


def _folder_name(folder: Path) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:24] + FOLDER_SUFFIX
