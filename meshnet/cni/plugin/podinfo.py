"""Extracts information about a pod from the CNI_ARGS and annotations that the runtime passes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from meshnet.cni.protocol import BAD_ENVIRONMENT, Request
from meshnet.model.errors import CniError
from meshnet.model.value import value
from meshnet.spec.dialects.istio_annotations import PROXY_CONTAINER, STATUS_ANNOTATION
from meshnet.spec.jsontext import decode

TEMPLATES_ANNOTATION = "inject.istio.io/templates"
"""Lists the Istio injection templates of a pod. ``gateway`` runs the proxy as a router, which is not intercepted."""


@value
class PodIdentity:
    """A pod's identity, from CNI_ARGS. ``uid`` distinguishes successive pods with the same name."""

    namespace: str
    name: str
    uid: str = ""

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


def parse_pod_identity(request: Request) -> PodIdentity | None:
    """Return the pod named in CNI_ARGS, or None if the container is not a Kubernetes pod.

    A pod has both K8S_POD_NAMESPACE and K8S_POD_NAME, whereas a podman container has only K8S_POD_NAME.

    Raises CniError if either value is not a valid Kubernetes name. This makes them safe to use in API URLs.
    """
    cni_args = request.arguments
    namespace, name = cni_args.get("K8S_POD_NAMESPACE", ""), cni_args.get("K8S_POD_NAME", "")
    if not namespace or not name:
        return None
    for key, text in (("K8S_POD_NAMESPACE", namespace), ("K8S_POD_NAME", name)):
        if not _is_object_name(text):
            raise CniError(BAD_ENVIRONMENT, f"CNI_ARGS: {key} is not a valid Kubernetes name")
    return PodIdentity(namespace, name, cni_args.get("K8S_POD_UID", ""))


def manifest_from_annotations(annotations: Mapping[str, Any], identity: PodIdentity | None) -> dict[str, Any]:
    """Reconstruct a minimal pod manifest from the pod's annotations.

    Container names come from the Istio injector's status annotation. Annotations do not include the proxy's user or
    environment, so the defaults apply to those.
    """
    status = annotations.get(STATUS_ANNOTATION)
    spec: dict[str, Any] = {"containers": [], "initContainers": []}
    injected = _parse_injection_status(status) if isinstance(status, str) else {}
    for key in spec:
        names = injected.get(key)
        spec[key] = [{"name": name} for name in names if isinstance(name, str)] if isinstance(names, list) else []
    for container in spec["initContainers"]:
        if container["name"] == PROXY_CONTAINER:
            container["restartPolicy"] = "Always"  # a proxy among the init containers is a native sidecar
    if status is not None and not injected:  # the annotation is unusable, so assume an ordinary sidecar
        spec["containers"] = [{"name": PROXY_CONTAINER}]
    if "gateway" in str(annotations.get(TEMPLATES_ANNOTATION)).split(","):
        for container in (*spec["containers"], *spec["initContainers"]):
            container["args"] = ["proxy", "router"]  # marks the pod as a gateway, which is not intercepted
    metadata = {"annotations": dict(annotations)}
    if identity is not None:
        metadata |= {"name": identity.name, "namespace": identity.namespace}  # type: ignore[dict-item]
    return {"metadata": metadata, "spec": spec}


def _parse_injection_status(status: str) -> dict[str, Any]:
    """Parse the injector's status annotation. Return {} if it is invalid or has no container lists."""
    try:
        decoded = decode(status)
    except ValueError:
        return {}
    return decoded if isinstance(decoded, dict) and ("containers" in decoded or "initContainers" in decoded) else {}


def _is_object_name(name: str) -> bool:
    """Return whether ``name`` is a valid Kubernetes object name (a DNS subdomain)."""
    return bool(re.fullmatch(r"[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?", name))
