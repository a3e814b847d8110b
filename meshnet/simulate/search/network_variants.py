"""Variants of a simulated network, for checking rules independently of one pod's addresses and sysctls."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Family, parse_cidr
from meshnet.core.model.observed.network import Address, Link, NetworkConfig
from meshnet.core.model.routing import MAIN_TABLE, Route
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address as AddressMatch
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.match import Match
from meshnet.core.rules.ruleset import RuleSet
from meshnet.simulate.search.space import MatchedValues

UNMENTIONED_INTERFACE = "other0"
"""Represents all interfaces that no rule mentions."""

FIRST_SPARE_SUBNET = {4: parse_cidr("198.18.0.0/24"), 6: parse_cidr("2001:db8:2::/64")}
"""Interfaces that the simulator adds to a pod get their subnets from here upwards."""

MAX_EXTRA_ADDRESSES = 16
"""Limit on added addresses. The rest of a long CIDR list is assumed to behave like its first entries."""


def with_matching_addresses(rule_set: RuleSet, network: NetworkConfig) -> NetworkConfig:
    """Return a copy of the network in which the pod also has addresses that the rules match.

    For example, a rule with ``-d 10.0.0.0/8`` gives the pod the address 10.0.0.1. This keeps the rule from looking
    unreachable when the pod's real address is unknown. Only the first CIDR of each match is used.
    """
    family = rule_set.family
    all_addresses = (0, (1 << ADDRESS_BITS[family]) - 1)
    matches = (match for rule in rule_set.rules() for match in rule.matches)
    ranges = (bounds for match in matches for bounds in _first_address_range(match, network) if bounds != all_addresses)
    # Use the first host address of each CIDR, such as 10.0.0.1 for 10.0.0.0/8.
    candidates = dict.fromkeys(first if first == last else first + 1 for first, last in ranges)
    primary_link = next((link for link in network.links if link.name != "lo"), network.links[0])
    existing = {address.number for link in network.links for address in link.addresses}
    new_addresses = tuple(
        Address(family, candidate, ADDRESS_BITS[family])
        for candidate in candidates
        if candidate not in existing and not LOOPBACK[family].contains(family, candidate)
    )
    updated_link = replace(primary_link, addresses=(*primary_link.addresses, *new_addresses[:MAX_EXTRA_ADDRESSES]))
    return replace(network, links=tuple(updated_link if link is primary_link else link for link in network.links))


def _first_address_range(rule_match: Match, network: NetworkConfig) -> Iterator[tuple[int, int]]:
    """Yield the first address range of an address or ipset match. Yield nothing for other matches."""
    match rule_match:
        case AddressMatch(ranges=ranges):
            yield from ranges[:1]
        case InSet(name=name):
            members = next((ipset.members[:1] for ipset in network.sets if ipset.name == name), ())
            yield from ((member.cidr.network, member.cidr.last) for member in members if member.cidr)


def permissive_network(network: NetworkConfig) -> NetworkConfig:
    """Return a copy of the network with the most permissive sysctls, so that only the rules can block a packet."""
    links = tuple(replace(link, route_localnet=True, rp_filter=0, accept_local=True) for link in network.links)
    return replace(network, links=links, forwarding_families=(4, 6), listeners=(), assume_listeners=True)


def with_interfaces(network: NetworkConfig, rule_values: MatchedValues, egress_interface: str) -> NetworkConfig:
    """Return a copy of the network with every interface that the rules mention.

    The copy's default routes point to ``egress_interface``.
    """
    names = dict.fromkeys(
        (*rule_values.interfaces("in_interface"), *rule_values.interfaces("out_interface"), UNMENTIONED_INTERFACE)
    )
    missing = [name for name in names if name != "lo" and network.link(name) is None]
    localnet = any(link.route_localnet for link in network.links)
    ipv4 = _spare_addresses(4, rule_values)
    ipv6 = _spare_addresses(6, rule_values)
    links = tuple(Link(name, (next(ipv4), next(ipv6)), route_localnet=localnet) for name in missing)
    routes = tuple(
        replace(route, device=egress_interface) if _is_default_route(route) else route for route in network.routes
    )
    return replace(network, links=(*network.links, *links), routes=routes)


def _is_default_route(route: Route) -> bool:
    return route.destination.covers_all and route.kind == "unicast" and route.table == MAIN_TABLE


def _spare_addresses(family: Family, rule_values: MatchedValues) -> Iterator[Address]:
    """Yield addresses for the simulated pod's extra interfaces, each in a separate subnet.

    Subnets that contain the start or end of a rule's CIDR are skipped. An interface in such a subnet would attract the
    rule's sample packets, so the rule would be tested on that interface only.
    """
    first_subnet = FIRST_SPARE_SUBNET[family]
    subnet_size = 1 << (ADDRESS_BITS[family] - first_subnet.prefix)
    ranges = [  # an address list may be long, and most of it is below the spare subnets
        bounds
        for field in ("source", "destination")
        for values in rule_values.range_sets(field)
        for bounds in values.ranges
        if bounds[1] >= first_subnet.network - 1
    ]
    boundaries = (address for first, last in ranges for address in (first - 1, first, last, last + 1))
    used_networks = {address - address % subnet_size for address in boundaries}
    for network in count(first_subnet.network, subnet_size):
        if network not in used_networks:
            yield Address(family, network + 1, first_subnet.prefix)
