"""Simulated route lookup and source address validation.

Follows the kernel's fib_rules.c (policy rules), fib_trie.c (longest prefix match), fib_frontend.c (source validation)
and route.c (martians, which are packets with impossible addresses).
"""

from __future__ import annotations

from collections.abc import Iterator

from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, Family, enclosing_cidr
from meshnet.core.model.observed.network import Address, Link, NetworkConfig
from meshnet.core.model.routing import (
    DEFAULT_METRIC,
    DEFAULT_TABLE,
    LOCAL_TABLE,
    MAIN_TABLE,
    PolicyRule,
)
from meshnet.core.model.value import replace
from meshnet.core.rules.packet import Lookup as Lookup
from meshnet.core.rules.packet import Packet
from meshnet.simulate.stack.route_table import RouteResult as RouteResult
from meshnet.simulate.stack.route_table import RouteTable, route_result, table_name

MULTICAST = {4: Cidr(4, 0xE0000000, 4), 6: Cidr(6, 0xFF << 120, 8)}
LINK_LOCAL_MULTICAST = Cidr(4, 0xE0000000, 24)  # 224.0.0.0/24
ALL_HOSTS = {4: 0xE0000001, 6: 0xFF02 << 112 | 1}
LINK_LOCAL6 = Cidr(6, 0xFE80 << 112, 10)
BLOCKING_ROUTE_TYPES = frozenset(("blackhole", "unreachable", "prohibit"))
FRA_L3MDEV = 19
LIMITED_BROADCAST = 0xFFFFFFFF
MAX_CACHED_ROUTES = 65536
"""Size of the lookup cache. A comparison looks up the same few destinations many times."""

TransportKey = tuple[int, int, int]  # IP protocol, source port, destination port
NO_TRANSPORT = (0, 0, 0)


