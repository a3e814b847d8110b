"""Changes to files on a node: as values that can be shown first, and carried out so that they survive a power cut.

Whatever is written is on the disk before it gets its name. So a runtime, also one that starts after a power cut, sees
the old file or the new one.
"""

from __future__ import annotations

import contextlib
import difflib
import hashlib
import os
import shutil
import tempfile

from meshnet.kernel.locks import acquire_lock
from meshnet.model.errors import BusyError, NotReady
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

PROGRAM = "meshnet-cni"
VERSIONS = ".meshnet-cni-"
"""Prefix of the folders that hold a version of the plugin. A link named ``meshnet-cni`` leads into one of them.

A plugin that runs holds a shared lock on its folder (``scripts/pack/launcher.c``).
"""

TEMPORARY = ".meshnet-half."
LOCK_SECONDS = 30.0

CALL_SECONDS = 20.0
"""No call of the plugin takes longer."""


@value
class Write:
    """Give a file the text ``after``, with mode and owner of ``like``; otherwise only root may read it.

    ``before`` is its text now. A secret text isn't shown.
    """

    path: str
    after: str
    note: str
    before: str = ""
    like: str = ""
    secret: bool = False


@value
class Rename:
    path: str
    target: str
    note: str


@value
class Remove:
    """Remove a file, a link, or a folder with all that is in it."""

    path: str
    note: str


@value
class CopyPlugin:
    """Copy a packed plugin to a folder of plugins, beside the version that is in use, and switch to it."""

    packed: str
    path: str
    note: str


Step = Write | Rename | Remove | CopyPlugin


def carry_out(step: Step) -> None:
    """OSError. NotReady when somebody has changed a file since the step was planned."""
    match step:
        case Write():
            _write(step)
        case Rename():
            os.replace(step.path, step.target)
            _sync(os.path.dirname(step.target))
        case Remove():
            _remove(step.path)
        case CopyPlugin():
            _copy_plugin(step)


def difference(step: Step) -> str:
    """Return what a step changes in a text, as ``diff -u`` shows it."""
    if not isinstance(step, Write) or step.secret:
        return ""
    before, after = step.before.splitlines(), step.after.splitlines()
    old = step.path if step.before else "/dev/null"
    return "\n".join(difflib.unified_diff(before, after, old, step.path, lineterm=""))


@contextlib.contextmanager
def locked(folder: str) -> Iterator[None]:
    """Keep other installers out of a folder, and nerdctl, which takes the same lock. BusyError."""
    if not os.path.isdir(folder):
        yield
        return
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        acquire_lock(fd, LOCK_SECONDS, f"{folder}: another program is changing the networks")
        yield
    finally:
        os.close(fd)


def read_text(path: str) -> str:
    """OSError, NotReady."""
    with open(path, "rb") as file:
        content = file.read()
    try:
        return content.decode("utf-8")
    except UnicodeDecodeError as error:
        raise NotReady(f"{path} is not UTF-8 (byte {error.start})") from None


def names_in(folder: str) -> list[str]:
    """Return the sorted names of all files in a folder; none if it doesn't exist."""
    try:
        return sorted(os.listdir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return []


def version_in_use(folder: str) -> str:
    """Return the name of the version that the link to the plugin leads to; empty if there is none of ours."""
    link = f"{folder}/{PROGRAM}"
    version = os.path.dirname(os.readlink(link)) if os.path.islink(link) else ""
    return version if version.startswith(VERSIONS) else ""


def digest(folder: str) -> str:
    """Return twelve digits for all that is in a folder: names, contents, links, and which files are executable."""
    found = hashlib.sha256()
    for place, folders, files in os.walk(folder):
        folders.sort()
        for name in sorted(files):
            path = f"{place}/{name}"
            found.update(path.removeprefix(folder).encode() + b"\0")
            if os.path.islink(path):
                found.update(os.readlink(path).encode())
                continue
            with open(path, "rb") as file:
                found.update(b"x" if os.fstat(file.fileno()).st_mode & 0o111 else b"-")
                found.update(hashlib.file_digest(file, "sha256").digest())
    return found.hexdigest()[:12]


def _write(step: Write) -> None:
    if os.path.lexists(step.path) and read_text(step.path) != step.before:
        raise NotReady(f"{step.path} was changed a moment ago")
    folder = os.path.dirname(step.path)
    fd, temporary = tempfile.mkstemp(prefix=TEMPORARY, dir=folder)
    try:
        with open(fd, "wb") as file:
            if step.like:
                status = os.stat(step.like)
                os.fchown(fd, status.st_uid, status.st_gid)
                os.fchmod(fd, status.st_mode & 0o7777)
            file.write(step.after.encode())
            file.flush()
            os.fsync(fd)
        os.replace(temporary, step.path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    _sync(folder)


def _copy_plugin(step: CopyPlugin) -> None:
    """Keep the version before, which a runtime may just be starting, and older ones that still run."""
    os.makedirs(step.path, exist_ok=True)
    previous = version_in_use(step.path)
    copy = tempfile.mkdtemp(prefix=VERSIONS, dir=step.path)
    version = os.path.basename(copy)
    shutil.copytree(step.packed, copy, symlinks=True, dirs_exist_ok=True)
    for folder, _, files in os.walk(copy):
        for path in (f"{folder}/{name}" for name in files):
            if not os.path.islink(path):
                _sync(path)
        _sync(folder)
    os.symlink(f"{version}/{PROGRAM}", f"{copy}.link")
    os.replace(f"{copy}.link", f"{step.path}/{PROGRAM}")
    _sync(step.path)
    for name in names_in(step.path):
        if name.startswith(VERSIONS) and name not in (version, previous):
            with contextlib.suppress(BusyError):
                _remove(f"{step.path}/{name}", patience=0)


def _remove(path: str, patience: float = CALL_SECONDS) -> None:
    """BusyError if a plugin in the folder still runs after ``patience`` seconds."""
    if os.path.islink(path) or not os.path.isdir(path):
        os.unlink(path)
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        acquire_lock(fd, patience, f"{path}: the plugin is still running")
        shutil.rmtree(path)
    finally:
        os.close(fd)


def _sync(path: str) -> None:
    """Wait until a file or folder is on the disk."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
