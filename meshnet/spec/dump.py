"""Serialise a Spec to plain data, or to YAML that every parser interprets the same way."""

from __future__ import annotations

from meshnet.model.cidr import Cidr
from meshnet.model.ports import PortRange
from meshnet.model.spec import IdRange
from meshnet.spec.fields import FAMILY, HEADER, MARK, SPEC, ScalarList, Section, SectionList

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from meshnet.model.spec import Spec
    from meshnet.spec.fields import Field, ScalarType

MAX_LINE_LENGTH = 100
"""Lists that would exceed this line length are written with one item per line."""

YAML_KEYWORDS = ("true", "false", "yes", "no", "on", "off", "y", "n", "null")


def to_document(spec: Spec) -> dict[str, Any]:
    """Return the spec as JSON-compatible data, including fields that have their default value."""
    return {**HEADER, **dump_section(SPEC, spec)}


def to_yaml(spec: Spec) -> str:
    """Return the spec as YAML. Loading the result gives an equal Spec."""
    lines = [f"{key}: {text}" for key, text in HEADER.items()]
    document = to_document(spec)
    for field in SPEC.fields:
        if isinstance(field.shape, Section):
            lines.append(f"{field.key}:")
            for subfield in field.shape.fields:
                lines += _format_field(f"  {subfield.key}", subfield, document[field.key][subfield.key])
        else:
            lines += _format_field(field.key, field, document[field.key])
    return "\n".join(lines) + "\n"


def format_section(section: Section, instance: object, keys: tuple[str, ...] = ()) -> str:
    """Format ``instance`` as an inline YAML mapping. If ``keys`` is given, include only those fields."""
    return _format_mapping(section, dump_section(section, instance), keys)


def dump_scalar(kind: ScalarType, item: object) -> str | int | bool | None:
    """Convert a scalar spec value, such as a Cidr or PortRange, to JSON-compatible data."""
    match item:
        case PortRange() | IdRange():
            return item.first if item.first == item.last else str(item)
        case Cidr():
            return str(item) if kind.key in ("cidr", "client", "loopbackCidr") else item.address
        case int() if kind.key == FAMILY.key:
            return f"ipv{item}"
        case str() | int() | None:
            return item
    raise TypeError(f"cannot serialise {item!r} as a spec value of type {kind.key}")


def dump_section(section: Section, instance: object) -> dict[str, Any]:
    """Convert ``instance``, whose fields are defined by ``section``, to JSON-compatible data."""
    data: dict[str, Any] = {}
    for field in section.fields:
        field_value = getattr(instance, field.attribute)
        match field.shape:
            case Section():
                data[field.key] = dump_section(field.shape, field_value)
            case SectionList():
                data[field.key] = [dump_section(field.shape.entry, entry) for entry in field_value]
            case ScalarList() if not isinstance(field_value, str):
                data[field.key] = [dump_scalar(field.shape.kind, entry) for entry in field_value]
            case _:
                data[field.key] = dump_scalar(field.shape.kind, field_value)
    return data


def _format_field(key: str, field: Field, data: object) -> list[str]:
    """Return the YAML lines for a field. ``key`` includes its indentation.

    Long lists and lists of sections get one line per entry.
    """
    indent = " " * (len(key) - len(key.lstrip()) + 2)
    line = f"{key}: {_format_value(field, data)}"
    has_sections = isinstance(field.shape, SectionList) and data
    if not isinstance(data, list) or (len(line) <= MAX_LINE_LENGTH and not has_sections):
        return [line]
    return [
        f"{key}:",
        *(f"{indent}- {_format_value(field, [entry])[1:-1]}" for entry in data),
    ]  # [1:-1] drops the brackets


def _format_value(field: Field, data: Any) -> str:
    """Format a field's value as inline YAML."""
    shape = field.shape
    assert not isinstance(shape, Section)
    if isinstance(shape, SectionList):
        return f"[{', '.join(_format_mapping(shape.entry, entry) for entry in data)}]"
    if isinstance(data, list):
        return f"[{', '.join(_format_scalar(shape.kind, entry) for entry in data)}]"
    return _format_scalar(shape.kind, data)


def _format_mapping(section: Section, data: dict[str, Any], keys: tuple[str, ...] = ()) -> str:
    fields = [field for field in section.fields if not keys or field.key in keys]
    return f"{{{', '.join(f'{field.key}: {_format_value(field, data[field.key])}' for field in fields)}}}"


def _format_scalar(kind: ScalarType, item: object) -> str:
    """Format a YAML scalar. Strings are quoted unless they are lower-case words with no special meaning in YAML."""
    if item is None or isinstance(item, bool):
        return {None: "null", True: "true", False: "false"}[item]
    if isinstance(item, int):
        return f"{item:#x}" if kind.key == MARK.key else str(item)
    text = str(item)
    letters = text.replace("-", "")
    if letters.isalpha() and letters.islower() and text[0] != "-" and text not in YAML_KEYWORDS:
        return text
    return f'"{text}"'
