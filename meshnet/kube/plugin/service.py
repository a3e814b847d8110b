"""Read a Service, and choose the endpoints, nodes and clients to follow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from meshnet.core.model.errors import NotReady, PermissionMissing, UnsupportedError, UsageError
from meshnet.kube import wire
from meshnet.kube.objects import Object, mapping_at, objects_at, text_at, value_at
from meshnet.kube.plugin.clients import Client, find_node, find_pod, named_clients, typical_clients
from meshnet.kube.plugin.endpoints import (
    Endpoint,
    describe_absence,
    describe_missing_port,
    family_of,
    port_key,
    read_endpoints,
    usable_endpoints,
)
from meshnet.kube.plugin.front_proxies import FrontProxies, describe_header_trust, find_front_proxies
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.nodes import read_nodes
from meshnet.kube.plugin.pods import Pod, to_pod

MAX_NODES = 3
MAX_PODS_PER_NODE = 4


@dataclass(frozen=True, slots=True)
class Entrance:
    """An address and port at which a client reaches a Service.

    A client's first packet arrives at ``node``. ``kind`` is a word such as ClusterIP.
    ``service_port`` is the port of the Service that ``port`` stands for.
    """

    client: Client
    kind: str
    node: str
    address: str
    port: int
    transport: str
    service_port: int


@dataclass(slots=True)
class Service:
    """A Service, with the endpoints, nodes and clients to follow.

    ``endpoints`` are the usable ones. ``backends`` has the chosen ones by address, with None for one that is no pod.
    ``nodes`` has the addresses of each chosen node. ``dead_ports`` says why a (port, transport) has no endpoint.
    """

    name: str
    manifest: Object
    ports: list[Object]
    endpoints: list[Endpoint]
    backends: dict[str, Pod | None] = field(default_factory=dict)
    nodes: dict[str, list[str]] = field(default_factory=dict)
    clients: list[Client] = field(default_factory=list)
    has_named_client: bool = False
    dead_ports: dict[tuple[int, str], str] = field(default_factory=dict)
    front_proxies: FrontProxies = field(default_factory=FrontProxies)
    notes: list[str] = field(default_factory=list)

    @property
    def spec(self) -> Object:
        return mapping_at(self.manifest, "spec")

    @property
    def subjects(self) -> dict[str, list[str]]:
        pods = [pod for pod in self.backends.values() if pod and not pod.is_host_network and not pod.obstacle]
        return {node: [wire.NODE, *dict.fromkeys(pod.uid for pod in pods if pod.node == node)] for node in self.nodes}

    def has_endpoint(self, address: str) -> bool:
        return any(endpoint.address == address for endpoint in self.endpoints)

    def describe_target(self, entrance: Entrance) -> str:
        """Return the setting that chooses the port in the pod."""
        if not self.spec.get("selector"):
            return "the port in the Service's EndpointSlice"
        port = next(port for port in self.ports if _identity(port) == (entrance.service_port, entrance.transport))
        target = port.get("targetPort")
        return f'the Service\'s targetPort "{target}"' if isinstance(target, str) else "the Service's targetPort"

    def entrances(self, client: Client) -> Iterator[Entrance]:
        for port in self.ports:
            ways = list(self._from_inside(client, port)) if client.node else []
            if not client.node or client.is_host_network:
                ways += self._from_outside(client, port)
            service_port, transport = _identity(port)
            for kind, node, address, number in dict.fromkeys(ways):
                if family_of(address) == family_of(client.address):
                    yield Entrance(client, kind, node, address, number, transport, service_port)

    def _from_inside(self, client: Client, port: Object) -> Iterator[tuple[str, str, str, int]]:
        if self.spec.get("clusterIP") != "None":
            addresses = self.spec.get("clusterIPs") or ()
            yield from (("ClusterIP", client.node, address, port["port"]) for address in addresses)
            return
        for endpoint in self.endpoints:
            if endpoint.address in self.backends:
                yield "headless", client.node, endpoint.address, endpoint.ports.get(port_key(port)) or port["port"]

    def _from_outside(self, client: Client, port: Object) -> Iterator[tuple[str, str, str, int]]:
        families = {family_of(address) for address in self.backends}
        balancers = objects_at(self.manifest, "status", "loadBalancer", "ingress")
        for node, addresses in self.nodes.items():
            for address in {family_of(address): address for address in reversed(addresses)}.values():
                if port.get("nodePort") and family_of(address) in families:
                    yield "NodePort", node, address, port["nodePort"]
            if client.node not in ("", node):  # its own node translates the other addresses
                continue
            for balancer in balancers:
                if balancer.get("ip") and balancer.get("ipMode") != "Proxy":
                    yield "LoadBalancer", node, balancer["ip"], port["port"]
            for address in value_at(self.spec, "externalIPs") or ():
                yield "externalIP", node, address, port["port"]


def _identity(port: Object) -> tuple[int, str]:
    return port["port"], port_key(port)[1].lower()


def read_service(
    kubectl: Kubectl, namespace: str, reference: str, *, client: str, port: str, nodes: Sequence[str]
) -> Service:
    """``client`` is as for --from, and ``port`` a name or number. If they are empty, all kinds are chosen."""
    manifest = kubectl.get(namespace, reference if "/" in reference else f"service/{reference}")
    if manifest.get("kind") != "Service":
        raise UsageError(f"{reference} is not a Service", "use svc/NAME, or check pods with kubectl meshnet doctor")
    name = text_at(manifest, "metadata", "name")
    spec = mapping_at(manifest, "spec")
    if spec.get("type") == "ExternalName":
        raise UsageError(f"Service {name} is only a DNS name", "no rule handles it, so there is nothing to explain")
    ports = _choose_ports(manifest, port)
    selector = f"kubernetes.io/service-name={name}"
    slices = list(kubectl.list("endpointslices", namespace, api="apis/discovery.k8s.io/v1", labelSelector=selector))
    endpoints = list(read_endpoints(slices, namespace))
    service = Service(f"{namespace}/{name}", manifest, ports, usable_endpoints(endpoints, spec))
    if not service.endpoints:
        problem = f"has no ready endpoints, so every connection fails: {describe_absence(endpoints, spec)}"
        hint = f"compare its selector with: kubectl get pods -n {namespace} --show-labels"
        if endpoints:
            hint = f"check its pods with: kubectl meshnet doctor -n {namespace} svc/{name}"
        raise NotReady(f"Service {service.name} {problem}", hint if spec.get("selector") else "")
    all_nodes = read_nodes(kubectl)
    if not spec.get("selector"):
        _locate_endpoints(service, kubectl, namespace, all_nodes)
    service.has_named_client = bool(client)
    service.clients = named_clients(kubectl, namespace, client, all_nodes) if client else []
    _choose_nodes(service, all_nodes, [*nodes, *(client.node for client in service.clients if client.node)])
    _choose_backends(service, kubectl)
    _find_dead_ports(service, kubectl)
    if not client:
        addresses = {endpoint.address for endpoint in endpoints}
        is_in_istio = any(pod and pod.membership.mesh.startswith("Istio") for pod in service.backends.values())
        service.clients = list(typical_clients(kubectl, namespace, service.nodes, addresses, with_istio=is_in_istio))
    service.front_proxies = find_front_proxies(kubectl, namespace, name, ports)
    service.notes += _notes(service)
    return service


def _notes(service: Service) -> Iterator[str]:
    for name in dict.fromkeys(client.name for client in service.clients if client.mesh not in ("", "meshnet")):
        yield f"{name} is followed from its node on, but its mesh may choose an endpoint by itself"
    if service.spec.get("type") == "LoadBalancer":
        yield "a load balancer that opens its own connections replaces the address before any node does"
    if service.spec.get("sessionAffinity") == "ClientIP":
        yield "with sessionAffinity: ClientIP, a client stays with the endpoint that its first connection reaches"
    if draining := [endpoint.pod or endpoint.address for endpoint in service.endpoints if not endpoint.is_ready]:
        yield f"for lack of ready endpoints, kube-proxy uses terminating ones, such as {draining[0]}"


def _choose_ports(manifest: Object, chosen: str) -> list[Object]:
    ports = objects_at(manifest, "spec", "ports")
    matching = [port for port in ports if not chosen or chosen in (port.get("name"), str(port.get("port")))]
    if not matching:
        numbers = ", ".join(str(port.get("port")) for port in ports)
        raise UsageError(f"the Service has no port {chosen}".strip(), f"use one of {numbers}" if numbers else "")
    if all(port.get("protocol") == "SCTP" for port in matching):
        raise UnsupportedError("SCTP can't be simulated")
    return [port for port in matching if port.get("protocol") != "SCTP"]


def _locate_endpoints(service: Service, kubectl: Kubectl, namespace: str, nodes: dict[str, Object]) -> None:
    """Hand-written endpoints are often bare addresses, although they belong to a pod or a node."""
    for index, endpoint in enumerate(service.endpoints[: MAX_NODES * MAX_PODS_PER_NODE]):
        if node := find_node(nodes, endpoint.address):
            service.endpoints[index] = replace(endpoint, node=node)
        elif pod := find_pod(kubectl, namespace, endpoint.address, nodes):
            service.endpoints[index] = replace(endpoint, node=pod.node, pod=pod.name)


def _choose_nodes(service: Service, nodes: dict[str, Object], named: list[str]) -> None:
    """Choose some nodes with endpoints, and one without."""
    if unknown := [name for name in named if name not in nodes]:
        raise UsageError(f"node {unknown[0]} not found", "list the nodes with kubectl get nodes")
    hosting = {endpoint.node for endpoint in service.endpoints}
    usable = sorted((name for name in nodes if not nodes[name]["problem"]), key=lambda name: nodes[name]["is_tainted"])
    with_pods = [name for name in usable if name in hosting][:MAX_NODES]
    without_pods = [] if named else [name for name in usable if name not in hosting][:1]
    service.nodes = {name: nodes[name]["addresses"] for name in (*named, *with_pods, *without_pods)}
    if len(service.nodes) < len(nodes):
        service.notes.append(f"followed on {len(service.nodes)} of {len(nodes)} nodes; add others with --node")


def _choose_backends(service: Service, kubectl: Kubectl) -> None:
    pods: dict[str, Pod | None] = {}
    counts: Counter[str] = Counter()
    for endpoint in service.endpoints:
        name = endpoint.pod or endpoint.address
        is_on_other_node = bool(endpoint.pod and endpoint.node) and endpoint.node not in service.nodes
        if name not in pods and not is_on_other_node and counts[endpoint.node] < MAX_PODS_PER_NODE:
            counts[endpoint.node] += 1
            pods[name] = _read_backend(service, kubectl, endpoint) if endpoint.pod else None
        if name in pods:
            service.backends[endpoint.address] = pods[name]
    if len(service.backends) < (total := len({endpoint.address for endpoint in service.endpoints})):
        service.notes.append(f"followed to {len(service.backends)} of {total} endpoints")


def _read_manifest(kubectl: Kubectl, endpoint: Endpoint) -> Object:
    """Return an endpoint's pod, or {}. A terminating pod may be gone by now."""
    namespace, _, name = endpoint.pod.partition("/")
    try:
        return kubectl.get(namespace, f"pod/{name}") if name else {}
    except (UsageError, PermissionMissing):
        return {}


def _read_backend(service: Service, kubectl: Kubectl, endpoint: Endpoint) -> Pod:
    if manifest := _read_manifest(kubectl, endpoint):
        if (note := describe_header_trust(manifest)) and note not in service.notes:
            service.notes.append(note)
        return to_pod(manifest, {})
    return to_pod({}, {})._replace(name=endpoint.pod, node=endpoint.node, obstacle="it is gone, or may not be read")


def _find_dead_ports(service: Service, kubectl: Kubectl) -> None:
    for port in service.ports:
        lacking = [endpoint for endpoint in service.endpoints if port_key(port) not in endpoint.ports]
        is_dead = len(lacking) == len(service.endpoints)
        if not lacking or not (is_dead or service.spec.get("selector")):
            continue
        cause = describe_missing_port(port, service.spec, lacking[0], _read_manifest(kubectl, lacking[0]))
        if is_dead and service.spec.get("clusterIP") != "None":
            service.dead_ports[_identity(port)] = cause
        else:
            service.notes.append(f"port {port['port']} lacks {len(lacking)} of the endpoints: {cause}")
