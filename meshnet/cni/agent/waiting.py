"""Recognises a pod that can't start until it has its rules, from its manifest and status.

Such a pod has a gate: Istio's validation container, or the proxy of ``meshnet inject --cni``. The pod's phase doesn't
tell, because it can stay Running while the init containers run again after a reboot.
"""

from __future__ import annotations

from typing import Any

from meshnet.cni.plugin.podinfo import SPEC_ANNOTATION
from meshnet.core.spec.dialects.istio_names import VALIDATION_CONTAINER

PROXY_CONTAINER = "meshnet-proxy"

Status = dict[str, Any]


def find_closed_gate(pod: dict[str, Any]) -> Status | None:
    """Return the status of the container that keeps the pod from starting, or None if the pod isn't waiting for one."""
    metadata = pod.get("metadata") or {}
    status = pod.get("status") or {}
    if metadata.get("deletionTimestamp") or status.get("phase") not in ("Pending", "Running"):
        return None
    if any(map(_is_running, status.get("containerStatuses") or ())):
        return None
    has_own_spec = SPEC_ANNOTATION in (metadata.get("annotations") or {})
    init_containers = status.get("initContainerStatuses") or ()
    for container in init_containers:
        if _is_closed_gate(container, has_own_spec):
            # The kubelet reports no start while the proxy's postStart hook waits, so a gate needn't have started.
            is_its_turn = has_started(container) or not any(map(_is_running, init_containers))
            return container if is_its_turn else None
    return None


def has_started(container: Status) -> bool:
    """Return whether a container runs or has run."""
    states = {*(container.get("state") or ()), *(container.get("lastState") or ())}
    return bool(states & {"running", "terminated"})


def _is_closed_gate(container: Status, has_own_spec: bool) -> bool:
    if container.get("name") == VALIDATION_CONTAINER:
        return ((container.get("state") or {}).get("terminated") or {}).get("exitCode") != 0
    return has_own_spec and container.get("name") == PROXY_CONTAINER and not container.get("started")


def _is_running(container: Status) -> bool:
    return "running" in (container.get("state") or ())
