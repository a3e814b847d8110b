"""Read Kubernetes objects, in which any field may be missing or null."""

from __future__ import annotations

from typing import Any

from meshnet.cni.agent.waiting import PROXY_CONTAINER as PROXY_CONTAINER
from meshnet.cni.plugin.pod_sysctls import INJECTED_ANNOTATION as INJECTED_ANNOTATION

Object = dict[str, Any]

PROBES = ("livenessProbe", "readinessProbe", "startupProbe")


def value_at(data: Any, *path: str) -> Any:
    for key in path:
        data = data.get(key) if isinstance(data, dict) else None
    return data


def mapping_at(data: Any, *path: str) -> Object:
    value = value_at(data, *path)
    return value if isinstance(value, dict) else {}


def objects_at(data: Any, *path: str) -> list[Object]:
    value = value_at(data, *path)
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def text_at(data: Any, *path: str) -> str:
    value = value_at(data, *path)
    return value if isinstance(value, str) else ""


def all_containers(pod: Object) -> list[Object]:
    return objects_at(pod, "spec", "initContainers") + objects_at(pod, "spec", "containers")


def probed_ports(pod: Object) -> frozenset[int]:
    """Return the ports that the kubelet connects to, for probes and hooks."""
    ports = []
    for container in all_containers(pod):
        named = {text_at(port, "name"): port.get("containerPort") for port in objects_at(container, "ports")}
        for handler in (*map(container.get, PROBES), *mapping_at(container, "lifecycle").values()):
            targets = (value_at(handler, action, "port") for action in ("httpGet", "tcpSocket", "grpc"))
            ports += [named.get(target) if isinstance(target, str) else target for target in targets]
    return frozenset(port for port in ports if isinstance(port, int))
