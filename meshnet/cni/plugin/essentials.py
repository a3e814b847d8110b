"""Reduces a pod's manifest to what can affect its rules, so that pods of different workloads compare equal.

The plugin decides from the reduced manifest alone. So two pods with equal ones can't need different rules.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from meshnet.core.spec.dialects.istio_names import (
    INIT_CONTAINERS,
    PROXY_CONTAINER,
    PROXY_VARIABLES,
    VALIDATION_CONTAINER,
)

KEY_PREFIXES = ("sidecar.istio.io/", "traffic.sidecar.istio.io/", "status.sidecar.istio.io/", "istio.io/", "meshnet/")
ID_FIELDS = ("runAsUser", "runAsGroup")


def essentials(manifest: dict[str, Any], variables: Collection[str] = PROXY_VARIABLES) -> dict[str, Any]:
    """Return the manifest without its name and everything irrelevant. A malformed part stays, to be reported.

    ``variables`` names the environment variables to keep.
    """
    reduced = _only(manifest, "kind", "apiVersion", "metadata", "spec")
    if isinstance(metadata := manifest.get("metadata"), dict):
        reduced["metadata"] = {key: _mesh_keys(metadata.get(key)) for key in ("annotations", "labels")}
    if isinstance(spec := manifest.get("spec"), dict):
        reduced["spec"] = {
            "hostNetwork": spec.get("hostNetwork"),
            "securityContext": _only(spec.get("securityContext"), *ID_FIELDS),
            "containers": _containers(spec.get("containers"), variables),
            "initContainers": _containers(spec.get("initContainers"), variables),
        }
    return dict(reduced)


def _only(mapping: Any, *keys: str) -> Any:
    if not isinstance(mapping, dict):
        return mapping
    return {key: mapping[key] for key in keys if key in mapping}


def _mesh_keys(mapping: Any) -> Any:
    if not isinstance(mapping, dict):
        return mapping
    return {key: text for key, text in mapping.items() if str(key).startswith(KEY_PREFIXES)}


def _containers(containers: Any, variables: Collection[str]) -> Any:
    if not isinstance(containers, list):
        return containers
    return [_container(container, variables) for container in containers]


def _container(container: Any, variables: Collection[str]) -> Any:
    if not isinstance(container, dict):
        return container
    name = container.get("name")
    if name in INIT_CONTAINERS:
        return {"name": name}
    if name == VALIDATION_CONTAINER:
        return {"name": name, "env": _environment(container.get("env"), variables)}
    if name != PROXY_CONTAINER:
        return {}  # it keeps its place in the list, because messages give the proxy's index
    arguments = container.get("args")
    return _only(container, "name", "restartPolicy") | {
        "args": arguments[:2] if isinstance(arguments, list) else arguments,
        "env": _environment(container.get("env"), variables),
        "securityContext": _only(container.get("securityContext"), *ID_FIELDS),
    }


def _environment(entries: Any, variables: Collection[str]) -> Any:
    if not isinstance(entries, list):
        return entries
    return [entry for entry in entries if isinstance(entry, dict) and entry.get("name") in variables]
