"""The ``--policy`` file of allow and deny rules, which is reloaded when it changes."""

from __future__ import annotations

import os
import stat
import time

from meshnet.model.errors import MeshnetError, UsageError
from meshnet.model.text import printable
from meshnet.sandbox.access import build_access_rules, parse_rules

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from meshnet.sandbox.access import AccessRules, Rule

MAX_FILE_BYTES = 4 << 20

RELOAD_DELAY_NS = 200_000_000
"""How long to wait after a change before reloading. The file may still be half written and lack some of its rules."""

PIPE_VERSION = (0, 0, 0)
"""The version reported for a pipe, as in ``--policy <(command)``. A pipe is never reread, as that could block."""


class PolicyFile:
    """The rules from the last valid version of a policy file, combined with the rules from the command line.

    Hosts that match no rule are refused, so an empty file allows nothing.

    The constructor raises UsageError if the file is unreadable or invalid. Errors during a reload are passed to
    ``report`` instead, once each.
    """

    def __init__(
        self, path: str, report: Callable[[MeshnetError], None], allow: Sequence[Rule] = (), deny: Sequence[Rule] = ()
    ) -> None:
        self.path = path
        self._report = report
        self._allow, self._deny = tuple(allow), tuple(deny)
        self._last_problem = ""
        self._version = self._current_version()
        self._rules = self._load()

    def rules(self) -> AccessRules:
        """Return the active rules, reloading the file first if it has changed."""
        version = self._current_version()
        mtime_ns = version[0] if version else 0
        may_be_half_written = 0 <= time.time_ns() - mtime_ns < RELOAD_DELAY_NS
        if version not in (self._version, PIPE_VERSION) and not may_be_half_written:
            problem = ""
            try:
                self._rules = self._load()
            except MeshnetError as error:
                error.outcome = "; keeping the previous rules"
                problem = str(error)
                if problem != self._last_problem:
                    self._report(error)
                if isinstance(error.__cause__, OSError):  # may be temporary (too many open files), so retry next time
                    version = self._version
            self._version, self._last_problem = version, problem
        return self._rules

    def _current_version(self) -> tuple[int, int, int] | None:
        """Return the file's (mtime, size, inode), ``PIPE_VERSION`` for a non-regular file, or None if stat fails."""
        try:
            status = os.stat(self.path)
        except OSError:
            return None
        if not stat.S_ISREG(status.st_mode):
            return PIPE_VERSION
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _load(self) -> AccessRules:
        try:
            with open(self.path, "rb") as file:
                content = file.read(MAX_FILE_BYTES + 1)
        except OSError as error:
            raise UsageError(f"cannot read the policy file {self.path}: {os.strerror(error.errno or 0)}") from error
        if len(content) > MAX_FILE_BYTES:
            raise UsageError(f"the policy file {self.path} is larger than {MAX_FILE_BYTES >> 20} MiB")
        allow, deny = parse_policy(content, os.path.basename(self.path))
        return build_access_rules(self._allow + allow, self._deny + deny, default_deny=True)


def parse_policy(content: bytes, file_name: str) -> tuple[tuple[Rule, ...], tuple[Rule, ...]]:
    """Parse a policy file into (allow rules, deny rules). Raises UsageError listing every invalid line."""
    rules: dict[str, list[Rule]] = {"allow": [], "deny": []}
    problems: list[str] = []
    for number, line in enumerate(_decode(content).split("\n"), 1):
        keyword, *hosts = line.partition("#")[0].split(maxsplit=1) or [""]
        if keyword in rules:
            try:
                rules[keyword] += parse_rules(hosts[0] if hosts else "", f"{file_name} line {number}: {keyword}")
            except UsageError as error:
                problems += error.problems
        elif keyword:
            problems.append(
                f"{file_name} line {number}: unknown keyword {printable(keyword)}: use allow HOST or deny HOST"
            )
    if problems:
        raise UsageError(problems)
    return tuple(rules["allow"]), tuple(rules["deny"])


def _decode(content: bytes) -> str:
    """Decode UTF-8 or UTF-16 text and normalise its line endings.

    Invalid bytes become U+FFFD, which is harmless in a comment and is rejected in a host name.
    """
    encoding = "utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
    return content.decode(encoding, "replace").replace("\r\n", "\n").replace("\r", "\n")
