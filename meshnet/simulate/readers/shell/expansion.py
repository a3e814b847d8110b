"""Expand words as the shell does: braces, variables, substitutions and field splitting."""

from __future__ import annotations

import glob
import re
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.shell.arithmetic import calculate
from meshnet.simulate.readers.shell.state import (
    FAILURE_CODE,
    Leave,
    Run,
    State,
    Status,
    is_known,
    require_known,
    unknown,
)
from meshnet.simulate.readers.shell.tree import Arithmetic, Parameter, Part, Substitution, Text, Word, literal

BRACES = re.compile(r"\{(?:(0|[1-9][0-9]{0,8})\.\.(0|[1-9][0-9]{0,8})|([^{},]*+,[^{}]*+))\}")
OTHER_BRACES = re.compile(r"\{[^{},.]*+(?:,|\.)[^{}]*+\}")
WILDCARD = re.compile(r"[*?]|\[[^\[\]]++\]")
MAX_PATTERN_WORK = 1000  # the length of a pattern, and of a value that is cut by one
ROOT_VARIABLES = {"EUID": ("0",), "UID": ("0",)}
ALWAYS_SET = frozenset((
    "0", "#", "$", "-", "PATH", "HOME", "USER", "PWD", "PPID", "LINENO", "RANDOM", "HOSTNAME", "BASH_SOURCE", "SECONDS",
))  # fmt: skip
MAY_SPLIT = "\1"
"""Starts a field that stands for any number of fields, because an unquoted part of it is unknown."""

Piece = tuple[str, bool] | None  # text and whether it is quoted, or the boundary between two fields


