"""Find the Ingresses and routes that point at a Service. Their controllers open connections of their own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from meshnet.core.model.errors import MeshnetError, PermissionMissing
from meshnet.kube.objects import Object, mapping_at, objects_at, text_at
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.own_spec import inbound_of, spec_text

GATEWAY_API = "gateway.networking.k8s.io"
OPENSHIFT_API = "route.openshift.io"
INJECT = "have it send the PROXY protocol, and run meshnet inject --proxy-protocol CIDR with the addresses of its pods"
READ_HEADER = "read X-Forwarded-For in the application"
HTTP_FIX = (
    f"{READ_HEADER}; or, if the controller sends it plain HTTP/1, run meshnet inject --forwarded-for CIDR with the "
    "addresses of the controller's pods"
)
FIXES = {
    "GRPCRoute": READ_HEADER,  # the proxy doesn't read HTTP/2
    "TCPRoute": INJECT,
    "TLSRoute": INJECT,
    "UDPRoute": "use a Service with externalTrafficPolicy: Local instead",
}
REASON = "its controller opens a new connection to the Service's endpoints"
MAX_PEERS_SHOWN = 8

Backend = tuple[str, str, object]
"""A Service's namespace and name, and the name or number of its port. None stands for any port."""


@dataclass(frozen=True, slots=True)
class FrontProxy:
    kind: str
    name: str
    reason: str
    fix: str


@dataclass(slots=True)
class FrontProxies:
    """The Ingresses and routes that point at a Service. ``unseen`` says which kinds could not be listed, and why."""

    found: list[FrontProxy] = field(default_factory=list)
    unseen: list[str] = field(default_factory=list)


def _ingress_backends(ingress: Object, namespace: str) -> Iterator[Backend]:
    paths = [path for rule in objects_at(ingress, "spec", "rules") for path in objects_at(rule, "http", "paths")]
    for backend in (mapping_at(ingress, "spec", "defaultBackend"), *(mapping_at(path, "backend") for path in paths)):
        port = mapping_at(backend, "service", "port")
        yield namespace, text_at(backend, "service", "name"), port.get("name") or port.get("number")


def _gateway_backends(route: Object, namespace: str) -> Iterator[Backend]:
    # A route whose parents are Services configures a mesh, not a gateway.
    if any(parent.get("kind", "Gateway") != "Service" for parent in objects_at(route, "spec", "parentRefs")):
        rules = objects_at(route, "spec", "rules")
        backends = (backend for rule in rules for backend in objects_at(rule, "backendRefs"))
        for backend in backends:
            if backend.get("kind", "Service") == "Service" and not backend.get("group") and backend.get("weight") != 0:
                yield backend.get("namespace") or namespace, text_at(backend, "name"), backend.get("port")


def _openshift_backends(route: Object, namespace: str) -> Iterator[Backend]:
    for backend in (mapping_at(route, "spec", "to"), *objects_at(route, "spec", "alternateBackends")):
        yield namespace, text_at(backend, "name"), None


BACKEND_READERS: dict[str, Callable[[Object, str], Iterator[Backend]]] = {
    "Ingress": _ingress_backends,
    "Route": _openshift_backends,
    **dict.fromkeys(("HTTPRoute", "GRPCRoute", "TLSRoute", "TCPRoute", "UDPRoute"), _gateway_backends),
}


def find_front_proxies(kubectl: Kubectl, namespace: str, service: str, ports: Sequence[Object]) -> FrontProxies:
    targets = [(namespace, service, port.get(key)) for port in ports for key in ("name", "port")]
    targets.append((namespace, service, None))
    result = FrontProxies()
    kinds = {"Ingress": ("apis/networking.k8s.io/v1", "ingresses")}
    try:
        kinds |= _installed_route_kinds(kubectl)
    except MeshnetError as error:
        result.unseen.append(f"whether a Gateway route points at the Service: {error.message}")
    for kind, (api, resource) in kinds.items():
        try:
            for manifest in _list(kubectl, api, resource, namespace, result.unseen):
                owner = text_at(manifest, "metadata", "namespace")
                name = text_at(manifest, "metadata", "name")
                if any(backend in targets for backend in BACKEND_READERS[kind](manifest, owner)):
                    result.found.append(FrontProxy(kind, f"{owner}/{name}", REASON, FIXES.get(kind, HTTP_FIX)))
        except MeshnetError as error:
            result.unseen.append(f"whether any {kind} points at the Service: {error.message}")
    return result


def _installed_route_kinds(kubectl: Kubectl) -> dict[str, tuple[str, str]]:
    """Return each kind's API and resource. Listing can't tell, because RBAC also refuses kinds that don't exist."""
    kinds: dict[str, tuple[str, str]] = {}
    for group in objects_at(kubectl.get_path("apis"), "groups"):
        if group.get("name") not in (GATEWAY_API, OPENSHIFT_API):
            continue
        for version in objects_at(group, "versions"):
            api = f"apis/{text_at(version, 'groupVersion')}"
            for resource in objects_at(kubectl.get_path(api), "resources"):
                if resource.get("kind") in BACKEND_READERS and "/" not in text_at(resource, "name"):
                    kinds.setdefault(resource["kind"], (api, resource["name"]))
    return kinds


def _list(kubectl: Kubectl, api: str, resource: str, namespace: str, unseen: list[str]) -> Iterator[Object]:
    if not api.startswith(f"apis/{GATEWAY_API}/"):
        yield from kubectl.list(resource, namespace, api=api)
        return
    try:  # only these routes can point into another namespace
        yield from kubectl.list(resource, api=api)
    except PermissionMissing as error:
        yield from kubectl.list(resource, namespace, api=api)
        unseen.append(f"whether {resource} in other namespaces point at the Service: {error.message}")


def describe_header_trust(pod: Object) -> str:
    """Return from whom the pod's proxy takes the client's address in a header, or "". No rule shows that."""
    inbound = inbound_of(spec_text(pod))
    if inbound is None or inbound.client_address == "connection":
        return ""
    peers = ", ".join(map(str, inbound.trusted_peers[:MAX_PEERS_SHOWN]))
    note = f"for clients in {peers}, the application sees the address in their {inbound.client_address} header"
    return f"{note}, and they are refused without one" if inbound.client_address == "proxy-protocol" else note
