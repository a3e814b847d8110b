"""Turn ``action: proxy`` and ``to.domains`` into ordinary captures, which redirect to meshnet's own proxy.

Each group of senders has a port (``sender_groups.py``).

It is REDIRECT and not TPROXY, because TPROXY fails on Docker's bridges and beside wg-quick.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshnet.core.compiler.intent.sender_groups import MAX_REGIONS as MAX_REGIONS
from meshnet.core.compiler.intent.sender_groups import Region as Region
from meshnet.core.compiler.intent.sender_groups import SenderGroups, applies
from meshnet.core.compiler.intent.sender_overlap import common_senders
from meshnet.core.model.captures import Addresses, Capture, Destinations, Selector
from meshnet.core.model.cidr import LINK_LOCAL
from meshnet.core.model.domains import with_ports
from meshnet.core.model.host_spec import HostRule, HostSpec
from meshnet.core.model.name_policy import FAMILIES, Domains, DomainUnion, NameRule, SenderGroup, uses_names
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import Transport, parse_port_range
from meshnet.core.model.ranges import subtract_ranges
from meshnet.core.model.value import replace

DNS_ORIGIN = "proxy.dns"
NAMES_ORIGIN = "proxy.names"
TCP_AND_UDP: tuple[Transport, ...] = ("tcp", "udp")
DNS_PORTS = ((DNS_PORT, DNS_PORT),)
RESOLVERS = Destinations(Addresses.of(LINK_LOCAL.values()), FAMILIES, own=True)


class OwnProxy:
    """What one spec's proxy serves. ``written`` has the captures of each rule as it was written."""

    def __init__(self, spec: HostSpec, written: Sequence[Sequence[Capture]], groups: SenderGroups) -> None:
        self._spec = spec
        self._rules = [(rule, captures) for rule, captures in zip(spec.rules, written, strict=True) if captures]
        self._regions = groups.regions
        self._groups = groups.groups
        self._name_servers = groups.name_servers

    def groups(self) -> tuple[SenderGroup, ...]:
        """Return the groups whose traffic can reach the proxy."""
        return tuple(
            group
            for group in self._groups.values()
            if group.uses_names or any(rule.action == "proxy" for rule in group.rules)
        )

    def regions(self) -> Iterator[tuple[Selector, SenderGroup]]:
        """Yield the senders of each group. The first selector that matches counts."""
        return ((selector, self._groups[senders]) for selector, senders in self._regions)

    def captures(self) -> Iterator[Capture]:
        """Yield the spec's captures, without the action ``proxy``."""
        # Names come first, because a rule that leaves the LAN alone would also hide the queries to its router.
        using_names = [index for index, region in enumerate(self._regions) if self._name_servers[region.senders]]
        for region in self._regions[: max(using_names, default=-1) + 1]:
            yield from self._name_captures(region)
        for rule, captures in self._rules:
            yield from self._proxy_captures(rule, captures) if rule.action == "proxy" else captures

    def _name_captures(self, region: Region) -> Iterator[Capture]:
        group = self._groups[region.senders]
        server = self._name_servers[region.senders]
        queries = replace(region.selector, transports=TCP_AND_UDP, destinations=RESOLVERS, ports=DNS_PORTS)
        names = replace(region.selector, transports=TCP_AND_UDP, destinations=_synthetic(server or self._spec))
        if group.uses_names:
            yield Capture(queries, "redirect", DNS_ORIGIN, group.port, is_own_proxy=True)
            yield Capture(names, "redirect", NAMES_ORIGIN, group.port, is_own_proxy=True)
        else:
            if not uses_names(group.rules):
                for capture in self._ordinary_queries(region):
                    is_exempt = server and capture.is_own_proxy
                    yield Capture(capture.selector, "direct", DNS_ORIGIN) if is_exempt else capture
            yield Capture(queries, "direct", DNS_ORIGIN)
            if server:
                yield Capture(names, "direct", NAMES_ORIGIN)
        yield Capture(replace(region.selector, destinations=_synthetic(self._spec)), "reject", NAMES_ORIGIN)

    def _ordinary_queries(self, region: Region) -> Iterator[Capture]:
        """Yield what the rules do with a region's DNS, because a later region would otherwise capture it."""
        for rule, written in self._rules:
            if not applies(rule.senders, region.senders):
                continue
            captures = self._proxy_captures(rule, written) if rule.action == "proxy" else written
            for capture in captures:
                selector = capture.selector
                senders = common_senders(region.selector, capture.selector)
                if senders and not (selector.ports and subtract_ranges(DNS_PORTS, selector.ports)):
                    transports = selector.transports or TCP_AND_UDP
                    places = selector.destinations
                    queries = replace(senders, transports=transports, destinations=places, ports=DNS_PORTS)
                    yield replace(capture, selector=replace(queries, exits=selector.exits))

    def _proxy_captures(self, rule: HostRule, written: Sequence[Capture]) -> Iterator[Capture]:
        first = written[0]
        upstreams = self._spec.upstreams_of(rule)
        carries_udp = not upstreams or any(upstream.carries_udp for upstream in upstreams)
        selected = first.selector.transports or TCP_AND_UDP
        carried = tuple(transport for transport in selected if transport == "tcp" or carries_udp)
        for senders, keys in self._regions:
            if carried and rule.senders in keys:
                places, ports = first.selector.destinations, first.selector.ports
                selector = replace(senders, transports=carried, destinations=places, ports=ports)
                yield Capture(selector, "redirect", first.origin, self._groups[keys].port, is_own_proxy=True)
        if carried != first.selector.transports:
            yield from (Capture(capture.selector, "reject", capture.origin) for capture in written)


def _synthetic(spec: HostSpec) -> Destinations:
    return Destinations(Addresses.of(spec.names.cidrs))


def name_rules(rule: HostRule, capture: Capture) -> Iterator[NameRule]:
    """Yield the rule for the proxy, and another one for each port that its domains name, as in ``example.org:443``."""
    selector = capture.selector
    lists = [
        domains for domains in (frozenset(rule.to.domains), *(file.domains for file in rule.to.domain_files)) if domains
    ]
    by_ports: dict[str, set[str]] = {}
    for pattern, _, ports in (domain.partition(":") for domains in lists for domain in with_ports(domains)):
        by_ports.setdefault(ports, set()).add(pattern)
    domains: Domains = DomainUnion(tuple(lists)) if len(lists) > 1 else next(iter(lists), frozenset())
    places = selector.destinations or Destinations()
    via = next(iter(rule.upstreams), "")
    whole = NameRule(
        capture.origin,
        rule.action,
        places,
        domains,
        selector.transports,
        selector.ports,
        via,
        rule.to.interfaces,
        fallbacks=rule.upstreams[1:],
    )
    yield whole
    for text, patterns in sorted(by_ports.items()):
        named = parse_port_range(text)
        ranges = ((named.first, named.last),)
        if allowed := subtract_ranges(ranges, subtract_ranges(ranges, selector.ports)) if selector.ports else ranges:
            yield replace(whole, destinations=Destinations(), domains=frozenset(patterns), ports=allowed)
