"""Follow the list files of stored specs, and never load one that is still being written."""

from __future__ import annotations

import enum
import fcntl
import os
import signal
import stat
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from meshnet.core.model.errors import UsageError
from meshnet.core.model.host_spec import EMPTY_MARKER, HostSpec, ListFile
from meshnet.core.spec.host import list_files, map_lists, validate_host
from meshnet.host.store_format import StoredSpec
from meshnet.host.user_files import read_list

QUIET_SECONDS = 0.25
"""How long a file must stay unchanged. A script that appends line by line closes it in between."""


class Signature(NamedTuple):
    device: int
    inode: int
    size: int
    changed_ns: int
    is_regular: bool


class Unfinished(enum.Enum):
    RECENT = enum.auto()
    OPEN = enum.auto()


def signature(path: str | Path) -> Signature | None:
    """Return a value that changes with a file, or None if it can't be found."""
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return Signature(status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns, stat.S_ISREG(status.st_mode))


def state(path: str, last: object) -> Signature | Unfinished | None:
    """Like ``signature``, but a file that differs from its ``last`` state must also be finished."""
    current = signature(path)
    if current is None or current == last or not current.is_regular:
        return current
    if abs(time.time() - current.changed_ns / 1e9) < QUIET_SECONDS:
        return Unfinished.RECENT
    return Unfinished.OPEN if _has_writer(path) else current


def _has_writer(path: str) -> bool:
    """Return whether a process has the file open for writing, in which case the kernel refuses a read lease."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY), "rb") as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # sent if a writer comes now. SIGIO would be fatal
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except BlockingIOError:
        return _is_on_local_file_system(path)
    except OSError:  # no leases here
        return False
    return False


def _is_on_local_file_system(path: str) -> bool:
    """Return False for NFS and SMB, which refuse a lease even for a file that nobody writes."""
    device = Path(path).stat().st_dev
    mounts = (line.split() for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines())
    types = {
        fields[fields.index("-") + 1] for fields in mounts if fields[2] == f"{os.major(device)}:{os.minor(device)}"
    }
    return types.isdisjoint(("nfs", "nfs4", "cifs", "smb3"))


def locations(entry: StoredSpec) -> dict[str, str]:
    """Return the absolute path of each list, by its path in the spec. A spec from no file has no relative lists."""
    if not isinstance(entry.spec, HostSpec):
        return {}
    paths = {file.path: Path(entry.path).parent / file.path for _, file in list_files(entry.spec)}
    return {name: str(path) for name, path in paths.items() if path.is_absolute()}


def uses(entries: Iterable[StoredSpec], path: str) -> list[ListFile]:
    """Return each use that the specs make of the list at an absolute path."""
    return [
        file
        for entry in entries
        if isinstance(entry.spec, HostSpec)
        for _, file in list_files(entry.spec)
        if locations(entry).get(file.path) == path
    ]


def describe_names(before: Iterable[StoredSpec], after: Iterable[StoredSpec], path: str) -> str:
    """Return how many names came and went in a list, or "" for a list of addresses."""
    for old, new in zip(uses(before, path), uses(after, path), strict=True):
        if old != new and old.domains is not None and new.domains is not None:
            added, removed = new.domains.changes_since(old.domains)
            return f"{added:,} {'name' if added == 1 else 'names'} added and {removed:,} removed"
    return ""


def read_finished(path: str, expected: object, *, of_domains: bool = False) -> ListFile | None:
    """Read a list in the ``expected`` state, or return None if it is changing. Raises UsageError or SpecError."""
    if expected is Unfinished.RECENT:
        return None
    if expected is Unfinished.OPEN:
        raise UsageError(f"{path} is still open for writing")
    content = read_list(Path(), path, of_domains=of_domains)
    return content if signature(path) == expected else None


def emptied_error(path: str) -> UsageError:
    hint = f"restore the file\nor, to empty the list on purpose, write the line `{EMPTY_MARKER}` in it"
    return UsageError(f"{path} is empty or has only comments, as after a failed download", hint)


def with_list(entry: StoredSpec, path: str, content: ListFile) -> StoredSpec:
    """Return the entry with new content for a list, or the same entry. Raises UsageError or SpecError."""
    names = {name for name, location in locations(entry).items() if location == path}

    def update(old: ListFile) -> ListFile:
        if old.path not in names or old.of_domains != content.of_domains:
            return old
        if old.count and content.looks_failed:
            raise emptied_error(path)
        return old.with_content(content)

    if not isinstance(entry.spec, HostSpec) or (spec := map_lists(entry.spec, update)) == entry.spec:
        return entry
    return StoredSpec(validate_host(spec), entry.path, entry.facts)
