"""Read a namespace's interfaces, addresses, routes, policy rules and sysctls, for the simulator."""

from __future__ import annotations

from meshnet.core.kernel import debug, links
from meshnet.core.kernel.interface_order import oldest_ipv4_interfaces_first
from meshnet.core.kernel.link_settings import forwards, read_link
from meshnet.core.kernel.netfilter.ipset_members import read_ipsets
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.interfaces import read_interfaces
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import ToolError
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, NetworkConfig

MAX_ATTEMPTS = 3


def read_network_config(namespace: Namespace) -> NetworkConfig:
    """Return the simulator's model of a namespace, without its netfilter rules and sockets.

    Raises ToolError, NamespaceError or PermissionMissing if the namespace can't be read.
    """
    for _ in range(MAX_ATTEMPTS - 1):
        with debug.suppress(ToolError):  # a container's interface may vanish between the listing and its sysctls
            return _read_once(namespace)
    return _read_once(namespace)


def _read_once(namespace: Namespace) -> NetworkConfig:
    with namespace.entered():
        # The order decides whose address an interface without one borrows.
        addresses_by_interface: dict[str, list[Address]] = {name: [] for name in oldest_ipv4_interfaces_first()}
    for address in links.addresses(namespace):
        addresses_by_interface.setdefault(address.link, []).append(
            Address(address.family, address.number, address.prefix)
        )
    addresses_by_interface.setdefault("lo", list(LOOPBACK_LINK.addresses))
    families: tuple[Family, ...] = (4, 6)
    with namespace.entered():
        routing_state = {family: rtnetlink.read_routing(family) for family in families}
        sets = read_ipsets()
        interfaces = {interface.name: interface for interface in read_interfaces()}
    for interface in interfaces.values():
        if interface.is_up:
            addresses_by_interface.setdefault(interface.name, [])
    return NetworkConfig(
        tuple(
            read_link(namespace, interfaces[name], tuple(addresses))
            for name, addresses in addresses_by_interface.items()
            if name in interfaces
        ),
        tuple(route for family in families for route in routing_state[family].routes),
        tuple(rule for family in families for rule in routing_state[family].rules),
        assume_default_rules=False,
        assume_subnet_routes=False,
        sets=sets,
        forwarding_families=tuple(family for family in families if forwards(namespace, family)),
    )


def conntrack_usage(namespace: Namespace) -> tuple[int, int]:
    """Return (current entries, maximum entries) of the conntrack table, or (0, 0) if conntrack is not loaded."""
    try:
        count = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_count"))
        limit = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_max"))
    except ToolError as error:
        debug.log_discarded(error)
        return 0, 0
    return count, limit
