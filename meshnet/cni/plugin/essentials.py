"""Reduces a pod's manifest to what can affect its rules, so that pods of different workloads compare equal.

The plugin decides from the reduced manifest alone. So two pods with equal ones can't need different rules.
"""

from __future__ import annotations

from typing import Any

from meshnet.core.spec.dialects.istio_names import INIT_CONTAINERS, PROXY_CONTAINER, PROXY_VARIABLES

KEY_PREFIXES = ("sidecar.istio.io/", "traffic.sidecar.istio.io/", "status.sidecar.istio.io/", "istio.io/", "meshnet/")
ID_FIELDS = ("runAsUser", "runAsGroup")


def essentials(manifest: dict[str, Any]) -> dict[str, Any]:
    """Return the manifest without its name and everything irrelevant. A malformed part stays, to be reported."""
    reduced = _only(manifest, "kind", "apiVersion", "metadata", "spec")
    if isinstance(metadata := manifest.get("metadata"), dict):
        reduced["metadata"] = {key: _mesh_keys(metadata.get(key)) for key in ("annotations", "labels")}
    if isinstance(spec := manifest.get("spec"), dict):
        reduced["spec"] = {
            "hostNetwork": spec.get("hostNetwork"),
            "securityContext": _only(spec.get("securityContext"), *ID_FIELDS),
            "containers": _containers(spec.get("containers")),
            "initContainers": _containers(spec.get("initContainers")),
        }
    return dict(reduced)


def _only(mapping: Any, *keys: str) -> Any:
    return {key: mapping[key] for key in keys if key in mapping} if isinstance(mapping, dict) else mapping


def _mesh_keys(mapping: Any) -> Any:
    if not isinstance(mapping, dict):
        return mapping
    return {key: text for key, text in mapping.items() if str(key).startswith(KEY_PREFIXES)}


def _containers(containers: Any) -> Any:
    return [_container(container) for container in containers] if isinstance(containers, list) else containers


def _container(container: Any) -> Any:
    if not isinstance(container, dict):
        return container
    if container.get("name") != PROXY_CONTAINER:
        # An empty one holds the place, because messages give the proxy's index.
        return _only(container, "name") if container.get("name") in INIT_CONTAINERS else {}
    arguments = container.get("args")
    variables = container.get("env")
    if isinstance(variables, list):
        variables = [entry for entry in variables if isinstance(entry, dict) and entry.get("name") in PROXY_VARIABLES]
    return _only(container, "name", "restartPolicy") | {
        "args": arguments[:2] if isinstance(arguments, list) else arguments,
        "env": variables,
        "securityContext": _only(container.get("securityContext"), *ID_FIELDS),
    }
