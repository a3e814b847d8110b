"""Parse command lines like Go's spf13/pflag: -p 1, -p1, -p=1, --name 1 and --name=1."""

from __future__ import annotations

from meshnet.model.text import printable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Protocol, TypeVar

    class Flag(Protocol):
        """A flag definition. ``value_type`` is "flag" for a boolean, and ``label`` is the name used in messages."""

        @property
        def name(self) -> str: ...
        @property
        def short(self) -> str: ...
        @property
        def value_type(self) -> str: ...
        @property
        def label(self) -> str: ...

    F = TypeVar("F", bound=Flag)

HELP_HINT = "see --help for the supported flags"


def parse_flags(
    arguments: Iterable[str], flags: Sequence[F], report: Callable[[str, str, str], None]
) -> list[tuple[F, str]]:
    """Return (flag, value) pairs in command-line order. Calls ``report(location, message, hint)`` for each error."""
    remaining = list(arguments)
    parsed: list[tuple[F, str]] = []

    def add_flag(flag: F, text: str | None) -> None:
        """Record a flag's value. If ``text`` is None, use "true" for a boolean flag, or else the next argument."""
        if text is None and flag.value_type == "flag":
            text = "true"
        elif text is None and not remaining:
            report(flag.label, "missing value", f"use --{flag.name}=VALUE")
            return
        parsed.append((flag, remaining.pop(0) if text is None else text))

    while remaining:
        argument = remaining.pop(0)
        if argument[:1] != "-" or argument == "-":
            report(printable(argument) or '""', "unexpected argument", "use --name VALUE or --name=VALUE")
        elif argument[:2] == "--" and len(argument) > 2:
            name, equals, text = argument[2:].partition("=")
            flag = next((flag for flag in flags if flag.name == name), None)
            if flag is not None:
                add_flag(flag, text if equals else None)
                continue
            from meshnet.spec.nearest import closest_match

            suggestion = closest_match(name, (flag.name for flag in flags))
            report(f"--{printable(name)}", "unknown flag", f"did you mean --{suggestion}?" if suggestion else HELP_HINT)
            if not equals and remaining and remaining[0][:1] != "-":
                remaining.pop(0)  # skip what is probably the unknown flag's value
        else:
            short_flags = argument[1:]
            while short_flags:
                flag = next((flag for flag in flags if flag.short == short_flags[0]), None)
                if flag is None:
                    report(f"-{printable(short_flags[0])}", "unknown flag", HELP_HINT)
                    break
                short_flags = short_flags[1:]
                if flag.value_type != "flag" or short_flags[:1] == "=":
                    add_flag(flag, short_flags.removeprefix("=") if short_flags else None)
                    break
                add_flag(flag, None)  # boolean flags can be combined, as in -nf
    return parsed
