"""Convert a Spec to plain data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from meshnet.model.cidr import Cidr
from meshnet.model.ports import PortRange
from meshnet.model.spec import IdRange, Spec
from meshnet.spec.fields import FAMILY, HEADER, SPEC
from meshnet.spec.host_defaults import INFERRED_SECTIONS, is_for_a_host
from meshnet.spec.shapes import ScalarList, ScalarType, Section, SectionList, SectionMap

if TYPE_CHECKING:
    from meshnet.model.host_spec import AnySpec

ADDED_FIELDS = {
    "inbound": ("udpPort", "udpPorts", "validationPort"),
    "outbound": ("users", "cgroups", "originalSource", "originalPort"),
    "marks": ("connection",),
    "routing": ("returnPath", "replyVia", "replyPorts", "replyMacs", "replyTable"),
}
"""The fields that 0.1.0 rejects. During an upgrade or a rollback, its plugin reads the records that this one writes."""


def to_document(spec: AnySpec, *, complete: bool = False) -> dict[str, Any]:
    """Return the spec as JSON-compatible data with its defaults. Those of ADDED_FIELDS need ``complete``."""
    if not isinstance(spec, Spec):
        from meshnet.spec.host import host_document

        return host_document(spec)
    document = {**HEADER, **dump_section(SPEC, spec)}
    if not complete:
        defaults = dump_section(SPEC, Spec())
        for section, keys in ADDED_FIELDS.items():
            for key in keys:
                if document[section][key] == defaults[section][key]:
                    del document[section][key]
    return document


def to_brief_document(spec: Spec) -> dict[str, Any]:
    """Like ``to_document``, but with only the keys that a reader needs to get an equal spec."""
    document = _differences(to_document(spec), to_document(Spec()))
    sections: dict[str, Any] = {key: {} for key in INFERRED_SECTIONS if is_for_a_host(spec)}
    return {**HEADER, **sections, **document}


def _differences(data: dict[str, Any], defaults: dict[str, Any]) -> dict[str, Any]:
    return {
        key: _differences(value, defaults.get(key, {})) if isinstance(value, dict) else value
        for key, value in data.items()
        if key not in defaults or value != defaults[key]
    }


def dump_scalar(scalar_type: ScalarType, scalar: object) -> str | int | bool | None:
    """Convert a scalar spec value, such as a Cidr or PortRange, to JSON-compatible data."""
    match scalar:
        case PortRange() | IdRange():
            return scalar.first if scalar.first == scalar.last else str(scalar)
        case Cidr():
            shows_prefix = scalar_type.key in ("cidr", "client") or scalar_type.key.endswith("Cidr")
            return str(scalar) if shows_prefix else scalar.address
        case int() if scalar_type.key == FAMILY.key:
            return f"ipv{scalar}"
        case str() | int() | None:
            return scalar
    if scalar_type.key in ("listen", "target"):  # their class is not imported, because a pod has no use for it
        return str(scalar)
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
                data[field.key] = [_dump_entry(field.shape, entry) for entry in field_value]
            case SectionMap():
                entry_section = field.shape.entries.entry_section
                data[field.key] = {entry.name: dump_section(entry_section, entry) for entry in field_value}
            case ScalarList() if not isinstance(field_value, str):  # a list field can also hold a keyword such as "*"
                data[field.key] = [dump_scalar(field.shape.scalar_type, entry) for entry in field_value]
            case _:
                data[field.key] = dump_scalar(field.shape.scalar_type, field_value)
    return data


def _dump_entry(shape: SectionList, entry: object) -> object:
    data = dump_section(shape.entry_section, entry)
    if shape.short_form and all(value is None for key, value in data.items() if key != shape.short_form.key):
        return data[shape.short_form.key]
    return data