class Routing:
    """The routing tables and policy rules of one address family."""

    def __init__(self, network: NetworkConfig, family: Family) -> None:
        self.family = family
        self.links = {link.name: link for link in network.links}
        self.forwarding_enabled = family in network.forwarding_families
        self._tables: dict[int, RouteTable] = {}
        for link in network.links:
            for cidr, implicit_route in _implicit_routes(link, family):
                if network.assume_subnet_routes or implicit_route.table == LOCAL_TABLE:
                    self._table(implicit_route.table).add(cidr, implicit_route)
        for route in sorted(network.routes, key=lambda route: route.metric or DEFAULT_METRIC[family]):
            # The local table's broadcast and multicast routes follow from the addresses.
            if route.family == family and (route.table != LOCAL_TABLE or route.kind == "local"):
                self._table(route.table).add(route.destination, route_result(route))
        default_rules = [
            PolicyRule(family, None, LOCAL_TABLE, priority=0),
            PolicyRule(family, None, MAIN_TABLE, priority=32766),
            PolicyRule(family, None, DEFAULT_TABLE, priority=32767),
        ]
        rules = [rule for rule in network.policy_rules if rule.family == family]
        if network.assume_default_rules or not rules:  # a kernel without policy routing lists no rules
            rules = default_rules + rules
        self._policy_rules = sorted(rules, key=lambda rule: rule.priority)
        self._selects_transport = any(rule.ip_protocol or rule.source_ports or rule.ports for rule in rules)
        self.dissects = any(rule.needs_dissection for rule in rules)
        self._cache: dict[Lookup, RouteResult | None] = {}

    def _table(self, number: int) -> RouteTable:
        """Return the routing table with this number, creating it if necessary."""
        return self._tables.setdefault(number, RouteTable())

    def find(
        self,
        destination: int,
        source: int,
        mark: int,
        in_interface: str,
        out_interface: str = "",
        uid: int = 0,
        transport: TransportKey = NO_TRANSPORT,
    ) -> RouteResult | None:
        """Return the route for a packet, or None. For locally generated packets, ``in_interface`` is "lo"."""
        key = (
            destination,
            source,
            mark,
            in_interface,
            out_interface,
            uid,
            transport if self._selects_transport else NO_TRANSPORT,
        )
        if key in self._cache:
            return self._cache[key]
        route = self._find_uncached(key, [])
        if len(self._cache) >= MAX_CACHED_ROUTES:
            self._cache.clear()
        self._cache[key] = route
        return route

    def tried_rules(self, lookup: Lookup) -> list[PolicyRule]:
        """Return the policy rules that a lookup matches, up to the one that decides it."""
        tried: list[PolicyRule] = []
        self._find_uncached(lookup, tried)
        return tried

    def _find_uncached(self, lookup: Lookup, tried: list[PolicyRule]) -> RouteResult | None:
        """Try the policy rules in priority order and return the first route found, or None."""
        destination, _, _, _, out_interface, _, _ = lookup
        resume_at = 0
        for rule in self._policy_rules:
            if rule.priority < resume_at or rule.action == "nop" or not self._rule_matches(rule, lookup):
                continue
            tried.append(rule)
            if rule.unknown_attributes and self._may_decide(rule, destination):
                reason = f"policy rule {rule.priority} has an unsupported selector; ask the kernel with `ip route get`"
                return RouteResult("undecided", link="", table=rule.table, selected_by=reason)
            if rule.action == "goto":  # the kernel ignores a goto whose target is missing
                resume_at = next((other.priority for other in self._policy_rules if other.priority == rule.goto), 0)
                continue
            if rule.action != "lookup":
                return RouteResult(rule.action, link="", table=0, selected_by=f"rule {rule.priority}")
            table = self._tables.get(rule.table)
            route = table.find(destination, rule.suppress_prefix) if table is not None else None
            if route is None or route.kind == "throw" or (out_interface and route.link != out_interface):
                continue
            if rule.mark is None or route.kind == "undecided":
                return route
            return replace(route, selected_by=f"fwmark {rule.mark}")
        return None

    def _may_be_in_vrf(self, name: str) -> bool:
        return any(link.master and name in (link.name, link.master) for link in self.links.values())

    def _may_decide(self, rule: PolicyRule, destination: int) -> bool:
        if rule.action != "lookup" or not rule.table:  # an l3mdev rule has no fixed table
            return True
        return self._table(rule.table).find(destination) is not None

    def _rule_matches(self, rule: PolicyRule, lookup: Lookup) -> bool:
        destination, source, mark, in_interface, out_interface, uid, (protocol, source_port, port) = lookup
        if rule.unknown_attributes:  # the rule may match, unless a known selector rules that out
            if rule.inverted:
                return True
            if FRA_L3MDEV in rule.unknown_attributes and not self._may_be_in_vrf(in_interface):
                return False
            rule = replace(rule, source_ports=None, ports=None)  # a mask would change their meaning
        matches = (
            rule.incoming in ("", in_interface)
            and rule.outgoing in ("", out_interface)
            and (rule.mark is None or rule.mark.matches(mark))
            and (rule.uids is None or rule.uids[0] <= uid <= rule.uids[1])
            and (rule.source is None or rule.source.contains(self.family, source))
            and (rule.destination is None or rule.destination.contains(self.family, destination))
            and rule.ip_protocol in (0, protocol)
            and (rule.source_ports is None or rule.source_ports[0] <= source_port <= rule.source_ports[1])
            and (rule.ports is None or rule.ports[0] <= port <= rule.ports[1])
            and not rule.tos  # simulated packets have none
        )
        return matches != rule.inverted

    def address_type(self, address: int, link: str = "") -> str:
        """Return an address's type for ``-m addrtype``, such as "LOCAL" (the kernel's __inet_dev_addr_type).

        If ``link`` is given, only routes on that interface count.
        """
        if MULTICAST[self.family].contains(self.family, address):
            return "MULTICAST"
        if self.family == 4 and address in (0, LIMITED_BROADCAST):
            return "BROADCAST"
        if self.family == 6 and address == 0:
            return "UNSPEC"
        table = self._tables.get(LOCAL_TABLE)
        route = table.find(address) if table is not None else None
        if route is not None and (not link or route.link == link):
            return route.kind.upper()
        return "UNICAST"

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        return self.address_type(address, link) in types

    def has_address_type6(self, address: int, types: tuple[str, ...], link: str) -> bool:
        """Evaluate ``-m addrtype`` for an IPv6 address (match_type6 in xt_addrtype.c).

        The kernel checks the requested ``types`` in two groups:

        - MULTICAST, UNICAST and UNSPEC depend on the address alone. All requested types must match.
        - LOCAL, ANYCAST and UNREACHABLE depend on the route to the address. One match is enough.
        """
        multicast = MULTICAST[6].contains(6, address)
        if ("MULTICAST" in types and not multicast) or ("UNICAST" in types and (multicast or address == 0)):
            return False
        if "UNSPEC" in types and address != 0:
            return False
        if not {"LOCAL", "ANYCAST", "UNREACHABLE"} & set(types):
            return True
        if link and "LOCAL" in types and self.address_type(address, link) == "LOCAL":
            return True
        route = self.find(address, source=0, mark=0, in_interface="lo", out_interface=link)
        if route is None or route.kind == "unreachable":
            return "UNREACHABLE" in types
        return not link and route.kind == "local" and "LOCAL" in types

    def is_multicast(self, address: int) -> bool:
        return MULTICAST[self.family].contains(self.family, address)

    def is_loopback(self, address: int) -> bool:
        return LOOPBACK[self.family].contains(self.family, address)

    def is_local(self, address: int) -> bool:
        return self.address_type(address) == "LOCAL"

    def are_neighbours(self, link: Link, source: int, destination: int) -> bool:
        """Return whether a packet goes from one host to another within one of the interface's subnets."""
        family = self.family
        subnets = (enclosing_cidr(family, own.number, own.prefix) for own in link.addresses if own.family == family)
        share_subnet = any(net.contains(family, source) and net.contains(family, destination) for net in subnets)
        return share_subnet and self.address_type(destination) == "UNICAST"

    def default_source(
        self, destination: int, mark: int, uid: int, transport: TransportKey = NO_TRANSPORT
    ) -> int | None:
        """Return the source address that the kernel picks for an unbound socket, or None if there is none.

        If the route has a ``src`` address, that address is used. See ip_route_output_key_hash_rcu and
        ipv6_dev_get_saddr in the kernel.
        """
        route = self.find(destination, source=0, mark=mark, in_interface="lo", uid=uid, transport=transport)
        if route is None:
            return None
        if route.source is not None:
            return route.source
        if route.kind == "local" and (self.family == 4 or self.is_local(destination)):
            return destination  # IPv4 does this even for a foreign address, and connect() then fails
        return self.select_source(route.link, destination, route.gateway)

    def select_source(self, link: str, destination: int, gateway: int | None = None) -> int | None:
        """Return the best source address for reaching ``destination`` via an interface, or None if there is none.

        IPv4 prefers an address in the next hop's subnet (inet_select_addr). IPv6 prefers the same scope, then the
        interface's own addresses, then the longest common prefix (ipv6_dev_get_saddr). If the interface is ``lo`` or
        has no address, the addresses of the other interfaces are used.
        """
        if self.family == 6 and self.is_local(destination):
            return destination
        on_interface = self._source_candidates(link)
        all_addresses = [address for name in self.links for address in self._source_candidates(name)]
        if self.family == 6:
            is_link_local = LINK_LOCAL6.contains(6, destination)

            def distance(candidate: Address) -> tuple[bool, bool, int]:
                scope_differs = LINK_LOCAL6.contains(6, candidate.number) != is_link_local
                bits_after_common_prefix = (candidate.number ^ destination).bit_length()
                return scope_differs, candidate not in on_interface, bits_after_common_prefix

            ranked = sorted(on_interface if on_interface and is_link_local else all_addresses, key=distance)
        else:
            same_subnet = [
                candidate
                for candidate in on_interface
                if enclosing_cidr(4, candidate.number, candidate.prefix).contains(4, gateway or destination)
            ]
            ranked = [*same_subnet, *on_interface, *all_addresses]
        return ranked[0].number if ranked else None

    def _source_candidates(self, link: str) -> list[Address]:
        """Return the addresses of an interface that can be chosen as a packet's source. ``lo`` offers none."""
        interface = self.links.get(link)
        if interface is None or link == "lo":
            return []
        return [address for address in interface.addresses if address.family == self.family]

    def martian_reason(self, source: int, destination: int) -> str:
        """Return why an incoming IPv4 packet's addresses are invalid, or "" if they are valid (ip_route_input_slow).

        A host without an address, such as a DHCP client, may send from 0.0.0.0 to broadcast or link-local multicast.
        """
        is_allowed_zero_source = source == 0 and allows_zero_source(destination)
        source_type = self.address_type(source)  # 0.0.0.0 counts as BROADCAST
        if not is_allowed_zero_source and source_type in ("MULTICAST", "BROADCAST"):
            return "martian source: a multicast, broadcast or zero address"
        return "martian destination: 0.0.0.0" if destination == 0 else ""

    def multicast_route(self, destination: int, link: str, assume_joined: bool) -> RouteResult | None:
        """Return the route for an incoming multicast or broadcast packet, or None for any other destination.

        These packets skip the routing tables (ip_route_input_rcu, ip6_mc_input). The pod receives multicast only for
        groups that it has joined: the all-hosts group by default, or every group with ``assume_joined``.
        """
        if self.family == 4 and destination == LIMITED_BROADCAST:
            return RouteResult("broadcast", link, LOCAL_TABLE)
        if not MULTICAST[self.family].contains(self.family, destination):
            return None
        joined = assume_joined or destination == ALL_HOSTS[self.family]
        return RouteResult("multicast" if joined else "unreachable", link, LOCAL_TABLE)

    def reverse_route(self, packet: Packet, link: Link, forward_route: RouteResult) -> RouteResult | None:
        """Return the route that a reply to an incoming IPv4 packet would take (__fib_validate_source)."""
        protocol, source_port, port = packet.transport_key()
        route = self.find(
            destination=packet.source,
            source=packet.destination,
            mark=packet.mark if link.src_valid_mark else 0,
            in_interface=forward_route.link if forward_route.kind == "unicast" else "lo",
            transport=(protocol, port, source_port) if self.dissects else NO_TRANSPORT,
        )
        if route is not None and route.is_multipath and link.rp_filter != 1:
            return replace(route, kind="unicast")  # only the strict check depends on the next hop
        return route

    def reverse_route_error(self, route: RouteResult | None, link: Link) -> str:
        """Return why the route back to a packet's source makes the kernel drop it, or ""."""
        if route is None or route.kind in BLOCKING_ROUTE_TYPES:
            return f"no route back to the source, and rp_filter={link.rp_filter}" if link.rp_filter else ""
        if route.kind != "unicast" and not (route.kind == "local" and link.accept_local):
            return f"martian source: the address has a {route.kind} route (table {table_name(route.table)})"
        if route.link == link.name or (route.kind == "local" and link.name == "lo"):
            return ""
        if not any(address.family == 4 for address in link.addresses):
            return f"rp_filter={link.rp_filter}: {link.name} has no address" if link.rp_filter else ""
        if link.rp_filter == 1:
            return f"rp_filter=1: the route back to the source uses a different interface, {route.link}"
        return ""


