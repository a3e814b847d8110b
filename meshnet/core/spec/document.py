"""Convert a Spec to plain data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from meshnet.core.model.spec import Spec
from meshnet.core.spec.encode import dump_scalar as dump_scalar
from meshnet.core.spec.encode import dump_section as dump_section
from meshnet.core.spec.fields import HEADER, SPEC
from meshnet.core.spec.host_defaults import INFERRED_SECTIONS, is_for_a_host

if TYPE_CHECKING:
    from meshnet.core.model.host_spec import AnySpec

ADDED_FIELDS = {
    "inbound": ("udpPort", "udpPorts", "validationPort", "refuseClosedPorts"),
    "outbound": ("users", "cgroups", "originalSource", "originalPort"),
    "marks": ("connection",),
    "routing": ("returnPath", "replyVia", "replyPorts", "replyMacs", "replyTable"),
}
"""The fields that 0.1.0 rejects. During an upgrade or a rollback, its plugin reads the records that this one writes."""


def to_document(spec: AnySpec, *, complete: bool = False) -> dict[str, Any]:
    """Return the spec as JSON-compatible data with its defaults. Those of ADDED_FIELDS need ``complete``."""
    if not isinstance(spec, Spec):
        from meshnet.core.spec.host import host_document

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
