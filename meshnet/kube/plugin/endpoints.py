"""A Service's endpoints: those that kube-proxy uses, and why a port has none."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.model.cidr import Family
from meshnet.kube.objects import Object, all_containers, mapping_at, objects_at, text_at


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One endpoint of a Service.

    ``ports`` has the target's number for each (name, protocol) of the Service. ``pod`` is namespace/name, or "".
    An endpoint that ``is_draining`` is terminating, but still passes its readiness probe.
    """

    address: str
    node: str
    pod: str
    ports: dict[tuple[str, str], int]
    is_ready: bool
    is_draining: bool


def family_of(address: str) -> Family:
    return 6 if ":" in address else 4


def port_key(port: Object) -> tuple[str, str]:
    return text_at(port, "name"), text_at(port, "protocol") or "TCP"


def read_endpoints(slices: Sequence[Object], namespace: str) -> Iterator[Endpoint]:
    for endpoint_slice in slices:
        ports = {port_key(port): port["port"] for port in objects_at(endpoint_slice, "ports") if port.get("port")}
        if endpoint_slice.get("addressType") == "FQDN":
            continue
        for entry in objects_at(endpoint_slice, "endpoints"):
            if not entry.get("addresses"):
                continue
            target = mapping_at(entry, "targetRef")
            conditions = mapping_at(entry, "conditions")
            pod = f"{target.get('namespace') or namespace}/{target.get('name')}" if target.get("kind") == "Pod" else ""
            is_ready = conditions.get("ready") is not False
            is_draining = conditions.get("serving") is not False and conditions.get("terminating") is True
            yield Endpoint(entry["addresses"][0], text_at(entry, "nodeName"), pod, ports, is_ready, is_draining)


def usable_endpoints(endpoints: Sequence[Endpoint], spec: Object) -> list[Endpoint]:
    """Return the ready endpoints, and the draining ones that kube-proxy falls back to.

    It does so for a port without a ready endpoint. With a policy of Local, each node looks only at its own.
    """
    ready = [endpoint for endpoint in endpoints if endpoint.is_ready]
    if spec.get("clusterIP") == "None":  # DNS has no such fallback
        return ready
    is_local = "Local" in (spec.get("internalTrafficPolicy"), spec.get("externalTrafficPolicy"))

    def duties(endpoint: Endpoint) -> set[object]:
        return {(family_of(endpoint.address), endpoint.node if is_local else "", key) for key in endpoint.ports}

    covered = {duty for endpoint in ready for duty in duties(endpoint)}
    draining = (endpoint for endpoint in endpoints if endpoint.is_draining and not endpoint.is_ready)
    return ready + [endpoint for endpoint in draining if duties(endpoint) - covered]


def describe_absence(endpoints: Sequence[Endpoint], spec: Object) -> str:
    """Return why a Service has no usable endpoint."""
    if endpoints:
        return f"none of its {len(endpoints)} endpoints is ready" if endpoints[1:] else "its only endpoint is not ready"
    selector = ",".join(f"{key}={value}" for key, value in mapping_at(spec, "selector").items())
    return f"no running pod has the labels {selector}" if selector else "it has no selector, and no EndpointSlice"


def describe_missing_port(port: Object, spec: Object, endpoint: Endpoint, pod: Object) -> str:
    """Return why an endpoint doesn't serve a port of the Service. ``pod`` is its manifest, or empty."""
    name, protocol = port_key(port)
    target = port.get("targetPort")
    if not spec.get("selector") or not isinstance(target, str):
        others = ", ".join(f'"{other}" ({kind})' for other, kind in endpoint.ports) or "none"
        return f'no EndpointSlice has a {protocol} port named "{name}", like the Service\'s port; they have {others}'
    declared = [entry for container in all_containers(pod) for entry in objects_at(container, "ports")]
    labels = [
        f"{entry.get('name') or 'unnamed'} ({entry.get('containerPort')}/{port_key(entry)[1]})" for entry in declared
    ]
    choice = f"it has {', '.join(labels)}" if labels else "it declares none, so use a number"
    return f'targetPort "{target}" is not the name of a {protocol} port of {endpoint.pod}: {choice}'
