"""Check arguments of the Python API against the command line's ranges. Every check raises InvalidValue."""

from collections.abc import Iterable, Sequence
from numbers import Integral
from typing import TypeVar

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.text import printable

T = TypeVar("T")

PORTS = range(1, 65536)
PORTS_OR_ZERO = range(65536)
IDS = range(0xFFFFFFFF)
MARKS = range(1 << 32)
PIDS = range(1, 4194305)


def invalid(name: str, argument: object, hint: str) -> InvalidValue:
    return InvalidValue(f"invalid value {printable(repr(argument))} for {name}", hint)


def check_choice(name: str, argument: object, choices: Sequence[object]) -> None:
    if not any(isinstance(argument, type(choice)) and argument == choice for choice in choices):
        raise invalid(name, argument, f"use one of {', '.join(map(repr, choices))}")


def check_number(name: str, argument: object, allowed: range) -> None:
    if isinstance(argument, bool) or not isinstance(argument, Integral) or int(argument) not in allowed:
        raise invalid(name, argument, f"use an integer from {allowed[0]} to {allowed[-1]}")


def check_optional_numbers(allowed: range, **arguments: object) -> None:
    for name, argument in arguments.items():
        if argument is not None:
            check_number(name, argument, allowed)


def check_flags(**arguments: object) -> None:
    """Refuse values such as "false", which Python would treat as true."""
    for name, argument in arguments.items():
        if argument not in (True, False, None):
            raise invalid(name, argument, "use True or False")


def check_optional_seconds(name: str, argument: object) -> None:
    if argument is not None and (
        isinstance(argument, bool) or not isinstance(argument, int | float) or not argument >= 0
    ):
        raise invalid(name, argument, "use a number of seconds, 0 or more")


def check_text(name: str, argument: object) -> None:
    if not isinstance(argument, str) or "\0" in argument:
        raise invalid(name, argument, "use a string without NUL characters")


def as_instance(name: str, argument: T | None, expected: type[T]) -> T:
    """Return the argument, or a default instance for None."""
    if argument is None:
        return expected()
    if not isinstance(argument, expected):
        raise invalid(name, argument, f"use a meshnet.{expected.__name__}")
    return argument


def as_path(name: str, argument: object) -> str:
    """Return a string, bytes or a path object as a string."""
    path = argument.__fspath__() if hasattr(argument, "__fspath__") else argument
    if isinstance(path, bytes):
        path = path.decode("utf-8", "surrogateescape")
    if not isinstance(path, str) or "\0" in path:
        raise invalid(name, argument, "use a string or a path, without NUL characters")
    return path


def as_tuple(name: str, argument: Iterable[T]) -> tuple[T, ...]:
    if isinstance(argument, str | bytes) or not isinstance(argument, Iterable):
        raise invalid(name, argument, "use a list or a tuple")
    return tuple(argument)
