"""The types of a snapshot's JSON values. Each reads untrusted input, and raises ValueError if it is invalid."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.cidr import Cidr, format_address, parse_address, parse_cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.text import printable

MAX_ITEMS = 500_000
MAX_TEXT_LENGTH = 4096


@dataclass(frozen=True, slots=True)
class Field:
    """How to read and write one type of JSON value.

    Both functions take a value, and the IP family of the record that holds it.
    """

    read: Callable[[Any, Any], Any]
    write: Callable[[Any, Any], Any] = lambda value, _: value


def checked(expected: str, is_valid: Callable[[Any], object]) -> Field:
    def read(data: Any, _: object) -> Any:
        if not is_valid(data):
            raise ValueError(f"expected {expected}")
        return data

    return Field(read)


def integer(first: int, last: int) -> Field:
    return checked(f"a number from {first} to {last}", lambda data: type(data) is int and first <= data <= last)


def choice(*choices: object) -> Field:
    expected = f"one of {', '.join(map(repr, choices))}"
    return checked(expected, lambda data: type(data) is type(choices[0]) and data in choices)


def text(limit: int) -> Field:
    return checked(f"text of up to {limit} characters", lambda data: isinstance(data, str) and len(data) <= limit)


def optional(field: Field, absent: object = None) -> Field:
    return Field(
        lambda data, family: absent if data is None else field.read(data, family),
        lambda value, family: None if value == absent else field.write(value, family),
    )


def _read_at(key: object, field: Field, data: object, family: object) -> Any:
    try:
        return field.read(data, family)
    except MeshnetError as error:
        raise ValueError(f"{key}: {error.message}") from None
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None


def many(field: Field, limit: int = MAX_ITEMS, least: int = 0) -> Field:
    def read(data: Any, family: object) -> tuple[Any, ...]:
        if not isinstance(data, list) or not least <= len(data) <= limit:
            raise ValueError(f"expected a list of {least} to {limit} items")
        return tuple(_read_at(index, field, item, family) for index, item in enumerate(data))

    return Field(read, lambda values, family: [field.write(value, family) for value in values])


def pair(first: Field, second: Field) -> Field:
    def read(data: Any, family: object) -> tuple[Any, Any]:
        if not isinstance(data, list) or len(data) != 2:
            raise ValueError("expected a list of two items")
        return first.read(data[0], family), second.read(data[1], family)

    return Field(read, lambda items, family: [first.write(items[0], family), second.write(items[1], family)])


def record(build: Callable[..., Any], /, **keys: Field | tuple[str, Field]) -> Field:
    """Describe a JSON object. A key's attribute has the same name, unless it is given as (attribute, field).

    The first key that holds a family or a CIDR sets the family of the addresses after it.
    """
    entries = [(key, *(entry if isinstance(entry, tuple) else (key, entry))) for key, entry in keys.items()]

    def read(data: Any, _: object) -> Any:
        if not isinstance(data, dict):
            raise ValueError("expected an object")
        if wrong_keys := sorted(data.keys() ^ keys.keys()):
            raise ValueError(f"{'missing' if wrong_keys[0] in keys else 'unknown'} key {printable(wrong_keys[0])}")
        values = {}
        family = None
        for key, attribute, field in entries:
            value = values[attribute] = _read_at(key, field, data[key], family)
            if family:
                continue
            if field is FAMILY:
                family = value
            elif isinstance(value, Cidr):
                family = value.family
        return build(**values)

    def write(value: Any, _: object) -> dict[str, Any]:
        family = getattr(value, "family", None)
        return {key: field.write(getattr(value, attribute), family) for key, attribute, field in entries}

    return Field(read, write)


def _read_cidr(data: object, family: object) -> Cidr:
    cidr = parse_cidr(NAME.read(data, None))
    if family not in (None, cidr.family):
        raise ValueError(f"expected an IPv{family} network")
    return cidr


def _read_address(data: object, family: object) -> int:
    actual_family, address = parse_address(NAME.read(data, None))
    if actual_family != family:
        raise ValueError(f"expected an IPv{family} address")
    return address


def _read_lines(data: object, _: object) -> str:
    if not isinstance(data, list) or not all(isinstance(line, str) for line in data):
        raise ValueError("expected a list of lines")
    return "\n".join(data)


FLAG = checked("true or false", lambda data: isinstance(data, bool))
FAMILY = choice(4, 6)
U8 = integer(0, (1 << 8) - 1)
U16 = integer(0, (1 << 16) - 1)
U32 = integer(0, (1 << 32) - 1)
U64 = integer(0, (1 << 64) - 1)
NAME = text(1024)  # from the kernel, which allows any character
MESSAGE = Field(
    lambda data, _: printable(text(10 * MAX_TEXT_LENGTH).read(data, None), MAX_TEXT_LENGTH),
    lambda value, _: printable(value, MAX_TEXT_LENGTH),
)
LINES = Field(_read_lines, lambda value, _: value.split("\n"))
CIDR = Field(_read_cidr, lambda value, _: str(value))
ADDRESS = Field(_read_address, lambda value, family: format_address(family, value))
ADDRESS_TEXT = Field(lambda data, _: format_address(*parse_address(NAME.read(data, None))))
