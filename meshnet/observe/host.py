"""Read a namespace's interfaces, addresses, routes, policy rules and sysctls, for the simulator."""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.kernel import links
from meshnet.kernel.netfilter import ipsets
from meshnet.kernel.netlink import rtnetlink
from meshnet.kernel.netns import Namespace
from meshnet.model import routing
from meshnet.model.cidr import Family
from meshnet.model.errors import ToolError
from meshnet.model.host import (
    LOCAL_TABLE,
    LOOPBACK_LINK,
    Address,
    Link,
    NetworkConfig,
    Route,
    RouteKind,
    RoutingRule,
    to_simulated_ipset,
)
from meshnet.model.names import CHAIN_PREFIX

ROUTE_KINDS: dict[int, RouteKind] = {
    1: "unicast",
    2: "local",
    6: "blackhole",
    7: "unreachable",
    8: "prohibit",
    9: "throw",
}
"""RTN_* from linux/rtnetlink.h. Broadcast, anycast and multicast routes are implied by the interface addresses."""

RESERVED_TABLES = (0, 253, 254, 255)  # unspec, default, main, local


def read_network_config(namespace: Namespace) -> NetworkConfig:
    """Return the simulator's model of a namespace, without its netfilter rules and sockets.

    Only meshnet's ipsets are included, because other sets may use types and options that aren't modelled. Raises
    ToolError, NamespaceError or PermissionMissing if the namespace can't be read.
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
        sets = ipsets.read_sets(CHAIN_PREFIX)
    return NetworkConfig(
        tuple(_read_interface(namespace, name, tuple(addresses)) for name, addresses in addresses_by_interface.items()),
        tuple(route for family in families for route in _convert_routes(routing_state[family].routes)),
        tuple(rule for family in families for rule in _convert_policy_rules(family, routing_state[family].rules)),
        sets=tuple(to_simulated_ipset(ipset) for ipset in sets),
        forwarding_families=tuple(
            family for family in families if _is_sysctl_enabled(namespace, FORWARDING_SYSCTLS[family])
        ),
    )


FORWARDING_SYSCTLS: dict[Family, str] = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}


def _read_interface(namespace: Namespace, name: str, addresses: tuple[Address, ...]) -> Link:
    """Return the simulator's model of an interface, with its effective IPv4 sysctls."""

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
    )


def _is_sysctl_enabled(namespace: Namespace, key: str) -> bool:
    return links.read_sysctl(namespace, key).strip() not in ("", "0")


def _convert_routes(routes: tuple[routing.Route, ...]) -> Iterator[Route]:
    """Convert kernel routes to the simulator's format, skipping broadcast, anycast and multicast routes."""
    for route in routes:
        kind = ROUTE_KINDS.get(route.kind)
        if kind is None or (route.table == LOCAL_TABLE and kind != "local"):
            continue
        yield Route(route.destination, route.device, route.table, kind)


def _convert_policy_rules(family: Family, rules: tuple[routing.PolicyRule, ...]) -> Iterator[RoutingRule]:
    """Convert policy rules to the simulator's format.

    Skip the kernel's default rules (local, main and default), which the simulator already has.
    """
    for rule in rules:
        has_selector = rule.mark or rule.source or rule.destination or rule.incoming
        if rule.table in RESERVED_TABLES and not has_selector:
            continue
        yield RoutingRule(
            family,
            rule.priority,
            rule.table,
            rule.mark,
            rule.source,
            rule.destination,
            rule.incoming,
            rule.outgoing,
            negated=rule.inverted,
        )


def conntrack_usage(namespace: Namespace) -> tuple[int, int]:
    """Return (current entries, maximum entries) of the conntrack table, or (0, 0) if conntrack is not loaded."""
    try:
        count = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_count"))
        limit = int(links.read_sysctl(namespace, "net/netfilter/nf_conntrack_max"))
    except ToolError:
        return 0, 0
    return count, limit
