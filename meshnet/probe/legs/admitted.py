"""Find other addresses for the made-up end of a leg that a firewall has stopped. This module does no I/O.

A firewall that admits only 10.0.0.0/8 rightly drops the made-up client 203.0.113.16. So the leg is played again from
10.0.0.7. The candidates only need to be likely, because the kernel decides.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice

from meshnet.core.model import value
from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.observed.network import IpSet
from meshnet.core.rules.compound import AnyOf
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.ruleset import RuleSet
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.legs.leg import Leg, LegKind
from meshnet.probe.legs.scene import Scene

MAX_RANGES = 24
PRIVATE_HOSTS = {4: ("10.255.0.7", "172.31.0.7", "192.168.255.7"), 6: ("fd6d:ffff::7",)}
"""For a firewall that lists what it refuses, such as the networks for documentation."""

FROM_CLIENT = (LegKind.CLIENT_TO_PROXY, LegKind.CLIENT_TO_APPLICATION)
TO_SERVER = (LegKind.PROXY_TO_SERVER, LegKind.APPLICATION_TO_SERVER)


def named_ranges(rules: RuleSet, sets: Sequence[IpSet]) -> list[tuple[int, int]]:
    """Return the ranges of addresses that other programs' rules name."""
    foreign = (rule for rule in rules.rules() if not rule.id)
    parts = (part for rule in foreign for part in (*rule.matches, *rule.target.parts()))
    return list(islice(dict.fromkeys(_ranges(parts, rules.family, sets)), MAX_RANGES))


def _ranges(parts: Iterable[object], family: Family, sets: Sequence[IpSet]) -> Iterator[tuple[int, int]]:
    for part in parts:
        if isinstance(part, Address):
            yield from part.ranges
        elif isinstance(part, AnyOf):
            yield from _ranges((match for key in part.keys for match in key), family, sets)
        elif isinstance(part, InSet):
            cidrs = (member.cidr for ipset in sets if ipset.name == part.name for member in ipset.members)
            yield from ((cidr.network, cidr.last) for cidr in cidrs if cidr and cidr.family == family)


def candidate_hosts(rules: RuleSet, sets: Sequence[IpSet], scene: Scene, layout: NetworkLayout) -> list[int]:
    """Return the hosts that a firewall may admit. There are none if it names no address."""
    family = rules.family
    ranges = named_ranges(rules, sets)
    if not ranges:
        return []
    inside = [_host_in(first, last, family, layout) for first, last in ranges]
    neighbours = [link.neighbour for link in scene.attachments if link.family == family]
    private = [parse_address(text)[1] for text in PRIVATE_HOSTS[family]]
    hosts = dict.fromkeys([*inside, *neighbours, *private])
    return [host for host in hosts if host is not None and layout.is_free(family, host)]


def _host_in(first: int, last: int, family: Family, layout: NetworkLayout) -> int | None:
    hosts = (first + 7, first + 9, first + 1, first, last)
    return next((host for host in hosts if host <= last and layout.is_free(family, host)), None)


def made_up_end(leg: Leg) -> int | None:
    """Return the address of the leg's other host, or None if both ends are in the pod."""
    if leg.kind in TO_SERVER:
        return leg.flow.destination
    if leg.kind in FROM_CLIENT or (leg.kind is LegKind.PROXY_TO_APPLICATION and leg.flow.transparent):
        return leg.flow.source
    return None


def with_host(leg: Leg, host: int) -> Leg:
    """Return the leg with another address at its made-up end."""
    if leg.kind in TO_SERVER:
        return replace(leg, flow=value.replace(leg.flow, destination=host))
    return replace(leg, flow=value.replace(leg.flow, source=host))
