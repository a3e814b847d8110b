"""Find the source addresses that a node uses to connect to a pod, for example for kubelet probes.

They are looked up in the node's routing table. Simply taking all of the node's addresses would not work, because
kube-proxy may assign every service IP to the node. A process inside the pod can't see that table, so it asks the node.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence

from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.rtnetlink import MAIN, addresses, future_source_for, read_routing, source_address_for
from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, Family, parse_address, parse_cidr
from meshnet.core.model.errors import InvalidValue, SpecError
from meshnet.core.model.facts import NODE_VARIABLE, Facts
from meshnet.core.model.routing import Route
from meshnet.core.model.value import replace

FAMILIES: tuple[Family, ...] = (4, 6)
MAX_ADDRESSES = 16
"""Limit on pod addresses looked up, and on node addresses in the environment. One per family is typical."""

EXTERNAL_ADDRESSES = (parse_address("203.0.113.1"), parse_address("2001:db8::1"))
"""Documentation addresses (RFC 5737, RFC 3849). Looking them up selects the default route."""

LINK_LOCAL = (parse_cidr("169.254.0.0/16"), parse_cidr("fe80::/10"))


def with_node_addresses(
    facts: Facts, node_netlink: Netlink | None, read_recorded: Callable[[], Sequence[Cidr]] = tuple
) -> Facts:
    """Return a copy of ``facts`` that includes the source addresses of the node's connections to this pod.

    The addresses come from $MESHNET_NODE_IPS if it is set, and otherwise from the node's routes. Raises SpecError if
    the variable is invalid.

    ``node_netlink`` is a socket in the node's namespace, or None if meshnet runs inside the pod.
    ``read_recorded`` returns the node's addresses in the pod's record, whose rules may now keep a probe from leaving.
    """
    if configured := _addresses_from_environment():
        # On a bridged network, the node connects from the bridge's address, which is the pod's default gateway.
        # Kubernetes does not list that address as a node address, so add it.
        default_routes = tuple(_default_routes())
        gateways = tuple(_usable_gateways(default_routes))
        origin = f"{NODE_VARIABLE} and the default gateway" if gateways else NODE_VARIABLE
        # On a routed network, it may connect from any of its interfaces, such as a tunnel.
        answers = _ask_routed_node(default_routes, read_recorded)
        answers = [cidr for cidr in answers if cidr not in (*configured, *gateways)]
        if answers:
            origin += " and the node's answer to a probe"
        return _set_node_addresses(facts, (*configured, *gateways, *answers), origin)
    if node_netlink is None:
        return facts
    pod_addresses = [
        (address.family, address.number) for family in FAMILIES for address in addresses(family) if address.is_reachable
    ]
    return _set_node_addresses(
        facts, _source_addresses(node_netlink, pod_addresses[:MAX_ADDRESSES]), "from the node's route to the pod"
    )


def with_this_machine_as_node(facts: Facts) -> Facts:
    """Return a copy of ``facts`` with this machine's addresses as the node addresses.

    Addresses set in the environment take precedence. Raises SpecError if they are invalid.
    """
    if configured := _addresses_from_environment():
        return _set_node_addresses(facts, configured, origin=NODE_VARIABLE)
    with Netlink(ROUTE, "the routes of this machine") as node_netlink:
        return _set_node_addresses(
            facts, _source_addresses(node_netlink, EXTERNAL_ADDRESSES), origin="assuming that this machine is the node"
        )


def _set_node_addresses(facts: Facts, cidrs: Iterable[Cidr], origin: str) -> Facts:
    """Return ``facts`` with these node addresses. ``origin`` tells the user where they came from."""
    return replace(facts, node=tuple(dict.fromkeys(cidrs)), node_from=origin)


def _source_addresses(node_netlink: Netlink, destinations: Iterable[tuple[Family, int]]) -> list[Cidr]:
    """Return the non-loopback source addresses that the node would use to reach the destinations."""
    sources = [(family, _source_address(node_netlink, family, address)) for family, address in destinations]
    cidrs = [Cidr(family, source, ADDRESS_BITS[family]) for family, source in sources if source is not None]
    return [cidr for cidr in cidrs if not LOOPBACK[cidr.family].covers(cidr)]


def _source_address(node_netlink: Netlink, family: Family, destination: int) -> int | None:
    # A node's first pod gives the bridge its IPv6 address, which the kernel can't use for the next second or two.
    future_source = future_source_for(node_netlink, destination) if family == 6 else None
    return future_source or source_address_for(node_netlink, family, destination)


def _addresses_from_environment() -> list[Cidr]:
    """Parse the comma-separated node addresses in the environment, as provided by ``status.hostIPs``."""
    values = [text.strip() for text in os.environ.get(NODE_VARIABLE, "").split(",") if text.strip()]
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


def _default_routes() -> Iterable[Route]:
    for family in FAMILIES:
        for route in read_routing(family).routes:
            if route.destination.covers_all and (route.kind, route.table) == ("unicast", MAIN):
                yield route


def _usable_gateways(routes: Iterable[Route]) -> list[Cidr]:
    """Return the routes' gateways. Skip link-local ones, because nodes never connect from those."""
    gateways = (parse_cidr(route.gateway) for route in routes if route.gateway)
    return [gateway for gateway in gateways if not _is_link_local(gateway)]


def _ask_routed_node(default_routes: Sequence[Route], read_recorded: Callable[[], Sequence[Cidr]]) -> list[Cidr]:
    """Return the node's addresses towards those of the pod's addresses that share no subnet with their gateway."""
    own_addresses = []
    routed_addresses = []
    for family in FAMILIES:
        routes = [route for route in default_routes if route.destination.family == family]
        gateways = _usable_gateways(routes)
        for address in addresses(family):
            cidr = Cidr(family, address.number, ADDRESS_BITS[family])
            own_addresses.append(cidr)
            has_default_route = any(route.device == address.link for route in routes)
            if address.is_reachable and has_default_route and not any(map(address.subnet.covers, gateways)):
                routed_addresses.append(cidr)
    if not routed_addresses:
        return []
    from meshnet.core.kernel.node_probe import ask_node

    # Cilium drops the probe, and connects from the pod's gateway.
    gateway_families = {gateway.family for gateway in _usable_gateways(default_routes)}
    answers = ask_node(routed_addresses[:MAX_ADDRESSES], optional_families=gateway_families)
    # The pod itself reports a gateway that doesn't answer.
    answers = [cidr for cidr in answers if cidr not in own_addresses and not _is_link_local(cidr)]
    silent_families = {cidr.family for cidr in routed_addresses} - {cidr.family for cidr in answers}
    if silent_families:
        last_recorded = {cidr.family: cidr for cidr in read_recorded()}  # an answer is recorded last
        answers += [cidr for family, cidr in last_recorded.items() if family in silent_families]
    return sorted(answers, key=lambda cidr: (cidr.family, cidr.network))


def _is_link_local(address: Cidr) -> bool:
    return any(cidr.covers(address) for cidr in LINK_LOCAL)
