"""Read a namespace's interfaces, addresses, routes, policy rules and sysctls, for the simulator."""

from __future__ import annotations

from meshnet.kernel import links
from meshnet.kernel.netfilter.ipset_members import read_ipsets
from meshnet.kernel.netlink import rtnetlink
from meshnet.kernel.netlink.interfaces import Interface, read_interfaces
from meshnet.kernel.netns import Namespace
from meshnet.model.cidr import Family
from meshnet.model.errors import ToolError
from meshnet.model.host import BRIDGE_SYSCTLS, FORWARDING_SYSCTLS, LOOPBACK_LINK, Address, Link, NetworkConfig


def read_network_config(namespace: Namespace) -> NetworkConfig:
    """Return the simulator's model of a namespace, without its netfilter rules and sockets.

    Raises ToolError, NamespaceError or PermissionMissing if the namespace can't be read.
    """
    addresses_by_interface: dict[str, list[Address]] = {}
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
            _read_interface(namespace, interfaces[name], tuple(addresses))
            for name, addresses in addresses_by_interface.items()
            if name in interfaces
        ),
        tuple(route for family in families for route in routing_state[family].routes),
        tuple(rule for family in families for rule in routing_state[family].rules),
        assume_default_rules=False,
        assume_subnet_routes=False,
        sets=sets,
        forwarding_families=tuple(
            family for family in families if _is_sysctl_enabled(namespace, FORWARDING_SYSCTLS[family])
        ),
    )


def _read_interface(namespace: Namespace, interface: Interface, addresses: tuple[Address, ...]) -> Link:
    """Return the simulator's model of an interface, with its effective IPv4 sysctls."""
    name = interface.name

    def is_enabled(key: str) -> bool:
        """Return whether a sysctl is enabled for this interface or for all interfaces."""
        return any(_is_sysctl_enabled(namespace, f"net/ipv4/conf/{scope}/{key}") for scope in ("all", name))

    rp_filter = max(int(links.read_sysctl(namespace, f"net/ipv4/conf/{scope}/rp_filter")) for scope in ("all", name))
    return Link(
        name,
        addresses,
        route_localnet=is_enabled("route_localnet"),
        rp_filter=rp_filter,  # type: ignore[arg-type]
        src_valid_mark=is_enabled("src_valid_mark"),
        accept_local=is_enabled("accept_local"),
        is_bridge=interface.kind == "bridge",
        master=interface.master,
        hairpin=interface.hairpin,
        bridge_netfilter=_bridge_netfilter(namespace, interface) if interface.kind == "bridge" else (),
    )


def _bridge_netfilter(namespace: Namespace, bridge: Interface) -> tuple[Family, ...]:
    try:
        return tuple(
            family
            for family, key in BRIDGE_SYSCTLS.items()
            if _is_sysctl_enabled(namespace, key) or family in bridge.calls_iptables
        )
    except ToolError as error:
        if isinstance(error.__cause__, FileNotFoundError):  # br_netfilter isn't loaded
            return ()
        raise


def _is_sysctl_enabled(namespace: Namespace, key: str) -> bool:
    return links.read_sysctl(namespace, key).strip() not in ("", "0")


def conntrack_usage(namespace: Namespace) -> tuple[int, int]:
    """Return (current entries, maximum entries) of the conntrack table, or (0, 0) if conntrack is not loaded."""
    try:
        count = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_count"))
        limit = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_max"))
    except ToolError:
        return 0, 0
    return count, limit
