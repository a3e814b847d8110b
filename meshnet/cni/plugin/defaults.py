"""Combines an Istio pod's settings with the ``interception`` defaults. docs/reference/cni.md has the precedence."""

from __future__ import annotations

from typing import Any

from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.spec.dialects.istio import drop_ineffective_cidrs, limit_families
from meshnet.core.spec.document import to_document
from meshnet.core.spec.fields import FIELDS
from meshnet.core.spec.jsontext import encode
from meshnet.core.spec.shapes import Section

EXCLUSIONS = (
    "inbound.excludePorts",
    "inbound.excludeSources",
    "outbound.excludePorts",
    "outbound.excludeCidrs",
    "interfaces.exclude",
)
"""The lists that both a pod and the defaults can add to."""

ISTIO_SETTING_BY_FIELD = {
    "inbound.mode": "meshConfig.defaultConfig.interceptionMode",
    "inbound.ports": "global.proxy.includeInboundPorts",
    "outbound.cidrs": "global.proxy.includeIPRanges",
}
"""Fields that Istio's injector sets on every pod, and where it takes their values from."""

MAX_LOGGED_LENGTH = 60


def with_defaults(spec: Spec, pod_fields: frozenset[str], defaults: Spec) -> Spec:
    """Return the pod's spec with the defaults filled in. ``pod_fields`` are the fields that the pod sets itself."""
    default_fields = defaults.source.key_lines
    for path, section, attribute in _attributes():
        if path not in default_fields or path == "name":
            continue
        setting = _get(defaults, section, attribute)
        if path in EXCLUSIONS:
            setting = tuple(dict.fromkeys((*_get(spec, section, attribute), *setting)))
        elif path in pod_fields:
            continue
        spec = _with_setting(spec, section, attribute, setting)
    defaults_to_tproxy = "inbound.mode" in default_fields and defaults.inbound.mode == "tproxy"
    if spec.inbound.mode == "tproxy":
        # Istio's proxy then always connects from the client's address. Without these rules, replies would miss it.
        spec = replace(spec, inbound=replace(spec.inbound, original_source=True))
    elif defaults_to_tproxy and "inbound.originalSource" not in pod_fields:
        spec = replace(spec, inbound=replace(spec.inbound, original_source=False))  # it belonged to that mode
    if spec.profile == "istio":
        return spec
    has_guests = spec.inbound.has_istio_proxy and bool(spec.interfaces.guest)
    outbound = drop_ineffective_cidrs(spec.outbound, has_guests=has_guests)
    return limit_families(replace(spec, outbound=outbound), spec.families)


def describe_overrides(spec: Spec, pod_fields: frozenset[str], defaults: Spec) -> tuple[str, ...]:
    """Return a line for each default that the pod has overridden. ``spec`` is the result of ``with_defaults``."""
    candidates = (pod_fields | {"inbound.originalSource"}).difference(EXCLUSIONS)
    overridden = [
        path
        for path, section, attribute in _attributes()
        if path in candidates
        and path in defaults.source.key_lines
        and _get(spec, section, attribute) != _get(defaults, section, attribute)
    ]
    return tuple(
        f"the default {path}: {_format(defaults, path)} is overridden by the pod's settings: {_format(spec, path)}"
        for path in overridden
    )


def _attributes() -> list[tuple[str, str, str]]:
    """Return (path, attribute of the section or "", attribute) for each spec field."""
    attributes = []
    for field in FIELDS:
        if isinstance(field.shape, Section):
            attributes += [(f"{field.key}.{sub.key}", field.attribute, sub.attribute) for sub in field.shape.fields]
        else:
            attributes.append((field.key, "", field.attribute))
    return attributes


def _get(spec: Spec, section: str, attribute: str) -> Any:
    parent = getattr(spec, section) if section else spec
    return getattr(parent, attribute)


def _with_setting(spec: Spec, section: str, attribute: str, setting: Any) -> Spec:
    if not section:
        return replace(spec, **{attribute: setting})
    changed_section = replace(getattr(spec, section), **{attribute: setting})
    return replace(spec, **{section: changed_section})


def _format(spec: Spec, path: str) -> str:
    setting: Any = to_document(spec)
    for key in path.split("."):
        setting = setting[key]
    text = encode(setting)
    return text if len(text) <= MAX_LOGGED_LENGTH else f"{text[:MAX_LOGGED_LENGTH]}..."
