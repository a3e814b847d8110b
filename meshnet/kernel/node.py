"""Find the source addresses that a node uses to connect to a pod, for example for kubelet probes.

They come from the node's routing table: the bridge's address on a bridged network, and otherwise usually the address of
the node's main interface. Using all of the node's addresses would not work, because kube-proxy may assign every service
IP to the node.
"""

from __future__ import annotations

from meshnet.kernel.netlink import ROUTE, Netlink
from meshnet.kernel.rtnetlink import MAIN, UNICAST, addresses, read_routing, source_address_for
from meshnet.kernel.run import environment
from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, parse_address, parse_cidr
from meshnet.model.errors import InvalidValue, SpecError
from meshnet.model.facts import NODE_VARIABLE
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.facts import Facts

FAMILIES: tuple[Family, ...] = (4, 6)
MAX_ADDRESSES = 16
"""Limit on pod addresses looked up, and on node addresses in the environment. One per family is typical."""

EXTERNAL_ADDRESSES = (parse_address("203.0.113.1"), parse_address("2001:db8::1"))
"""Documentation addresses (RFC 5737, RFC 3849). Looking them up selects the default route."""

LINK_LOCAL = (parse_cidr("169.254.0.0/16"), parse_cidr("fe80::/10"))


def with_node_addresses(facts: Facts, node_netlink: Netlink | None) -> Facts:
    """Return ``facts`` with the node's addresses added, for the pod in the current namespace.

    The NODE_VARIABLE environment variable takes precedence, and raises SpecError if invalid. Otherwise routes are
    looked up via ``node_netlink``, a socket in the node's namespace. It is None when running inside the pod.
    """
    if configured := _addresses_from_environment():
        gateways = tuple(_default_gateways())
        # On a bridge, the node connects from the bridge's address, which Kubernetes does not list as a node address.
        source = f"{NODE_VARIABLE} and the default gateway" if gateways else NODE_VARIABLE
        return _set_node_addresses(facts, (*configured, *gateways), source)
    if node_netlink is None:
        return facts
    pod_addresses = [
        (address.family, address.number) for family in FAMILIES for address in addresses(family) if address.is_reachable
    ]
    return _set_node_addresses(
        facts, _source_addresses(node_netlink, pod_addresses[:MAX_ADDRESSES]), "from the node's route to the pod"
    )


def with_local_host_as_node(facts: Facts) -> Facts:
    """Return ``facts`` with this machine's addresses as the node's, for compiling without a pod.

    The NODE_VARIABLE environment variable takes precedence, and raises SpecError if invalid.
    """
    if configured := _addresses_from_environment():
        return _set_node_addresses(facts, configured, NODE_VARIABLE)
    with Netlink(ROUTE, "the routes of this machine") as node_netlink:
        return _set_node_addresses(
            facts, _source_addresses(node_netlink, EXTERNAL_ADDRESSES), "assuming that this machine is the node"
        )


def _set_node_addresses(facts: Facts, cidrs: Iterable[Cidr], source: str) -> Facts:
    """Return ``facts`` with these node addresses. ``source`` tells the user how they were determined."""
    return replace(facts, node=tuple(dict.fromkeys(cidrs)), node_from=source)


def _source_addresses(node_netlink: Netlink, destinations: Iterable[tuple[Family, int]]) -> list[Cidr]:
    """Return the non-loopback source addresses that the node would use to reach the destinations."""
    sources = [(family, source_address_for(node_netlink, family, address)) for family, address in destinations]
    cidrs = [Cidr(family, source, ADDRESS_BITS[family]) for family, source in sources if source is not None]
    return [cidr for cidr in cidrs if not LOOPBACK[cidr.family].covers(cidr)]


def _addresses_from_environment() -> list[Cidr]:
    """Parse the comma-separated node addresses in the environment, as provided by ``status.hostIPs``."""
    values = [text.strip() for text in environment().get(NODE_VARIABLE, "").split(",") if text.strip()]
    if len(values) > MAX_ADDRESSES:
        raise SpecError([f"{NODE_VARIABLE}: too many addresses ({len(values)}), the limit is {MAX_ADDRESSES}"])
    cidrs = []
    for text in values:
        try:
            family, address = parse_address(text)
        except InvalidValue as error:
            raise SpecError([f"{NODE_VARIABLE}: {error}"]) from None
        cidrs.append(Cidr(family, address, ADDRESS_BITS[family]))
    return cidrs


def _default_gateways() -> Iterable[Cidr]:
    """Yield the current namespace's default gateways, except link-local ones, which nodes never connect from."""
    for family in FAMILIES:
        for route in read_routing(family).routes:
            if route.gateway and route.destination.covers_all and (route.kind, route.table) == (UNICAST, MAIN):
                gateway = parse_cidr(route.gateway)
                if not any(cidr.covers(gateway) for cidr in LINK_LOCAL):
                    yield gateway
