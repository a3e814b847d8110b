"""Find what in a manifest would defeat the proxy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from typing import NamedTuple

from meshnet.cni.plugin.spec_annotation import SPEC_ANNOTATION
from meshnet.core.model.spec import Inbound
from meshnet.core.model.text import printable
from meshnet.kube.inject.containers import INIT_SPEC_ANNOTATION, Additions
from meshnet.kube.inject.options import INJECT_KEY, PREFIX, TUNABLES
from meshnet.kube.inject.resources import has_pod_resources, qos_class
from meshnet.kube.membership import SIDECARS
from meshnet.kube.objects import PROBES, Object, all_containers, mapping_at, objects_at, text_at, value_at
from meshnet.proxy.settings import settings_from_spec

MAX_PORTS_SHOWN = 8
KNOWN_ANNOTATIONS = (INJECT_KEY, SPEC_ANNOTATION, INIT_SPEC_ANNOTATION, *(PREFIX + name for name in TUNABLES))


class InjectedPod(NamedTuple):
    namespace: str
    labels: Object
    inbound: Inbound
    declares_udp: bool = False


LabelIndex = dict[tuple[str, str], list[InjectedPod]]


def reason_to_skip(pod: Object) -> str:
    if str(value_at(pod, "spec", "hostNetwork")).lower() in ("true", "yes", "on", "y"):
        return "it uses hostNetwork, so the rules would intercept the whole node's traffic"
    if "windows" in (text_at(pod, "spec", "os", "name"), text_at(pod, "spec", "nodeSelector", "kubernetes.io/os")):
        return "it runs on Windows"
    return ""


def pod_warnings(pod: Object, additions: Additions) -> Iterator[str]:
    yield from _resource_warnings(pod, additions)
    yield from _init_container_warnings(pod, additions)
    yield from _header_warnings(declared_ports(pod), "containerPort", additions.spec.inbound)
    sidecar = additions.spec.sidecar
    for container in all_containers(pod):
        name = printable(text_at(container, "name"), 63)
        if name in SIDECARS:
            yield f"container {name} is already the proxy of {SIDECARS[name]}; use only one mesh in a pod"
            continue
        for field, noun, reserved in (("runAsUser", "uid", sidecar.uids), ("runAsGroup", "gid", sidecar.gids)):
            number = (mapping_at(pod, "spec", "securityContext") | mapping_at(container, "securityContext")).get(field)
            if number in reserved and additions.spec.outbound.active:
                yield (
                    f"container {name} runs with the proxy's {noun} {number}, so its traffic bypasses the proxy; "
                    f"change {field}, or sidecar.{noun}s in the spec"
                )
        yield from _port_warnings(container, name, additions)
        has_tcp_probe = any(value_at(container, probe, "tcpSocket") for probe in PROBES)
        inbound = additions.spec.inbound
        if has_tcp_probe and inbound.active and not inbound.exclude_sources:
            yield (
                f"the tcpSocket probe of container {name} always succeeds on an intercepted port; "
                "add `excludeSources: [node]` to the spec's inbound section"
            )


def declared_ports(pod: Object) -> list[Object]:
    return [port for container in all_containers(pod) for port in objects_at(container, "ports")]


def _header_warnings(ports: list[Object], number_key: str, inbound: Inbound) -> Iterator[str]:
    """The proxy reads headers only on TCP. X-Forwarded-For promises nothing else, unless there is no TCP port."""
    others = [port for port in ports if text_at(port, "protocol") not in ("", "TCP")]
    names = [printable(f"{port.get(number_key)}/{port['protocol']}", 20) for port in others]
    listed = ", ".join(names[:MAX_PORTS_SHOWN])
    if len(names) > MAX_PORTS_SHOWN:
        listed += ", …"
    if others and inbound.client_address == "proxy-protocol":
        yield (
            f"the proxy reads PROXY headers only on TCP, so on {listed} the application gets them raw, or sees the "
            "load balancer; for UDP, use a load balancer that sends no header and keeps the client's address, with "
            "externalTrafficPolicy: Local"
        )
    elif others and others == ports and inbound.client_address == "x-forwarded-for":
        yield f"X-Forwarded-For has no effect on {listed}, and no TCP port is declared; it needs HTTP/1"


def _port_warnings(container: Object, name: str, additions: Additions) -> Iterator[str]:
    if not (ports := objects_at(container, "ports")):
        return
    taken = {"TCP": additions.ports, "UDP": tuple(settings_from_spec(additions.spec).udp_listener_ports)}
    for port in ports:
        if port.get("containerPort") in taken.get(text_at(port, "protocol") or "TCP", ()):
            yield f"container {name} declares port {port['containerPort']}, which the proxy needs; use another port"


def _init_container_warnings(pod: Object, additions: Additions) -> Iterator[str]:
    """A manifest doesn't show whether an image waits for something, so any init container may."""
    init_containers = objects_at(pod, "spec", "initContainers")
    containers = [container for container in init_containers if container.get("restartPolicy") != "Always"]
    if containers and additions.spec.outbound.active:
        names = ", ".join(printable(text_at(container, "name"), 63) for container in containers)
        yield (
            f"if an init container ({names}) waits for a Service by connecting to it, it passes at once, because the "
            "proxy accepts the connection even if the destination is down; --inbound-only leaves outbound traffic alone"
        )


