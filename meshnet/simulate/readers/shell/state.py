"""The state of a shell while it reads a script, and the placeholders for unknown values."""

from __future__ import annotations

import posixpath
import re
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers import IpCall as IpCall
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.tree import Command

MAX_STEPS = 200_000
STEPS_PER_LINE = 12
MAX_EXPANSION = 16 << 20
MAX_NOTES = 10
MARK = "\0"  # encloses the description of an unknown value; a shell's strings can't contain it
UNKNOWN_VALUE = re.compile(f"{MARK}([^{MARK}]*+){MARK}?")
DECIMAL = re.compile(r"0|-?[1-9][0-9]{0,17}")
FAILURE_CODE = f"{MARK}$?, which is not 0,{MARK}"


class Status(IntEnum):
    """An exit status. Any other is a plain number."""

    OK = 0
    FALSE = 1
    FAILED = -1  # not 0, but the number depends on the version of the program
    UNKNOWN = -2
    PROBABLY_OK = -3  # depends on the host, but the script is written for a host where it is 0


def succeeded(status: int) -> bool | None:
    return None if status in (Status.UNKNOWN, Status.PROBABLY_OK) else status == Status.OK


def to_status(is_true: bool | None) -> Status:
    if is_true is None:
        return Status.UNKNOWN
    return Status.OK if is_true else Status.FALSE


def merge_statuses(statuses: set[int | None]) -> int:
    """Return the status after one of several branches. None stands for a branch that doesn't get here."""
    remaining = {status for status in statuses if status is not None}
    if len(remaining) == 1:
        return remaining.pop()
    if remaining and all(succeeded(status) is False for status in remaining):
        return Status.FAILED
    return Status.PROBABLY_OK if remaining == {Status.OK, Status.PROBABLY_OK} else Status.UNKNOWN


def unknown(description: str) -> str:
    return f"{MARK}{description.replace(MARK, '')[:80]}{MARK}"


def is_known(*texts: str) -> bool:
    return all(MARK not in text for text in texts)


def require_known(*texts: str) -> None:
    for text in texts:
        if value := UNKNOWN_VALUE.search(text):
            raise RuleSyntaxError(f"the value of {value[1]} is unknown, because meshnet doesn't run scripts")


def split_lines(chunks: Iterable[Line]) -> list[Line]:
    """Regroup pieces of output into lines. Each keeps its line break, and the number of its first piece."""
    lines: list[Line] = []
    pieces: list[str] = []
    start = 0
    for number, chunk in chunks:
        for piece in re.findall(r"[^\n]*+\n|[^\n]++", chunk):
            start = start if pieces else number
            pieces.append(piece)
            if piece.endswith("\n"):
                lines.append((start, "".join(pieces)))
                pieces = []
    return [*lines, (start, "".join(pieces))] if pieces else lines


class Leave(Enum):
    SHELL = "exit"
    FUNCTION = "return"
    LOOP = "break"
    ITERATION = "continue"


class Jump(Exception):
    """Unwinds the interpreter for exit, return, break or continue."""

    def __init__(self, kind: Leave, status: int = Status.OK, levels: int = 1) -> None:
        self.kind = kind
        self.status = status
        self.levels = levels


class CommandFailed(Exception):
    """The real program would reject the command and change nothing."""


class Run:
    """What all shells of one text share: the current line, the limits, the written files and the notes."""

    def __init__(self, line_count: int) -> None:
        self.line = 0
        self.files: dict[str, list[Line]] = {}
        self.unused_files: dict[str, int] = {}  # the line that wrote each file that nothing has read since
        self.read_count = 0
        self.notes: dict[str, int] = {}
        self.ip_calls: list[IpCall] = []
        self._steps_left = MAX_STEPS + STEPS_PER_LINE * line_count
        self._expanded_length = 0

    @property
    def is_exhausted(self) -> bool:
        return self._steps_left < 0

    def spend(self, steps: int = 1) -> None:
        self._steps_left -= steps
        if self.is_exhausted:
            raise RuleSyntaxError("the script takes too many steps")

    def count_expansion(self, length: int) -> None:
        self._expanded_length += length
        if self._expanded_length > MAX_EXPANSION:
            raise RuleSyntaxError(f"the variables expand to more than {MAX_EXPANSION >> 20} MiB")

    def note(self, text: str) -> None:
        if len(self.notes) < MAX_NOTES:
            self.notes.setdefault(text, self.line)
        elif text not in self.notes:
            self.notes.setdefault("further notes are left out", self.line)

    def read_file(self, path: str) -> list[Line]:
        """Return what the script has written to a file. The content of any other file is unknown."""
        path = posixpath.normpath(path)
        self.unused_files.pop(path, None)
        self.read_count += path in self.files
        lines = [] if path == "/dev/null" else self.files.get(path, [(self.line, unknown(f"the file {path}"))])
        self.count_expansion(sum(len(text) + 8 for _, text in lines))
        return split_lines(lines)

    def write_file(self, path: str, *, appends: bool, is_certain: bool) -> list[Line]:
        """Return the list that takes what is written."""
        path = posixpath.normpath(path)
        if not is_known(path):
            self.forget_files(self.files)
        if not is_certain or (appends and path not in self.files):
            self.files[path] = [(self.line, unknown(f"the file {path}"))]
        elif not appends:
            self.files[path] = []
        self.unused_files.setdefault(path, self.line)
        return self.files[path]

    def forget_files(self, paths: Iterable[str]) -> None:
        for path in list(map(posixpath.normpath, paths)):
            self.spend()
            if path in self.files:
                self.files[path].append((self.line, unknown(f"the file {path}")))


