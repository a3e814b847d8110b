"""The syntax tree of the shell subset."""

from __future__ import annotations

from meshnet.core.model.value import value


@value
class Text:
    text: str
    is_quoted: bool = False


@value
class Parameter:
    """A parameter expansion: ``$name`` or ``${name[index] operator argument}``.

    The operator "length" stands for ``${#name}``.
    """

    name: str
    is_quoted: bool
    operator: str = ""
    argument: Word = ()
    index: Word = ()


@value
class Substitution:
    """A command or process substitution.

    ``sign`` is "$" for a command substitution, and "<" or ">" for a process substitution.
    """

    body: Block
    is_quoted: bool
    sign: str = "$"


@value
class Arithmetic:
    expression: Word
    is_quoted: bool


Part = Text | Parameter | Substitution | Arithmetic
Word = tuple[Part, ...]


@value
class Assignment:
    name: str
    words: tuple[Word, ...]
    is_array: bool = False
    appends: bool = False


@value
class Redirection:
    """A redirection of a file descriptor.

    ``body`` holds the numbered lines of a here-document. The parser fills it when it reaches them.
    """

    descriptor: str
    operator: str
    target: Word
    body: list[tuple[int, Word]]


@value
class Simple:
    """A simple command. ``declared`` holds the assignments after a command such as ``local``."""

    line: int
    assignments: tuple[Assignment, ...]
    words: tuple[Word, ...]
    declared: tuple[Assignment, ...] = ()


@value
class Redirected:
    line: int
    body: Command
    redirections: tuple[Redirection, ...]


@value
class Pipeline:
    line: int
    stages: tuple[Command, ...]


@value
class Negation:
    line: int
    body: Command


@value
class AndOr:
    line: int
    first: Command
    rest: tuple[tuple[str, Command], ...]


@value
class Block:
    line: int
    commands: tuple[Command, ...]


@value
class Subshell:
    line: int
    body: Command
    in_background: bool = False
    is_test: bool = False  # bash's [[ … ]], whose tests succeed or fail as one command


@value
class If:
    line: int
    condition: Block
    then: Block
    otherwise: Command


@value
class While:
    """A ``while`` or ``until`` loop, or bash's ``for ((…))``, which has a ``step``."""

    line: int
    condition: Command
    body: Block
    step: Word = ()


@value
class For:
    line: int
    name: str
    words: tuple[Word, ...]
    body: Block


@value
class Case:
    line: int
    subject: Word
    branches: tuple[tuple[tuple[Word, ...], Block], ...]


@value
class Function:
    line: int
    name: str
    body: Command


@value
class Comparison:
    """One test of bash's ``[[ … ]]``."""

    line: int
    words: tuple[Word, ...]


@value
class Calculation:
    """Bash's ``(( … ))``."""

    line: int
    expression: Word


Command = (
    Simple | Redirected | Pipeline | Negation | AndOr | Block | Subshell | If | While | For | Case | Function
    | Comparison | Calculation
)  # fmt: skip


def literal(word: Word) -> str:
    """Return the text of a word without quotes or expansions, or "" for any other word."""
    match word:
        case (Text(text, False),):
            return text
    return ""