def _resource_warnings(pod: Object, additions: Additions) -> Iterator[str]:
    if has_pod_resources(pod):
        if any("resources" in container for container in additions.containers):
            yield "the proxy's requests and limits must fit in the pod's own spec.resources, or the pod is refused"
        return
    own = all_containers(pod)
    if (before := qos_class(own)) != (after := qos_class([*own, *additions.containers])):
        yield f"the proxy's requests and limits change the pod's QoS class from {before} to {after}"


def annotation_warnings(annotations: Object) -> Iterator[str]:
    for key in map(str, annotations):
        if key.startswith(PREFIX) and key not in KNOWN_ANNOTATIONS:
            (closest,) = get_close_matches(key[:100], KNOWN_ANNOTATIONS, n=1, cutoff=0)
            yield f"the annotation {printable(key, 100)} has no effect; did you mean {closest}?"


def index_by_label(pods: Iterable[InjectedPod]) -> LabelIndex:
    """Return the pod templates by each (key, value) that they have."""
    index: LabelIndex = {}
    for pod in pods:
        for key, value in pod.labels.items():
            index.setdefault((key, str(value)), []).append(pod)
    return index


def service_warnings(service: Object, pods: LabelIndex) -> Iterator[str]:
    """An unnamed namespace may turn out to be any."""
    spec = mapping_at(service, "spec")
    namespace = text_at(service, "metadata", "namespace")
    is_external = spec.get("type") in ("NodePort", "LoadBalancer") or spec.get("externalIPs")
    selector = mapping_at(spec, "selector")
    candidates = min((pods.get((key, str(value)), []) for key, value in selector.items()), key=len, default=[])
    selected = (
        pod
        for pod in candidates
        if all(pod.labels.get(key) == value for key, value in selector.items())
        if namespace == pod.namespace or not (namespace and pod.namespace)
    )
    if (pod := next(selected, None)) is None:
        return
    if not pod.declares_udp:  # otherwise its workload has the warning
        yield from _header_warnings(objects_at(spec, "ports"), "port", pod.inbound)
    if not is_external or spec.get("externalTrafficPolicy") == "Local":
        return
    bypass = (
        ", and such connections may bypass the proxy like the kubelet's probes" if pod.inbound.excludes_node else ""
    )
    whose = "an external client's address"
    if pod.inbound.client_address != "connection":
        whose = "the load balancer's address, by which the proxy trusts its header"
    yield f"with externalTrafficPolicy: Cluster, the node replaces {whose}{bypass}; set externalTrafficPolicy: Local"
