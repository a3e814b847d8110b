"""Command lines as programs written in Go read them (spf13/pflag): -p 1, -p1, -p=1, --name 1, --name=1."""

from __future__ import annotations

from meshnet.model.text import printable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Protocol, TypeVar

    class Flag(Protocol):
        """``takes`` is "flag" for one that needs no value, and ``label`` its name in messages."""

        @property
        def name(self) -> str: ...
        @property
        def short(self) -> str: ...
        @property
        def value_type(self) -> str: ...
        @property
        def label(self) -> str: ...

    F = TypeVar("F", bound=Flag)

HELP = "--help lists them"


def parse_flags(
    arguments: Iterable[str], flags: Sequence[F], wrong: Callable[[str, str, str], None]
) -> list[tuple[F, str]]:
    """Return each flag with its value. ``wrong`` is told where a problem is, what it is, and what would be right."""
    rest = list(arguments)
    found: list[tuple[F, str]] = []

    def take(flag: F, text: str | None) -> None:
        if text is None and flag.value_type == "flag":
            text = "true"
        elif text is None and not rest:
            wrong(flag.label, "no value", f"--{flag.name}=…")
            return
        found.append((flag, rest.pop(0) if text is None else text))

    while rest:
        word = rest.pop(0)
        if word[:1] != "-" or word == "-":
            wrong(printable(word) or '""', "unexpected argument", "--name word, or --name=word")
        elif word[:2] == "--" and len(word) > 2:
            name, equals, text = word[2:].partition("=")
            flag = next((flag for flag in flags if flag.name == name), None)
            if flag is not None:
                take(flag, text if equals else None)
                continue
            from meshnet.spec.nearest import closest_match

            near = closest_match(name, (flag.name for flag in flags))
            wrong(f"--{printable(name)}", "no such flag", f"--{near}" if near else HELP)
            if not equals and rest and rest[0][:1] != "-":
                rest.pop(0)  # most likely its value
        else:
            letters = word[1:]
            while letters:
                flag = next((flag for flag in flags if flag.short == letters[0]), None)
                if flag is None:
                    wrong(f"-{printable(letters[0])}", "no such flag", HELP)
                    break
                letters = letters[1:]
                if flag.value_type != "flag" or letters[:1] == "=":
                    take(flag, letters.removeprefix("=") if letters else None)
                    break
                take(flag, None)  # flags without a value may stand together
    return found