@dataclass
class Streams:
    """The input and outputs of a command.

    ``stdin`` is None for the terminal. ``outputs`` has the descriptors whose output is kept.
    """

    stdin: deque[Line] | None = None
    outputs: dict[str, list[Line]] = field(default_factory=dict)

    def write(self, lines: Iterable[Line]) -> None:
        self.outputs.get("1", []).extend(lines)

    def read(self) -> list[Line] | None:
        if self.stdin is None:
            return None
        lines = list(self.stdin)
        self.stdin.clear()
        return lines


@dataclass
class State:
    """One shell process. A variable is a tuple, as for an array, and () if unset. Those not listed are unknown."""

    shell: str = ""  # "bash", "sh", or "" if the text doesn't say
    dialect: str = ""  # such as "zsh", for a script whose plain commands are read as in sh
    variables: dict[str, tuple[str, ...]] = field(default_factory=lambda: {"IFS": (" \t\n",)})
    arguments: tuple[str, ...] | None = None
    exported: frozenset[str] = frozenset()
    read_only: frozenset[str] = frozenset()
    integers: frozenset[str] = frozenset()  # ever declared with -i
    functions: dict[str, Command] = field(default_factory=dict)
    options: frozenset[str] = frozenset()
    traps: dict[str, Line] = field(default_factory=dict)
    shadowed: list[dict[str, tuple[str, ...] | None]] = field(default_factory=list)  # by each call's locals
    status: int = Status.OK
    location: tuple[str, ...] = ()  # the wrapper that leads to another host or namespace
    loop_depth: int = 0
    is_tested: bool = False  # whether set -e is suspended
    condition: str = ""  # why the current branch may not run
    possible_jumps: dict[Leave, str] = field(default_factory=dict)  # and why each may have happened

    @property
    def is_bash(self) -> bool:
        return self.shell != "sh"

    @property
    def doubt(self) -> str:
        """Why the current command may not run, or "" if it certainly does."""
        return self.condition or next(iter(self.possible_jumps.values()), "")

    @property
    def is_on_every_path(self) -> bool:
        """Whether the current command runs unless the shell has exited."""
        return not self.condition and self.possible_jumps.keys() <= {Leave.SHELL}

    def require_certain(self) -> None:
        if self.doubt:
            raise RuleSyntaxError(f"the command depends on {self.doubt}, and meshnet doesn't run scripts")

    def assign(self, name: str, *values: str) -> None:
        if name in self.read_only:
            raise RuleSyntaxError(f"the variable {name} is read-only")
        if name in self.integers and not all(map(DECIMAL.fullmatch, values)):  # bash would evaluate it
            raise RuleSyntaxError(f"the variable {name} is declared with -i, so only a plain number is read")
        if self.is_on_every_path or self.variables.get(name) == values:
            self.variables[name] = values
        else:
            self.variables[name] = (unknown(f"${name}"),)

    def set_arguments(self, arguments: tuple[str, ...] | None) -> None:
        self.arguments = arguments if self.is_on_every_path and is_known(*arguments or ()) else None

    def restore(self, saved: dict[str, tuple[str, ...] | None]) -> None:
        for name, values in saved.items():
            if values is None:
                self.variables.pop(name, None)
            else:
                self.variables[name] = values

    def for_subshell(self) -> State:
        return replace(
            self,
            variables=dict(self.variables),
            functions=dict(self.functions),
            traps={},
            shadowed=[{} for _ in self.shadowed],
            loop_depth=0,
            condition=self.doubt,
            possible_jumps={},
        )
