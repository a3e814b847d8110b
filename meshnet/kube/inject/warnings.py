"""Find what in a manifest would defeat the proxy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from meshnet.kube.inject.containers import Additions
from meshnet.kube.membership import SIDECARS
from meshnet.kube.objects import Object, all_containers, mapping_at, objects_at, text_at, value_at
from meshnet.model.text import printable

PROBES = ("livenessProbe", "readinessProbe", "startupProbe")

LabelIndex = dict[tuple[str, str], list[tuple[str, Object]]]


def reason_to_skip(pod: Object) -> str:
    if str(value_at(pod, "spec", "hostNetwork")).lower() in ("true", "yes", "on", "y"):
        return "it uses hostNetwork, so the rules would intercept the whole node's traffic"
    if "windows" in (text_at(pod, "spec", "os", "name"), text_at(pod, "spec", "nodeSelector", "kubernetes.io/os")):
        return "it runs on Windows"
    return ""


def pod_warnings(pod: Object, additions: Additions) -> Iterator[str]:
    sidecar = additions.spec.sidecar
    for container in all_containers(pod):
        name = printable(text_at(container, "name"), 63)
        if name in SIDECARS:
            yield f"container {name} is already the proxy of {SIDECARS[name]}; use only one mesh in a pod"
            continue
        for field, noun, reserved in (("runAsUser", "uid", sidecar.uids), ("runAsGroup", "gid", sidecar.gids)):
            number = (mapping_at(pod, "spec", "securityContext") | mapping_at(container, "securityContext")).get(field)
            if number in reserved:
                yield (
                    f"container {name} runs with the proxy's {noun} {number}, so its traffic bypasses the proxy; "
                    f"change {field}, or sidecar.{noun}s in the spec"
                )
        for port in objects_at(container, "ports"):
            if port.get("containerPort") in additions.ports and port.get("protocol", "TCP") == "TCP":
                yield f"container {name} declares port {port['containerPort']}, which the proxy needs; use another port"
        has_tcp_probe = any(value_at(container, probe, "tcpSocket") for probe in PROBES)
        inbound = additions.spec.inbound
        if has_tcp_probe and inbound.active and not inbound.exclude_sources:
            yield (
                f"the tcpSocket probe of container {name} always succeeds on an intercepted port; "
                "add `excludeSources: [node]` to the spec's inbound section"
            )


def index_by_label(pods: Iterable[tuple[str, Object]]) -> LabelIndex:
    """Return the namespaces and labels of pod templates, by each (key, value) that they have."""
    index: LabelIndex = {}
    for namespace, pod in pods:
        labels = mapping_at(pod, "metadata", "labels")
        for key, value in labels.items():
            index.setdefault((key, str(value)), []).append((namespace, labels))
    return index


def service_warnings(service: Object, pods: LabelIndex, additions: Additions) -> Iterator[str]:
    """``pods`` are the injected templates. An unnamed namespace may turn out to be any."""
    spec, namespace = mapping_at(service, "spec"), text_at(service, "metadata", "namespace")
    selector, inbound = mapping_at(spec, "selector"), additions.spec.inbound
    is_external = spec.get("type") in ("NodePort", "LoadBalancer") or spec.get("externalIPs")
    candidates = min((pods.get((key, str(value)), []) for key, value in selector.items()), key=len, default=[])
    is_selected = any(
        all(labels.get(key) == value for key, value in selector.items())
        for pod_namespace, labels in candidates
        if namespace == pod_namespace or not (namespace and pod_namespace)
    )
    if not is_external or not is_selected or spec.get("externalTrafficPolicy") == "Local":
        return
    bypass = ", and such connections may bypass the proxy like the kubelet's probes" if inbound.excludes_node else ""
    if inbound.client_address == "connection":  # otherwise a header carries the address
        yield (
            f"with externalTrafficPolicy: Cluster, the node replaces an external client's address{bypass}; "
            "set externalTrafficPolicy: Local"
        )
