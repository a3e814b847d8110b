"""Keep the file of ``--learn``: a policy with the destinations of the events."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import math
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

from meshnet.core.model.errors import UsageError, describe_error
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.events.advice import Target, parse_target, refused_target
from meshnet.proxy.policy.access import MAX_RULES, RuleIndex
from meshnet.proxy.policy.file import MAX_FILE_BYTES, parse_policy

FTP_PORT = 21
HEADING = "# learned"
SAVE_SECONDS = 0.5
SAVING_SHARE = 0.02
LOCK_ATTEMPTS = 200
LOCK_PAUSE_SECONDS = 0.01


class LearnedPolicy:
    """Collects the destinations that were used. With ``is_wanted``, it collects the refused ones that this accepts.

    ``other_files`` has the command's other files by their flag. Raises UsageError if the file is one of them, is no
    valid policy, or can't be written.
    """

    def __init__(
        self,
        path: str,
        say: Callable[[str], None],
        is_wanted: Callable[[Target], bool] | None = None,
        other_files: Mapping[str, str | None] | None = None,
    ) -> None:
        self._path = path
        self._say = say
        self._is_wanted = is_wanted
        self._targets: set[Target] = set()
        self._unsaved: set[Target] = set()
        self._added: set[Target] = set()
        self._warnings: set[str] = set()
        self._pause = SAVE_SECONDS
        self.due = math.inf
        if path in ("", "-"):
            raise UsageError("--learn needs the name of a file", hint="pass one, such as --learn hosts.policy")
        real_path = Path(os.path.realpath(path))
        for flag, other in (other_files or {}).items():
            if other and _is_same_file(real_path, other):
                hint = "learn into another file, and copy the lines that you have reviewed"
                raise UsageError(f"--learn and {flag} name the same file", hint=hint)
        try:
            # A client may be able to write there, and must not redirect later writes with a symbolic link.
            self._folder = os.open(real_path.parent, os.O_RDONLY | os.O_DIRECTORY)
            self._name = real_path.name
            self._first_fd = self._open(self._name, 0)  # ``run --user`` can't open it again
            self._merge(waits=True)
        except OSError as error:
            raise UsageError(
                f"cannot write to {path}: {error.strerror}", hint="pass another path to --learn"
            ) from error

    @property
    def collects_refusals(self) -> bool:
        return self._is_wanted is not None

    def add(self, record: ConnectionRecord) -> None:
        """Note the record's destinations. Call ``save`` once ``due`` has passed."""
        targets = [refused_target(record)] if self._is_wanted else _used_targets(record)
        for target in filter(None, targets):
            if target in self._targets or (self._is_wanted and not self._is_wanted(target)):
                continue
            if len(self._targets) >= 2 * MAX_RULES:  # most names come twice, with their lookup
                self._warn_of_limit()
                return
            self._targets.add(target)
            self._unsaved.add(target)
            self.due = min(self.due, time.monotonic() + self._pause)

    def save_if_due(self) -> None:
        if time.monotonic() >= self.due:
            self.save()

    def save(self, *, waits: bool = False) -> None:
        """Add the new destinations to the file. After a failure, it is unchanged, and they are tried again."""
        started = time.process_time()
        try:
            self._merge(waits=waits)
        except BlockingIOError:  # another command is saving
            pass
        except (OSError, UsageError) as error:
            self._warn(f"cannot update {self._path}: {describe_error(error)}")
        self._pause = max(SAVE_SECONDS, (time.process_time() - started) / SAVING_SHARE)
        self.due = time.monotonic() + self._pause if self._unsaved else math.inf

    def finish(self) -> bool:
        """Save, print the result, and return whether the file is up to date."""
        if self._unsaved:
            self.save(waits=True)
        os.close(self._folder)
        os.close(self._first_fd)
        count = len(self._unsaved or self._added)
        noun = "destination" if count == 1 else "destinations"
        destinations = f"{count:,} refused {noun}" if self.collects_refusals else f"{count:,} {noun}"
        self._say(f"{'error: could not add' if self._unsaved else 'added'} {destinations} to {self._path}")
        return not self._unsaved

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            self._say(f"warning: {text}")

    def _warn_of_limit(self) -> None:
        self._warn(f"{self._path} is full, so destinations are missing; combine its hosts into *.domain patterns")

    def _merge(self, *, waits: bool) -> None:
        """Read the file again, because the user or another command may have changed it, and replace it."""
        with self._locked(LOCK_ATTEMPTS if waits else 1) as file:
            content = file.read(MAX_FILE_BYTES)
            allow, deny = parse_policy(content, self._path)
            listed = RuleIndex((*allow, *deny))
            # Any entry for a name allows its lookups.
            hosts = {target.host for target in self._targets if target.port != DNS_PORT} | {
                rule.host for rule in allow if rule.ports and not rule.covers(DNS_PORT)
            }
            needless = {
                target
                for target in self._targets
                if target.is_name and target.port == DNS_PORT and target.host in hosts
            }
            obsolete = {f"allow {target}" for target in needless & self._added}
            lines = [line for line in _lines(content) if line not in obsolete]
            all_ports = {target.host for target in self._unsaved if not target.port}
            unsaved = sorted(self._unsaved - needless)
            new = [target for target in unsaved if not (target.port and target.host in all_ports)]
            new = self._fitting([target for target in new if not target.find_in(listed)], len(listed.rules), lines)
            lines = _with_rules(lines, [f"allow {target}" for target in new])
            if new or obsolete:
                self._write(file.fileno(), _encode(lines))
        self._added = (self._added - needless).union(new)
        self._unsaved.clear()

    def _fitting(self, targets: list[Target], rule_count: int, lines: list[str]) -> list[Target]:
        """Return as many targets as ``--policy`` would still accept."""
        size = len(_encode(lines))
        for index, target in enumerate(targets):
            size += len(f"allow {target}\n")
            if size > MAX_FILE_BYTES or rule_count + index >= MAX_RULES:
                self._warn_of_limit()
                return targets[:index]
        return targets

    @contextlib.contextmanager
    def _locked(self, attempts: int) -> Iterator[BinaryIO]:
        """Yield the open file. Raises BlockingIOError if another process keeps its lock."""
        for _ in range(attempts):
            try:
                fd = self._open(self._name, 0)
            except PermissionError:
                fd = os.dup(self._first_fd)
            with open(fd, "rb") as file:
                status = os.fstat(fd)
                if not stat.S_ISREG(status.st_mode) or status.st_size > MAX_FILE_BYTES:
                    raise UsageError(f"{self._path} must be a regular file of at most {MAX_FILE_BYTES >> 20} MiB")
                if _try_lock(fd) and os.fstat(fd).st_nlink:  # the lock's last holder may have replaced the file
                    file.seek(0)
                    try:
                        yield file
                    finally:
                        fcntl.flock(fd, fcntl.LOCK_UN)
                    return
            time.sleep(LOCK_PAUSE_SECONDS)
        raise BlockingIOError(errno.EAGAIN, "another process has locked or replaced it")

    def _write(self, fd: int, content: bytes) -> None:
        """Replace the file in one step, or overwrite it if its folder is read-only or it is a mount point."""
        try:
            self._replace(content, os.fstat(fd))
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY):
                raise
            os.posix_fallocate(fd, 0, len(content))
            os.pwrite(fd, content, 0)
            os.ftruncate(fd, len(content))

    def _open(self, name: str, flags: int) -> int:
        flags = flags & ~os.O_ACCMODE | os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
        return os.open(name, flags, 0o644, dir_fd=self._folder)

    def _replace(self, content: bytes, status: os.stat_result) -> None:
        temporary = f".meshnet-{os.urandom(8).hex()}"
        try:
            with open(temporary, "xb", opener=self._open) as file:
                with contextlib.suppress(OSError):  # only root can keep another user's ownership
                    os.fchown(file.fileno(), status.st_uid, status.st_gid)
                os.fchmod(file.fileno(), status.st_mode & 0o777)
                file.write(content)
            os.replace(temporary, self._name, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary, dir_fd=self._folder)


