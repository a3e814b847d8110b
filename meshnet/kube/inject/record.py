"""The annotation meshnet/injected, and how to read an injected pod's options.

The images, the spec and Envoy's ports are read from the pod itself. That works for pods from 0.2.0, which recorded no
options, and after `kubectl set image`.
"""

from __future__ import annotations

import json
import re
from typing import Any

from meshnet.cni.plugin.spec_annotation import SPEC_ANNOTATION
from meshnet.core.model.errors import SpecError, UsageError
from meshnet.core.model.spec import Spec
from meshnet.core.spec.load import load_text
from meshnet.kube.inject.containers import INIT_CONTAINER, INIT_SPEC_ANNOTATION
from meshnet.kube.inject.options import PORT_OPTIONS, TUNABLES, Options, check_tunable
from meshnet.kube.inject.spec_edits import Edits, load_edited
from meshnet.kube.objects import INJECTED_ANNOTATION, PROXY_CONTAINER, Object, mapping_at, objects_at, text_at, value_at
from meshnet.proxy.envoy.http import CLIENT_VERSION_KEY, PROTOCOL_OPTIONS

KEY_TYPES = {"annotations": list, "initContainers": list, "volumes": list, "options": dict, "replaced": dict}
RECORDED_TYPES = {"proxy-protocol": list, "forwarded-for": list, "inbound-only": bool, "bind-to-lo": bool}
DECLARED_CHAIN = re.compile(r"inbound-([0-9]{1,5})-ipv[46]")


def option_entries(options: Options, replaced: Edits) -> Object:
    """Return the record's entries for what the rest of the pod doesn't tell."""
    values = {
        "proxy-protocol": list(options.proxy_protocol) or None,
        "forwarded-for": list(options.forwarded_for) or None,
        "inbound-only": options.inbound_only,
        "bind-to-lo": None if options.bind_to_lo else False,
        **dict(options.tunables),
    }
    return {"options": {name: value for name, value in values.items() if value is not None}, "replaced": replaced}


def read_record(pod: Object) -> Object:
    """Return what an earlier run added, its options, and which fields were there already but empty."""
    record = _json_object(text_at(pod, "metadata", "annotations", INJECTED_ANNOTATION))
    if record is None or not all(isinstance(record.get(key, kind()), kind) for key, kind in KEY_TYPES.items()):
        raise UsageError(f"invalid annotation {INJECTED_ANNOTATION}", "remove it and meshnet's containers by hand")
    return record


def earlier_options(pod: Object, *, needs_spec: bool) -> Options:
    """Return the options with which the pod was injected, or the defaults. Raises UsageError."""
    if INJECTED_ANNOTATION not in mapping_at(pod, "metadata", "annotations"):
        return Options()
    record = read_record(pod)
    containers = {text_at(container, "name"): container for container in objects_at(pod, "spec", "initContainers")}
    proxy = containers.get(PROXY_CONTAINER, {})
    has_cni = SPEC_ANNOTATION in record.get("annotations", ())
    values: dict[str, Any] = {"cni": has_cni, "image": text_at(proxy, "image")}
    if isinstance(command := proxy.get("command"), list) and command[:1] == ["envoy"]:
        values |= {"envoy": values["image"], "image": text_at(containers.get(INIT_CONTAINER), "image")}
        values |= _declared_ports(str(command[-1]))
    if needs_spec:
        values["spec"] = _earlier_spec(pod, SPEC_ANNOTATION if has_cni else INIT_SPEC_ANNOTATION, record)
    for name, value in mapping_at(record, "options").items():
        if name in TUNABLES:
            values[name] = check_tunable(name, value, f"{name} in {INJECTED_ANNOTATION}")
        elif isinstance(value, RECORDED_TYPES.get(name, ())):
            values[name] = tuple(map(str, value)) if isinstance(value, list) else value
        else:
            raise UsageError(f"{INJECTED_ANNOTATION} has an option that this version can't keep", "add --reset all")
    return Options().with_values(values)


def _earlier_spec(pod: Object, annotation: str, record: Object) -> Spec:
    text = text_at(pod, "metadata", "annotations", annotation)
    try:
        if (document := _json_object(text)) is None:  # rewritten by hand, and the pod reads YAML too
            return load_text(text, annotation)
        return load_edited(document, mapping_at(record, "replaced"), annotation)
    except SpecError as error:
        raise UsageError(f"cannot keep its spec ({error.message})", "pass --spec FILE or --reset spec") from None


def _declared_ports(bootstrap: str) -> dict[str, tuple[int, ...]]:
    resources = mapping_at(_json_object(bootstrap), "static_resources")
    clusters = {text_at(cluster, "name"): cluster for cluster in objects_at(resources, "clusters")}
    ports: dict[str, dict[int, None]] = {name: {} for name in PORT_OPTIONS}
    for listener in objects_at(resources, "listeners"):
        for chain in objects_at(listener, "filter_chains"):
            if match := DECLARED_CHAIN.fullmatch(text_at(chain, "name")):
                ports[_protocol(chain, clusters.get(match[0]))][int(match[1])] = None
    return {protocol: tuple(numbers) for protocol, numbers in ports.items()}


def _protocol(chain: Object, cluster: Object | None) -> str:
    """Return the flag that declared a port, from its filter chain and the cluster of the same name."""
    if not any(value_at(entry, "typed_config", "http_filters") for entry in objects_at(chain, "filters")):
        return "tcp"
    options = mapping_at(cluster, "typed_extension_protocol_options", f"envoy.{PROTOCOL_OPTIONS}")
    return "http2" if CLIENT_VERSION_KEY in options else "http"


def _json_object(text: str) -> Object | None:
    try:
        data = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return data if isinstance(data, dict) else None
