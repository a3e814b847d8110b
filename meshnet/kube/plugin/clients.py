"""Choose the clients that ``explain`` follows."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from meshnet.core.model.cidr import format_address, parse_address, parse_cidr
from meshnet.core.model.errors import PermissionMissing, UsageError
from meshnet.diagnosis.packet import DEFAULT_CLIENT
from meshnet.kube.objects import Object, text_at
from meshnet.kube.plugin.endpoints import family_of
from meshnet.kube.plugin.kubectl import Kubectl
from meshnet.kube.plugin.pods import Pod, to_pod


@dataclass(frozen=True, slots=True)
class Client:
    """A client whose connections ``explain`` follows.

    ``node`` is empty for a client outside the cluster. One that ``is_host_network`` is a process of that node.
    """

    name: str
    address: str
    node: str = ""
    mesh: str = ""
    is_host_network: bool = False


def list_running_pods(kubectl: Kubectl, namespace: str, *conditions: str) -> list[Object]:
    """Return the pods that match the field selectors: of all namespaces if that is allowed, or else of this one."""
    selector = ",".join((*conditions, "status.phase=Running"))
    try:
        return list(kubectl.list("pods", fieldSelector=selector))
    except PermissionMissing:
        return list(kubectl.list("pods", namespace, fieldSelector=selector))


def find_pod(kubectl: Kubectl, namespace: str, address: str, nodes: dict[str, Object]) -> Pod | None:
    """Return the pod that has this address to itself."""
    # The API selects only by a pod's first address, which is in the family of its node's first address.
    first_addresses = (own for node in nodes.values() for own in node["addresses"][:1])
    is_first = all(family_of(own) == family_of(address) for own in first_addresses)
    conditions = [f"status.podIP={address}"] if is_first else []
    pods = (to_pod(manifest, {}) for manifest in list_running_pods(kubectl, namespace, *conditions))
    return next((pod for pod in pods if address in pod.addresses and not pod.is_host_network), None)


def find_node(nodes: dict[str, Object], address: str) -> str:
    return next((name for name, node in nodes.items() if address in node["addresses"]), "")


def named_clients(kubectl: Kubectl, namespace: str, client: str, nodes: dict[str, Object]) -> list[Client]:
    """``client`` is an address, pod/NAME or node/NAME."""
    if "/" not in client:
        return [_client_at(kubectl, namespace, format_address(*parse_address(client)), nodes)]
    manifest = kubectl.get(namespace, client)
    name = text_at(manifest, "metadata", "name")
    if manifest.get("kind") == "Node" and name in nodes:
        return [Client(name, address, name, is_host_network=True) for address in nodes[name]["addresses"]]
    pod = to_pod(manifest, {})
    if manifest.get("kind") != "Pod" or not pod.addresses:
        raise UsageError(f"{client} is not a pod with an address", "use --from ADDRESS, pod/NAME or node/NAME")
    return [_from_pod(pod, address) for address in pod.addresses]


def _client_at(kubectl: Kubectl, namespace: str, address: str, nodes: dict[str, Object]) -> Client:
    if node := find_node(nodes, address):
        return Client(node, address, node, is_host_network=True)
    if pod := find_pod(kubectl, namespace, address, nodes):
        return _from_pod(pod, address)
    for name, details in nodes.items():
        if any(parse_cidr(cidr).contains(*parse_address(address)) for cidr in details["pod_cidrs"]):
            return Client("a pod", address, name)
    return Client("outside", address)


def _from_pod(pod: Pod, address: str) -> Client:
    return Client(pod.name, address, pod.node, "" if pod.is_host_network else pod.membership.mesh, pod.is_host_network)


def typical_clients(
    kubectl: Kubectl, namespace: str, nodes: Iterable[str], endpoints: Collection[str], *, with_istio: bool = False
) -> Iterator[Client]:
    """Yield a pod on each node, preferably one outside of any mesh, and a host outside the cluster.

    ``with_istio`` adds one of each node's Istio pods, because mutual TLS may give it another result.
    """
    for node in nodes:
        pods = (to_pod(manifest, {}) for manifest in list_running_pods(kubectl, namespace, f"spec.nodeName={node}"))
        others = [pod for pod in pods if not (pod.is_host_network or pod.idle or set(pod.addresses) & set(endpoints))]
        others.sort(key=lambda pod: (bool(pod.membership.mesh), not pod.name.startswith(f"{namespace}/")))
        in_istio = [pod for pod in others if with_istio and pod.membership.mesh == "Istio"]
        chosen = {pod.name: pod for pod in others[:1] + in_istio[:1]}
        for pod in chosen.values():
            yield from (_from_pod(pod, address) for address in pod.addresses)
    yield from (Client("outside", address) for address in DEFAULT_CLIENT.values())