class Expander:
    def __init__(self, state: State, run: Run, substitute: Callable[[Substitution], str]) -> None:
        self._state = state
        self._run = run
        self._substitute = substitute

    def fields(self, words: Iterable[Word], *, lists_files: bool = False) -> list[str]:
        """With ``lists_files``, any wildcard is unknown. Otherwise only those that look like paths are."""
        fields = []
        for word in words:
            for alternative in self._braces(word):
                for pieces in _split(self._pieces(alternative, splits=True)):
                    fields.append(self._field(pieces, lists_files))
        self._run.spend(len(fields) // 8)
        return fields

    def text(self, word: Word) -> str:
        """Expand a word where the shell doesn't split it, as in an assignment."""
        return "".join(piece[0] if piece else " " for piece in self._pieces(word, splits=False))

    def pattern(self, word: Word) -> str:
        """Return a pattern for fnmatch. Forms that fnmatch reads differently are unknown."""
        pieces = [piece or (" ", True) for piece in self._pieces(word, splits=False)]
        pattern = "".join(glob.escape(text) if is_quoted else text for text, is_quoted in pieces)
        is_unusual = any(re.search(r"\[[:^]|\\", text) for text, is_quoted in pieces if not is_quoted)
        return unknown(pattern) if is_unusual or len(pattern) > MAX_PATTERN_WORK else pattern

    def _field(self, pieces: list[tuple[str, bool]], lists_files: bool) -> str:
        text = "".join(text for text, _ in pieces)
        bare = "".join(text for text, is_quoted in pieces if not is_quoted)
        if not is_known(bare):
            return MAY_SPLIT + text
        if WILDCARD.search(bare) and "noglob" not in self._state.options:
            is_path = text.startswith(("/", "./", "../", "*", "?")) or "nullglob" in self._state.options
            return MAY_SPLIT + unknown(text) if lists_files or is_path else text
        return text

    def _braces(self, word: Word) -> Iterator[Word]:
        bare = "".join(part.text if isinstance(part, Text) and not part.is_quoted else "x" for part in word)
        if "{" not in bare or not any("," in group or ".." in group for group in OTHER_BRACES.findall(bare)):
            yield word
            return
        if not self._state.is_bash and ".." not in bare:
            yield word
            return
        for index, part in enumerate(word):
            is_simple = self._state.is_bash and bare.count("{") == 1
            if is_simple and isinstance(part, Text) and not part.is_quoted and (match := BRACES.search(part.text)):
                for item in self._brace_items(match):
                    text = Text(part.text[: match.start()] + item + part.text[match.end() :])
                    if index and not match.start() and isinstance(word[index - 1], Parameter):
                        raise RuleSyntaxError("unsupported brace expansion after a variable")
                    self._run.count_expansion(len(text.text))
                    yield (*word[:index], text, *word[index + 1 :])
                return
        raise RuleSyntaxError("unsupported brace expansion")

    def _brace_items(self, match: re.Match[str]) -> list[str]:
        if match[3]:
            return match[3].split(",")
        first = int(match[1])
        last = int(match[2])
        self._run.spend(abs(last - first))
        step = 1 if first <= last else -1
        return list(map(str, range(first, last + step, step)))

    def _pieces(self, word: Word, *, splits: bool, is_argument: bool = False) -> Iterator[Piece]:
        """``is_argument`` is for the default in ``${name:-default}``, whose plain text is split too."""
        if word and isinstance(word[0], Text) and word[0].text.startswith("~") and not word[0].is_quoted:
            yield unknown("~"), True
        for part in word:
            if isinstance(part, Text) and not is_argument:
                yield part.text, part.is_quoted
            elif isinstance(part, Parameter) and part.operator.lstrip(":") in ("-", "+", "=", "?"):
                yield from self._with_default(part, splits)
            else:
                yield from self._separate(self._values(part), part.is_quoted, splits)

    def _separate(self, values: tuple[str, ...], is_quoted: bool, splits: bool) -> Iterator[Piece]:
        for index, text in enumerate(values):
            self._run.count_expansion(len(text) + 8)
            if index:
                yield None
            if is_quoted or not splits or not is_known(text):
                yield text, is_quoted
            else:
                yield from split_at(text, self.separators())

    def separators(self) -> str:
        separators = (self._state.variables.get("IFS") or (" \t\n",))[0]
        require_known(separators)
        return separators

    def _values(self, part: Part) -> tuple[str, ...]:
        match part:
            case Text():
                return (part.text,)
            case Substitution():
                return (self._substitute(part),)
            case Arithmetic():
                return (calculate(self.text(part.expression), self._state),)
        values = self._look_up(part)
        is_list = part.name in "@*" or literal(part.index) in ("@", "*")
        if values is None or not (values or is_list):
            self._check_unset(part, is_list, is_certain=values is not None)
            values = ("",) if values is not None else (unknown(f"${part.name}"),)
        if is_list and not is_known(*values):
            return (MAY_SPLIT + "".join(values),)
        if part.operator == "length":
            is_countable = is_known(*values) and (is_list or values[0].isascii())
            if not is_countable:
                return (unknown(f"$#{part.name}"),)
            length = len(values) if is_list else len(values[0])
            return (str(length),)
        values = tuple(self._edit(text, part) for text in values) if part.operator else values
        is_joined = part.is_quoted and "*" in (part.name, literal(part.index))
        return (self.separators()[:1].join(values),) if is_joined else values

    def _check_unset(self, part: Parameter, is_list: bool, *, is_certain: bool) -> None:
        if "nounset" not in self._state.options or is_list or part.name in ALWAYS_SET:
            return
        if is_certain and not self._state.doubt:
            raise RuleSyntaxError(f"${part.name} is not set, so set -u ends the script")
        self._state.possible_jumps.setdefault(Leave.SHELL, f"whether ${part.name} is set in line {self._run.line}")

    def _look_up(self, part: Parameter) -> tuple[str, ...] | None:
        """Return a parameter's values, which are () if it is unset, or None if that is unknown."""
        name = part.name
        state = self._state
        if name == "?":
            codes: dict[int, str] = {Status.FAILED: FAILURE_CODE}
            return (str(int(state.status)) if state.status >= 0 else codes.get(state.status, unknown("$?")),)
        if name in "@*#" or name.isdigit():
            if state.arguments is None or name.startswith("0"):
                return None
            if name == "#":
                return (str(len(state.arguments)),)
            return state.arguments[int(name) - 1 : int(name)] if name.isdigit() else state.arguments
        values = state.variables.get(name, ROOT_VARIABLES.get(name) if state.is_bash else None)
        if values is None or literal(part.index) in ("@", "*"):
            return values
        index = calculate(self.text(part.index), state) if part.index else "0"
        if not index.isdigit() or (index != "0" and not is_known(*values)):
            return None
        return values[int(index) : int(index) + 1]

    def _with_default(self, part: Parameter, splits: bool) -> Iterator[Piece]:
        values = self._look_up(part)
        sign = part.operator[-1]
        if values is None or not is_known(*values):
            if not all(isinstance(inner, Text) or _is_plain(inner) for inner in part.argument):
                self._unknown_argument(part)
            if sign == "?":
                doubt = f"whether ${part.name} is set in line {self._run.line}"
                self._state.possible_jumps.setdefault(Leave.SHELL, doubt)
            yield unknown(f"${part.name}"), part.is_quoted
            return
        is_set = bool(any(values) if part.operator[0] == ":" else values)
        if sign == "?" and not is_set:
            raise RuleSyntaxError(f"${part.name} is not set, which ends the script")
        if sign == "=" and not is_set:
            self._state.assign(part.name, self.text(part.argument))
        if (sign == "-" and not is_set) or (sign == "+" and is_set):
            yield "", part.is_quoted
            yield from self._pieces(part.argument, splits=splits, is_argument=True)
        elif sign == "+":
            yield "", part.is_quoted
        else:
            plain = Parameter(part.name, part.is_quoted, index=part.index)
            yield from self._separate(self._values(plain), part.is_quoted, splits)

    def _unknown_argument(self, part: Parameter) -> None:
        """Expand a default that may not be used, for the sake of the commands in it."""
        outer = self._state.condition
        self._state.condition = outer or f"the value of ${part.name} in line {self._run.line}"
        try:
            self.text(part.argument)
        finally:
            self._state.condition = outer

    def _edit(self, text: str, part: Parameter) -> str:
        """Apply an operator such as ``%%`` or ``//``. The result of a rare one is unknown."""
        operator = part.operator
        pattern = self.pattern(part.argument)
        if not is_known(text, pattern) or len(text) > MAX_PATTERN_WORK:
            return unknown(f"${part.name}")
        if operator[0] in "#%":
            self._run.spend(len(text) * (len(text) + len(pattern)) // 1000)
            cuts = range(len(text) + 1)
            if operator not in ("#", "%%"):
                cuts = cuts[::-1]
            for cut in cuts:
                removed, kept = (text[:cut], text[cut:]) if operator[0] == "#" else (text[cut:], text[:cut])
                if fnmatchcase(removed, pattern):
                    return kept
            return text
        if operator in ("/", "//") and re.fullmatch(r"[^*?\[&/]++(?:/[^*?\[&]*+)?", pattern):
            old, _, new = pattern.partition("/")
            if not any(
                not isinstance(inner, Text) or (inner.is_quoted and "/" in inner.text) for inner in part.argument
            ):
                return text.replace(old, new, 1 if operator == "/" else -1)
        if operator in ("^^", ",,") and not pattern and text.isascii():
            return text.upper() if operator == "^^" else text.lower()
        return unknown(f"${{{part.name}{operator}…}}")


def _is_plain(part: Part) -> bool:
    return isinstance(part, Parameter) and not part.operator and not part.index


def split_at(text: str, separators: str) -> Iterator[Piece]:
    """Split unquoted text at the characters of IFS. Only those that aren't blank delimit empty fields."""
    blanks = re.escape("".join(char for char in separators if char in " \t\n")) or r"\0"
    others = re.escape("".join(char for char in separators if char not in " \t\n")) or r"\0"
    for index, piece in enumerate(re.split(f"([{blanks}]*+[{others}][{blanks}]*+|[{blanks}]++)", text)):
        if index % 2 == 0:
            yield piece, False
            continue
        if piece.strip(" \t\n"):
            yield "", True
        yield None


def _split(pieces: Iterable[Piece]) -> Iterator[list[tuple[str, bool]]]:
    field: list[tuple[str, bool]] = []
    for piece in (*pieces, None):
        if piece is None and field:
            yield field
            field = []
        elif piece is not None and any(piece):
            field.append(piece)
