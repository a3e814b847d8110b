"""File changes on a node, represented as steps that can be previewed and then executed.

Files are synced to disk before they are renamed into place, so a runtime sees either the old or the new file, even
after a power cut. Each version of the plugin has its own directory, and the ``meshnet-cni`` symlink points into the
active one.
"""

from __future__ import annotations

import contextlib
import difflib
import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from meshnet.cni.config_file import read_config_file
from meshnet.core.kernel.process.locks import acquire_lock
from meshnet.core.model.errors import BusyError, NotReady

BINARY_NAME = "meshnet-cni"
VERSION_DIR_PREFIX = ".meshnet-cni-"
"""Prefix of the directories that each hold one plugin version. The ``meshnet-cni`` symlink points into the active one.

A running plugin holds a shared lock on its directory (see ``scripts/pack/launcher.c``).
"""

TEMP_PREFIX = ".meshnet-half."
LOCK_TIMEOUT_SECONDS = 30.0

MAX_PLUGIN_RUN_SECONDS = 20.0
"""Upper bound on how long one plugin process runs."""


@dataclass(frozen=True, slots=True)
class Write:
    """A step that changes a file's text from ``before`` to ``after``.

    Mode and owner are copied from the file ``permissions_from``; without it, only root can read the file. ``secret``
    hides the text from previews. ``in_folder`` creates the file's directory if necessary.
    """

    path: str
    after: str
    description: str
    before: str = ""
    permissions_from: str = ""
    secret: bool = False
    in_folder: bool = False

    @property
    def target(self) -> str:
        """The file to replace. A link is kept, so that its owner's updates still arrive. A secret never follows one."""
        if self.secret or not os.path.islink(self.path):
            return self.path
        return os.path.realpath(self.path)


@dataclass(frozen=True, slots=True)
class Rename:
    path: str
    target: str
    description: str


@dataclass(frozen=True, slots=True)
class Remove:
    """A step that removes a file, a symlink or a directory tree. ``in_folder`` also removes an emptied parent."""

    path: str
    description: str
    in_folder: bool = False


@dataclass(frozen=True, slots=True)
class CopyPlugin:
    """A step that copies the plugin from ``build_dir`` into the CNI binary directory ``path`` and activates it."""

    build_dir: str
    path: str
    description: str


Step = Write | Rename | Remove | CopyPlugin


def execute_step(step: Step, check_plugin: Callable[[str], None] | None = None) -> None:
    """Execute a step. Raises NotReady if the file has changed since planning, and OSError on I/O errors.

    ``check_plugin`` gets the path of a copied plugin, and can raise an error to keep it from being activated.
    """
    match step:
        case Write():
            _write(step)
        case Rename():
            os.replace(step.path, step.target)
            _sync(os.path.dirname(step.target))
        case Remove():
            _remove(step.path, wait_seconds=MAX_PLUGIN_RUN_SECONDS)  # a running plugin may still need these files
            if step.in_folder:
                with contextlib.suppress(OSError):  # it holds other programs' plugins
                    os.rmdir(os.path.dirname(step.path))
        case CopyPlugin():
            _copy_plugin(step, check_plugin)


def format_diff(step: Step) -> str:
    """Return the unified diff of a Write step, or "" for secret files and other steps."""
    if not isinstance(step, Write) or step.secret:
        return ""
    before = step.before.splitlines()
    after = step.after.splitlines()
    old_path = step.path if step.before else "/dev/null"
    return "\n".join(difflib.unified_diff(before, after, old_path, step.path, lineterm=""))


@contextlib.contextmanager
def lock_directory(directory: str) -> Iterator[None]:
    """Lock a CNI configuration directory. Other meshnet installers and nerdctl take the same lock.

    Does nothing if the directory does not exist. Raises BusyError if waiting for the lock times out.
    """
    if not os.path.isdir(directory):
        yield
        return
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        acquire_lock(fd, LOCK_TIMEOUT_SECONDS, f"{directory}: another program is changing the network configuration")
        yield
    finally:
        os.close(fd)


def read_text(path: str) -> str:
    """Return a file's text with its line endings unchanged. Raises NotReady if it is not valid UTF-8."""
    content = read_config_file(path)
    try:
        return content.decode("utf-8")
    except UnicodeDecodeError as error:
        raise NotReady(f"{path} is not valid UTF-8 (at byte {error.start})") from None


def list_directory(directory: str) -> list[str]:
    """Return the sorted entries of a directory, or [] if it does not exist."""
    try:
        return sorted(os.listdir(directory))
    except (FileNotFoundError, NotADirectoryError):
        return []


def version_in_use(directory: str) -> str:
    """Return the name of the version directory that the plugin symlink points into, or "" if there is none."""
    link = f"{directory}/{BINARY_NAME}"
    version = os.path.dirname(os.readlink(link)) if os.path.islink(link) else ""
    return version if version.startswith(VERSION_DIR_PREFIX) else ""


