"""Serialise a Spec to plain data, or to YAML that every parser interprets the same way."""

from __future__ import annotations

from typing import Any

from meshnet.model.cidr import Cidr
from meshnet.model.ports import PortRange
from meshnet.model.spec import IdRange, Spec
from meshnet.spec.fields import FAMILY, HEADER, MARK, SPEC, Field, ScalarList, ScalarType, Section, SectionList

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
                lines += _format_field(subfield, document[field.key][subfield.key], indent="  ")
        else:
            lines += _format_field(field, document[field.key])
    return "\n".join(lines) + "\n"


def format_section(section: Section, instance: object, only_keys: tuple[str, ...] = ()) -> str:
    """Format a section's values as inline YAML, such as ``{uids: [106]}``. ``only_keys`` selects the fields."""
    return _format_mapping(section, dump_section(section, instance), only_keys)


def dump_scalar(scalar_type: ScalarType, scalar: object) -> str | int | bool | None:
    """Convert a scalar spec value, such as a Cidr or PortRange, to JSON-compatible data."""
    match scalar:
        case PortRange() | IdRange():
            return scalar.first if scalar.first == scalar.last else str(scalar)
        case Cidr():
            shows_prefix = scalar_type.key in ("cidr", "client", "loopbackCidr")
            return str(scalar) if shows_prefix else scalar.address
        case int() if scalar_type.key == FAMILY.key:
            return f"ipv{scalar}"
        case str() | int() | None:
            return scalar
    raise TypeError(f"cannot serialise {scalar!r} as a spec value of type {scalar_type.key}")


def dump_section(section: Section, instance: object) -> dict[str, Any]:
    """Convert part of a spec, such as an Inbound, to a JSON-compatible dict. ``section`` defines its fields."""
    data: dict[str, Any] = {}
    for field in section.fields:
        field_value = getattr(instance, field.attribute)
        match field.shape:
            case Section():
                data[field.key] = dump_section(field.shape, field_value)
            case SectionList():
                data[field.key] = [dump_section(field.shape.entry_section, entry) for entry in field_value]
            case ScalarList() if not isinstance(field_value, str):  # a list field can also hold a keyword such as "*"
                data[field.key] = [dump_scalar(field.shape.scalar_type, entry) for entry in field_value]
            case _:
                data[field.key] = dump_scalar(field.shape.scalar_type, field_value)
    return data


def _format_field(field: Field, data: object, indent: str = "") -> list[str]:
    """Return the YAML lines for a field. Long lists and lists of mappings get one line per entry."""
    line = f"{indent}{field.key}: {_format_value(field, data)}"
    if isinstance(field.shape, SectionList) and isinstance(data, list) and data:
        entries = [_format_mapping(field.shape.entry_section, entry) for entry in data]
    elif isinstance(field.shape, ScalarList) and isinstance(data, list) and len(line) > MAX_LINE_LENGTH:
        entries = [_format_scalar(field.shape.scalar_type, entry) for entry in data]
    else:
        return [line]
    return [f"{indent}{field.key}:", *(f"{indent}  - {entry}" for entry in entries)]


def _format_value(field: Field, data: Any) -> str:
    """Format a field's value as inline YAML."""
    shape = field.shape
    assert not isinstance(shape, Section)
    if isinstance(shape, SectionList):
        return f"[{', '.join(_format_mapping(shape.entry_section, entry) for entry in data)}]"
    if isinstance(data, list):
        return f"[{', '.join(_format_scalar(shape.scalar_type, entry) for entry in data)}]"
    return _format_scalar(shape.scalar_type, data)


def _format_mapping(section: Section, data: dict[str, Any], only_keys: tuple[str, ...] = ()) -> str:
    """Format a section on one line, as ``{key: value, ...}``. If ``only_keys`` is given, omit all other keys."""
    fields = [field for field in section.fields if not only_keys or field.key in only_keys]
    pairs = [f"{field.key}: {_format_value(field, data[field.key])}" for field in fields]
    return "{" + ", ".join(pairs) + "}"


def _format_scalar(scalar_type: ScalarType, scalar: object) -> str:
    """Format a YAML scalar. Strings are quoted unless they are lower-case words with no special meaning in YAML."""
    if scalar is None or isinstance(scalar, bool):
        return {None: "null", True: "true", False: "false"}[scalar]
    if isinstance(scalar, int):
        return f"{scalar:#x}" if scalar_type.key == MARK.key else str(scalar)
    text = str(scalar)
    letters = text.replace("-", "")
    if letters.isalpha() and letters.islower() and text[0] != "-" and text not in YAML_KEYWORDS:
        return text
    return f'"{text}"'
