"""Extracts information about a pod from the CNI_ARGS and annotations that the runtime passes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from meshnet.cni.protocol import BAD_ENVIRONMENT, Request
from meshnet.core.model.errors import CniError
from meshnet.core.model.value import rare_value
from meshnet.core.spec.dialects.istio_names import (
    CONFIG_ANNOTATION,
    DISABLE_ENVOY,
    MODE_ANNOTATION,
    PROXY_CONTAINER,
    PROXY_VARIABLES,
    STATUS_ANNOTATION,
    VALIDATION_CONTAINER,
)
from meshnet.core.spec.jsontext import decode

SPEC_ANNOTATION = "meshnet/spec"
"""A pod's own spec, as one JSON document."""

TEMPLATES_ANNOTATION = "inject.istio.io/templates"
"""Lists the Istio injection templates of a pod. ``gateway`` runs the proxy as a router, which is not intercepted."""

OVERRIDES_ANNOTATION = "proxy.istio.io/overrides"
"""Holds what the pod's author has changed in the injected containers, as JSON."""

MAX_NAME_LENGTH = 253
NAME_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789.-")
CONTAINER_LISTS = ("containers", "initContainers")


@rare_value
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
    namespace = cni_args.get("K8S_POD_NAMESPACE", "")
    name = cni_args.get("K8S_POD_NAME", "")
    if not namespace or not name:
        return None
    for key, text in (("K8S_POD_NAMESPACE", namespace), ("K8S_POD_NAME", name)):
        if not _is_object_name(text):
            raise CniError(BAD_ENVIRONMENT, f"CNI_ARGS: {key} is not a valid Kubernetes name")
    return PodIdentity(namespace, name, cni_args.get("K8S_POD_UID", ""))


def manifest_from_annotations(annotations: Mapping[str, Any], identity: PodIdentity | None) -> dict[str, Any]:
    """Reconstruct a minimal pod manifest from the pod's annotations.

    Container names come from the Istio injector's status annotation. Annotations include the proxy's user and
    environment only if the pod's author has set them. Otherwise the defaults apply to those.
    """
    status = annotations.get(STATUS_ANNOTATION)
    injected = _parse_container_lists(status)
    if status is not None and not injected:  # the annotation is unusable, so assume an ordinary sidecar
        injected = {"containers": [PROXY_CONTAINER]}
    spec: dict[str, Any] = {}
    for key in CONTAINER_LISTS:
        names = [name for name in _as_list(injected.get(key)) if isinstance(name, str)]
        containers: list[dict[str, Any]] = [{"name": name} for name in names]
        if VALIDATION_CONTAINER in names:
            containers[names.index(VALIDATION_CONTAINER)] |= _overridden_fields(annotations, VALIDATION_CONTAINER)
        if PROXY_CONTAINER in names:
            proxy = containers[names.index(PROXY_CONTAINER)]
            proxy.update(_proxy_settings(annotations, injected))
            if key == "initContainers":
                proxy["restartPolicy"] = "Always"  # a proxy among the init containers is a native sidecar
        spec[key] = containers
    metadata: dict[str, Any] = {"annotations": dict(annotations)}
    if identity is not None:
        metadata |= {"name": identity.name, "namespace": identity.namespace}
    return {"metadata": metadata, "spec": spec}


def _proxy_settings(annotations: Mapping[str, Any], injected: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the proxy's container that the annotations reveal."""
    settings = _overridden_fields(annotations, PROXY_CONTAINER)
    if variables := _proxy_metadata(annotations.get(CONFIG_ANNOTATION)):
        settings["env"] = [*variables, *_as_list(settings.get("env"))]
    if annotations.get(MODE_ANNOTATION) == "TPROXY" and isinstance(settings.get("securityContext"), dict):
        settings["securityContext"]["runAsUser"] = 0  # the injector ignores an overridden user in this mode
    templates = [name.strip() for name in str(annotations.get(TEMPLATES_ANNOTATION)).split(",")]
    if "gateway" in templates:
        settings["args"] = ["proxy", "router"]
    # A template can also be the mesh's default, or have an alias. Its volumes identify it even then.
    volumes = _as_list(injected.get("volumes"))
    if "grpc-agent" in templates or ("istio-xds" in volumes and "istio-envoy" not in volumes):
        settings["env"] = [{"name": DISABLE_ENVOY, "value": "true"}]  # proxyless gRPC
    return settings


def _overridden_fields(annotations: Mapping[str, Any], container_name: str) -> dict[str, Any]:
    """Return the fields that the pod's author has set in an injected container."""
    overrides = _parse_container_lists(annotations.get(OVERRIDES_ANNOTATION))
    fields: dict[str, Any] = {}
    for key in CONTAINER_LISTS:
        for container in _as_list(overrides.get(key)):
            if isinstance(container, dict) and container.get("name") == container_name:
                fields |= {name: container[name] for name in ("args", "env", "securityContext") if name in container}
    return fields


def _proxy_metadata(text: object) -> list[dict[str, Any]]:
    """Return the ``env`` entries that the injector makes from a pod's proxy configuration, if they affect the rules."""
    if not isinstance(text, str) or not any(name in text for name in PROXY_VARIABLES):
        return []  # most pods needn't load the YAML parser
    from meshnet.core.kernel.process.site_packages import make_importable

    make_importable("yaml")
    import yaml

    from meshnet.core.spec.bounded_yaml import load_documents

    try:
        documents = load_documents(text, convert_scalars=False)
    except yaml.YAMLError:
        return []  # the injector refuses such a pod, so the annotation was changed later
    match documents:
        case [{"proxyMetadata": dict(variables)}]:
            return [{"name": name, "value": variables[name]} for name in PROXY_VARIABLES if name in variables]
    return []


def _as_list(field: object) -> list[Any]:
    return field if isinstance(field, list) else []


def _parse_container_lists(text: object) -> dict[str, Any]:
    """Parse the status or overrides annotation. Return {} if it is missing, invalid or has no container lists."""
    if not isinstance(text, str):
        return {}
    try:
        decoded = decode(text)
    except ValueError:
        return {}
    if isinstance(decoded, dict) and any(key in decoded for key in CONTAINER_LISTS):
        return decoded
    return {}


def _is_object_name(name: str) -> bool:
    """Return whether ``name`` is a valid Kubernetes object name (a DNS subdomain)."""
    return 0 < len(name) <= MAX_NAME_LENGTH and NAME_CHARACTERS.issuperset(name) and name == name.strip(".-")