def _implicit_routes(link: Link, family: Family) -> Iterator[tuple[Cidr, RouteResult]]:
    """Yield the routes that the kernel adds automatically for an interface's addresses (fib_add_ifaddr, addrconf.c)."""
    for address in link.addresses:
        if address.family != family:
            continue
        bits = ADDRESS_BITS[family]
        network = enclosing_cidr(family, address.number, address.prefix)
        yield Cidr(family, address.number, bits), RouteResult("local", link.name, LOCAL_TABLE, address.number)
        if link.name == "lo":
            if family == 4 and address.prefix < bits:
                yield network, RouteResult("local", "lo", LOCAL_TABLE, address.number)
            continue
        if address.prefix < bits:
            yield network, RouteResult("unicast", link.name, MAIN_TABLE, address.number)
        if family == 4 and address.prefix < 31:  # /31 and /32 have no broadcast address
            yield Cidr(4, network.last, 32), RouteResult("broadcast", link.name, LOCAL_TABLE, address.number)
    if family == 6 and link.name != "lo" and any(address.family == 6 for address in link.addresses):
        yield MULTICAST[6], RouteResult("multicast", link.name, LOCAL_TABLE)


def allows_zero_source(destination: int) -> bool:
    """Return whether IPv4 packets to this address may come from 0.0.0.0, as DHCP broadcasts do."""
    return destination == LIMITED_BROADCAST or LINK_LOCAL_MULTICAST.contains(4, destination)


def is_loopback(family: Family, address: int) -> bool:
    return LOOPBACK[family].contains(family, address)
