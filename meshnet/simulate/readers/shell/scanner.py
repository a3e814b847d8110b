"""Read shell words, with their quotes and expansions, from lines that are fetched as needed."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager

from meshnet.core.model.errors import RuleSyntaxError
from meshnet.simulate.readers.lines import Line
from meshnet.simulate.readers.shell.state import unknown
from meshnet.simulate.readers.shell.tree import Arithmetic, Block, Parameter, Part, Substitution, Text, Word

MAX_DEPTH = 40
BLANKS = re.compile(r"[ \t]*+(?:#[^\n]*+)?")
ORDINARY = re.compile(r"""[^ \t\n;&|<>()}\]"'\\$`]++""")
WORD_END = " \t\n;&|<>()"
NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*+|[0-9@*#?$!-]")
BRACED_NAME = re.compile(r"([#!](?=[\w@*]))?([A-Za-z_][A-Za-z0-9_]*+|[0-9]{1,4}|[@*#?$!-])")
POSIX_OPERATOR = re.compile(r":?[-=+?]|##?|%%?|(?=\})")
BASH_OPERATOR = re.compile(r"/[/#%]?|\^\^?|,,?|[:@]")
PROCESS_SUBSTITUTION = re.compile(r"([<>])\(")
C_STRING = re.compile(r"'((?:[^'\\]|\\.)*+)'")
C_ESCAPES = {"n": "\n", "t": "\t", "'": "'", "\\": "\\"}


class Scanner(ABC):
    def __init__(self, lines: Iterator[Line], *, is_bash: bool, depth: int = 0) -> None:
        self.line = 0
        self._lines = lines
        self._is_bash = is_bash
        self._depth = depth
        self._text = ""
        self._position = 0

    @abstractmethod
    def _parenthesised(self) -> Block:
        """Parse commands up to and including ")"."""

    @abstractmethod
    def _parse_text(self, text: str) -> Block: ...

    def _peek(self) -> str:
        """Return the next character, or "" at the end of the input."""
        if self._position == len(self._text):
            if (line := next(self._lines, None)) is None:
                return ""
            self.line = line[0]
            self._text = line[1] + "\n"
            self._position = 0
        return self._text[self._position]

    def _at(self, *texts: str) -> bool:
        return bool(self._peek()) and self._text.startswith(texts, self._position)

    def _take(self, text: str) -> bool:
        is_next = self._at(text)
        if is_next:
            self._position += len(text)
        return is_next

    def _scan(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        self._peek()
        if match := pattern.match(self._text, self._position):
            self._position = match.end()
        return match

    def _skip_blanks(self) -> None:
        while self._scan(BLANKS) and self._take("\\\n"):
            pass

    def _require_bash(self, construct: str) -> None:
        if not self._is_bash:
            raise RuleSyntaxError(f"{construct} works only in bash, but the script is for sh")

    @contextmanager
    def _nested(self) -> Iterator[None]:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise RuleSyntaxError(f"the script is nested more than {MAX_DEPTH} levels deep")
        yield
        self._depth -= 1

    def _word(self, ends: str = WORD_END, *, is_quoted: bool = False, escapable: str = '$`"\\') -> Word:
        """Read up to one of the characters ``ends``. Between double quotes, only ``escapable`` can be escaped."""
        parts: list[Part] = []
        if ends == WORD_END and (opener := self._scan(PROCESS_SUBSTITUTION)):
            self._require_bash(f"{opener[0]}…)")
            return (Substitution(self._parenthesised(), True, opener[1]),)
        while (char := self._peek()) and char not in ends:
            if run := self._scan(ORDINARY):
                parts.append(Text(run[0], is_quoted))
                continue
            self._position += 1
            if char == "\\":
                parts += self._escape(escapable if is_quoted else "")
            elif char == "$":
                parts.append(self._dollar(is_quoted))
            elif char == "`":
                parts.append(self._backquoted(is_quoted))
            elif char == "'" and not is_quoted:
                parts.append(Text(self._single_quoted(), True))
            elif char == '"' and '"' in escapable:
                parts += (Text("", True),) if self._at('"') else self._word('"', is_quoted=True)
                self._close('"')
            else:
                parts.append(Text(char, is_quoted))
        return _joined(parts)

    def _close(self, closer: str) -> None:
        if not self._take(closer):
            raise RuleSyntaxError(f"missing {closer}")

    def _escape(self, escapable: str) -> Word:
        char = self._peek()
        if escapable and char not in escapable + "\n":
            return (Text("\\", True),)
        self._position += 1
        return () if char == "\n" else (Text(char, True),)

    def _single_quoted(self) -> str:
        pieces = []
        while self._peek():
            end = self._text.find("'", self._position)
            pieces.append(self._text[self._position : end if end >= 0 else None])
            self._position = end + 1 or len(self._text)
            if end >= 0:
                return "".join(pieces)
        raise RuleSyntaxError("missing '")

    def _backquoted(self, is_quoted: bool) -> Substitution:
        chars = []
        while (char := self._peek()) and char != "`":
            self._position += 1
            if char == "\\" and self._peek() in ('$`\\"' if is_quoted else "$`\\"):
                char = self._peek()
                self._position += 1
            chars.append(char)
        self._close("`")
        with self._nested():
            return Substitution(self._parse_text("".join(chars)), is_quoted)

    def _dollar(self, is_quoted: bool) -> Part:
        if name := self._scan(NAME):
            if self._take("\\\n") and self._peek().replace("_", "a").isalnum():
                raise RuleSyntaxError(f"the name ${name[0]} continues on the next line")
            return Parameter(name[0], is_quoted)
        with self._nested():
            if self._take("(("):
                expression = self._expression()
                self._close("))")
                return Arithmetic(expression, is_quoted)
            if self._take("("):
                return Substitution(self._parenthesised(), is_quoted)
            if self._take("{"):
                return self._braced(is_quoted)
        if not is_quoted and (string := self._scan(C_STRING)):
            self._require_bash("$'…'")
            return Text(
                re.sub(r"\\(.)", lambda escape: C_ESCAPES.get(escape[1]) or unknown(escape[0]), string[1]), True
            )
        if self._at("[", "\\\n") or (not is_quoted and self._at("'", '"')):
            raise RuleSyntaxError(f"unsupported shell syntax: ${self._peek()}")
        return Text("$", is_quoted)

    def _expression(self) -> Word:
        """Read arithmetic up to a semicolon or an unmatched parenthesis."""
        parts: list[Part] = []
        depth = 0
        while True:
            parts += self._word("();", is_quoted=True)
            char = self._peek()
            if char != "(" and not (char == ")" and depth):
                return _joined(parts)
            depth += 1 if char == "(" else -1
            self._position += 1
            parts.append(Text(char, True))

    def _braced(self, is_quoted: bool) -> Parameter:
        name = self._scan(BRACED_NAME)
        if name is None:
            raise RuleSyntaxError("expected the name of a variable after ${")
        index: Word = ()
        if self._take("["):
            self._require_bash("an array")
            index = self._word("]")
            self._close("]")
        operator = self._scan(POSIX_OPERATOR)
        if operator is None or name[1] == "!":
            self._require_bash("this form of ${…}")
            operator = operator or self._scan(BASH_OPERATOR)
        if operator is None or (name[1] and operator[0]):
            raise RuleSyntaxError("unsupported form of ${…}")
        is_pattern = operator[0].startswith(("#", "%", "/"))
        argument = self._word("}", is_quoted=is_quoted and not is_pattern, escapable='$`"\\}')
        self._close("}")
        return Parameter(name[2], is_quoted, {"#": "length", "!": "!"}.get(name[1], operator[0]), argument, index)


def _joined(parts: list[Part]) -> Word:
    """Merge adjacent texts that are quoted alike."""
    word: list[Part] = []
    texts: list[str] = []
    for part, following in zip(parts, [*parts[1:], None], strict=False):
        if not isinstance(part, Text):
            word.append(part)
            continue
        texts.append(part.text)
        if not isinstance(following, Text) or following.is_quoted != part.is_quoted:
            word.append(Text("".join(texts), part.is_quoted))
            texts = []
    return tuple(word)
