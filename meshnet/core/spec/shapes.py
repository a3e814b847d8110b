"""The building blocks of a document's definition: scalars, lists, sections and fields."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from meshnet.core.model.value import value


@value
class ScalarType:
    """The type of a scalar value, such as a port or a CIDR.

    ``key``: the type's name under ``$defs`` in the JSON Schema.
    ``description``: a noun phrase for messages, such as "a port".
    ``parse``: converts text to a value, or raises InvalidValue.
    ``max_length``: in characters. The longest valid values are IPv6 CIDRs (43) and names (63).
    ``account``: "user" or "group" for an id that a spec file may give by name.
    """

    key: str
    description: str
    example: str
    parse: Callable[[str], object]
    allow_quotes: bool = True
    max_length: int = 100
    account: str = ""
    is_multiline: bool = False


@value
class SingleValue:
    """The shape of a field with one scalar value. If ``optional``, the value may be null."""

    scalar_type: ScalarType
    optional: bool = False


@value
class ScalarList:
    """The shape of a field with a list of scalars. ``keyword``, such as ``*``, may be given instead of a list.

    With ``allows_single``, one entry needs no brackets. With ``keeps_single``, it then isn't put into a tuple.
    """

    scalar_type: ScalarType
    max_items: int
    keyword: str = ""
    min_items: int = 0
    allows_single: bool = False
    keeps_single: bool = False


@value
class Section:
    """The shape of a mapping. ``factory`` builds an object from its decoded fields, passed as keyword arguments.

    A section that ``is_embedded`` is a document of its own, so ``factory`` gets its node undecoded.
    """

    factory: Callable[..., Any]
    fields: tuple[Field, ...]
    is_embedded: bool = False


@value
class SectionList:
    """The shape of a field with a list of mappings. ``example`` is an entry with only the required keys set.

    If ``is_ordered``, entries may repeat, and an invalid one keeps its place, so that the others can be checked.
    ``short_form`` is a field whose value may stand for a whole entry.
    """

    entry_section: Section
    max_items: int
    required_keys: tuple[str, ...]
    example: object
    is_ordered: bool = False
    short_form: Field | None = None
    min_items: int = 0


@value
class SectionMap:
    """The shape of a mapping from names to entries. It decodes to a tuple, and each entry gets its key as ``name``."""

    entries: SectionList
    key_type: ScalarType


@value
class Field:
    """One field of a spec. ``key`` is its YAML key, and ``shape`` describes the values that it accepts."""

    key: str
    shape: SingleValue | ScalarList | Section | SectionList | SectionMap
    description: str = ""
    python_name: str = ""

    @property
    def attribute(self) -> str:
        """The Python attribute name, which is the key in snake case unless ``python_name`` is set."""
        return self.python_name or _snake_case(self.key)


@cache
def _snake_case(key: str) -> str:
    return "".join("_" + char.lower() if char.isupper() else char for char in key)