def file_fingerprint(path: str) -> tuple[int, ...]:
    """Return a value that changes along with a file's content or mode, or () if the file is inaccessible."""
    try:
        status = os.stat(path)
    except OSError:
        return ()
    return (status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns)


def tree_fingerprint(directory: str) -> object:
    """Return a value that changes along with ``directory_digest``, without reading a file."""
    fingerprints: dict[str, tuple[int, ...]] = {}
    for parent, subdirectories, files in os.walk(directory):
        subdirectories[:] = set(subdirectories) - {"__pycache__"}
        fingerprints |= {f"{parent}/{name}": file_fingerprint(f"{parent}/{name}") for name in files}
    return fingerprints


def directory_digest(directory: str) -> str:
    """Return a 12-digit hex digest of a directory tree: names, contents, symlink targets and executable bits."""
    hasher = hashlib.sha256()
    for parent, subdirectories, files in os.walk(directory):
        subdirectories[:] = sorted(set(subdirectories) - {"__pycache__"})  # Python adds these when the plugin runs
        for name in sorted(files):
            path = f"{parent}/{name}"
            hasher.update(path.removeprefix(directory).encode() + b"\0")
            if os.path.islink(path):
                hasher.update(os.readlink(path).encode())
                continue
            with open(path, "rb") as file:
                hasher.update(b"x" if os.fstat(file.fileno()).st_mode & 0o111 else b"-")
                hasher.update(hashlib.file_digest(file, "sha256").digest())
    return hasher.hexdigest()[:12]


def _write(step: Write) -> None:
    """Replace a file atomically. Raises NotReady if it has changed since the step was planned."""
    if _current_text(step.path) == step.after:
        return  # an earlier step reached the same file through a link
    path = step.target
    directory = os.path.dirname(path)
    if step.in_folder:
        os.makedirs(directory, 0o755, exist_ok=True)
    fd, temp_path = tempfile.mkstemp(prefix=TEMP_PREFIX, dir=directory)
    try:
        with open(fd, "wb") as file:
            if step.permissions_from:
                status = os.stat(step.permissions_from)
                os.fchown(fd, status.st_uid, status.st_gid)
                os.fchmod(fd, status.st_mode & 0o7777)
            file.write(step.after.encode())
            file.flush()
            os.fsync(fd)
        # This comes last, because the provider may have changed or deleted its file during the sync.
        if _current_text(step.path) != step.before:
            raise NotReady(f"{step.path} was just modified by another program", "try again")
        os.replace(temp_path, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temp_path)
            if step.in_folder:
                os.rmdir(directory)
        raise
    _sync(directory)


def _current_text(path: str) -> str:
    return read_text(path) if os.path.lexists(path) else ""


def _copy_plugin(step: CopyPlugin, check_plugin: Callable[[str], None] | None) -> None:
    """Copy the plugin into a new version directory, switch the symlink to it, and delete old versions.

    ``step.path`` is the CNI binary directory. An old version is kept if a process is still running it. The version
    being replaced is always kept, because a runtime may be about to start it.
    """
    os.makedirs(step.path, exist_ok=True)
    previous_version = version_in_use(step.path)
    version_dir = tempfile.mkdtemp(prefix=VERSION_DIR_PREFIX, dir=step.path)
    new_version = os.path.basename(version_dir)
    try:
        shutil.copytree(step.build_dir, version_dir, symlinks=True, dirs_exist_ok=True)
        if check_plugin is not None:
            check_plugin(f"{version_dir}/{BINARY_NAME}")
    except BaseException:
        shutil.rmtree(version_dir)
        raise
    for directory, _, files in os.walk(version_dir):
        for path in (f"{directory}/{name}" for name in files):
            if not os.path.islink(path):
                _sync(path)
        _sync(directory)
    os.symlink(f"{new_version}/{BINARY_NAME}", f"{version_dir}.link")
    os.replace(f"{version_dir}.link", f"{step.path}/{BINARY_NAME}")
    _sync(step.path)
    for name in list_directory(step.path):
        if name.startswith(VERSION_DIR_PREFIX) and name not in (new_version, previous_version):
            with contextlib.suppress(BusyError):
                _remove(f"{step.path}/{name}", wait_seconds=0)


def _remove(path: str, *, wait_seconds: float) -> None:
    """Remove a file, symlink or version directory.

    Raises BusyError if a plugin is still running from the directory after ``wait_seconds``.
    """
    if os.path.islink(path) or not os.path.isdir(path):
        os.unlink(path)
        return
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        acquire_lock(fd, wait_seconds, f"{path}: the plugin is still running")
        shutil.rmtree(path)
    finally:
        os.close(fd)


def _sync(path: str) -> None:
    """Flush a file or directory to disk."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
