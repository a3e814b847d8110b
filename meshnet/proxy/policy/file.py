"""The ``--policy`` file of allow and deny rules, which is reloaded when it changes."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Sequence

from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.text import printable
from meshnet.proxy.policy.access import MAX_RULES, AccessRules, Rule, build_access_rules, parse_rules

MAX_FILE_BYTES = 4 << 20

RELOAD_DELAY_NS = 200_000_000
"""How long to wait after a change before reloading. The file may still be half written and lack some of its rules."""

PIPE_VERSION = (0, 0, 0)
"""The version reported for a pipe, as in ``--policy <(command)``. A pipe is never reread, as that could block."""


class PolicyFile:
    """The rules from the last valid version of a policy file, combined with the rules from the command line.

    Hosts that match no rule are refused, so an empty file allows nothing.

    The constructor raises UsageError if the file is unreadable or invalid. If a later reload fails, the error is passed
    to ``report`` instead. A *version* is the file's (mtime, size, inode), and is used to detect changes.
    """

    def __init__(
        self,
        path: str,
        report: Callable[[MeshnetError], None],
        allow: Sequence[Rule] = (),
        deny: Sequence[Rule] = (),
        on_load: Callable[[Sequence[Rule], Sequence[Rule]], None] | None = None,
    ) -> None:
        self.path = path
        self._report = report
        self._on_load = on_load
        self._allow = tuple(allow)
        self._deny = tuple(deny)
        self._last_error = ""
        self._version = self._current_version()
        self._rules = self._load()

    def rules(self) -> AccessRules:
        """Return the active rules, reloading the file first if it has changed."""
        version = self._current_version()
        mtime_ns = version[0] if version else 0
        may_be_half_written = 0 <= time.time_ns() - mtime_ns < RELOAD_DELAY_NS
        is_pipe = version == PIPE_VERSION  # a pipe cannot be read twice
        if version != self._version and not is_pipe and not may_be_half_written:
            self._reload(version)
        return self._rules

    def _reload(self, version: tuple[int, int, int] | None) -> None:
        """Load the file again. If that fails, keep the previous rules and report the error once."""
        try:
            self._rules = self._load()
            self._last_error = ""
        except MeshnetError as error:
            error.outcome = "; keeping the previous rules"  # appended to the message
            if str(error) != self._last_error:
                self._report(error)
            self._last_error = str(error)
            if isinstance(error.__cause__, OSError):
                return  # the error may be temporary: keep the old ``_version``, so that the file is read again
        self._version = version

    def _current_version(self) -> tuple[int, int, int] | None:
        """Return the file's (mtime, size, inode), ``PIPE_VERSION`` for a pipe or device, or None if stat fails."""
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
        allow = self._allow + allow
        deny = self._deny + deny
        rules = build_access_rules(allow, deny, default_deny=True)
        if self._on_load is not None:
            self._on_load(allow, deny)
        return rules


def parse_policy(content: bytes, file_name: str) -> tuple[tuple[Rule, ...], tuple[Rule, ...]]:
    """Parse a policy file into (allow rules, deny rules). Raises UsageError listing every invalid line."""
    rules: dict[str, list[Rule]] = {"allow": [], "deny": []}
    problems: list[str] = []
    count = 0
    for line_number, line in enumerate(_decode(content).split("\n"), 1):
        tokens = line.partition("#")[0].split()
        if not tokens:
            continue
        keyword, *hosts = tokens
        count += max(1, len(" ".join(hosts).replace(",", " ").split()))
        if count > MAX_RULES:
            raise UsageError(
                f"{file_name} line {line_number}: too many allow and deny rules (the limit is {MAX_RULES})"
            )
        if keyword in rules:
            try:
                rules[keyword] += parse_rules(" ".join(hosts), origin=f"{file_name} line {line_number}: {keyword}")
            except UsageError as error:
                problems += error.problems
        else:
            problems.append(
                f"{file_name} line {line_number}: unknown keyword '{printable(keyword)}': "
                "start the line with `allow` or `deny`"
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