def _is_same_file(path: Path, other: str) -> bool:
    with contextlib.suppress(OSError):
        return path.samefile(other)
    return path == Path(os.path.realpath(other))


def _try_lock(fd: int) -> bool:
    with contextlib.suppress(BlockingIOError):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _used_targets(record: ConnectionRecord) -> Iterator[Target | None]:
    if not record.allowed or not record.port:
        return
    is_ftp = (record.protocol, record.port) == ("tcp", FTP_PORT)  # each transfer uses another port
    yield parse_target(record.host or record.address, 0 if is_ftp else record.port, is_name=bool(record.host))
    # An allowlist also checks the site that a client names, unless a search domain has completed that name.
    if record.host and record.server_name and not f"{record.host}.".startswith(f"{record.server_name}."):
        yield parse_target(record.server_name, record.port, is_name=True)


def _lines(content: bytes) -> list[str]:
    """Return the lines. A comment keeps its bytes, even if they are no UTF-8."""
    if content[:2] in (b"\xff\xfe", b"\xfe\xff"):
        content = content.decode("utf-16", "replace").encode()
    return [line.decode("utf-8-sig", "surrogateescape") for line in content.splitlines()]


def _encode(lines: Iterable[str]) -> bytes:
    return "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")


def _with_rules(lines: list[str], new: list[str]) -> list[str]:
    """Add rules in sorted order. If the user has divided the file into sections, they go below ``HEADING``."""
    if not new:
        return lines
    positions = [index for index, line in enumerate(lines) if _is_rule(line)]
    start = positions[0] if positions else len(lines)
    if HEADING in lines:
        start = lines.index(HEADING) + 1
    elif positions and not all(map(_is_rule, lines[start : positions[-1]])):
        return [*lines, "", HEADING, *sorted(new)]
    section = list(takewhile(_is_rule, lines[start:]))
    return [*lines[:start], *sorted(section + new, key=str.split), *lines[start + len(section) :]]


def _is_rule(line: str) -> bool:
    return bool(line.partition("#")[0].strip())
