"""Turn ``action: proxy`` and ``to.domains`` into ordinary captures, which redirect to meshnet's own proxy.

Each group of senders has a port (``sender_groups.py``).

It is REDIRECT and not TPROXY, because TPROXY fails on Docker's bridges and beside wg-quick.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from meshnet.core.compiler.intent.sender_groups import MAX_REGIONS as MAX_REGIONS
from meshnet.core.compiler.intent.sender_groups import Region as Region
from meshnet.core.compiler.intent.sender_groups import SenderGroups, applies
from meshnet.core.compiler.intent.sender_overlap import common_ranges, common_senders
from meshnet.core.model.captures import Addresses, Capture, Destinations, Selector
from meshnet.core.model.cidr import LINK_LOCAL
from meshnet.core.model.domains import with_ports
from meshnet.core.model.host_spec import HostRule, HostSpec
from meshnet.core.model.name_policy import FAMILIES, Domains, DomainUnion, NameRule, SenderGroup, uses_names
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.packed_domains import PackedDomains
from meshnet.core.model.ports import Transport, parse_port_range
from meshnet.core.model.ranges import Ranges, subtract_ranges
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
            yield from self._rule_captures(rule, captures)

    def _rule_captures(self, rule: HostRule, written: Sequence[Capture]) -> Iterable[Capture]:
        return self._proxy_captures(rule, written) if rule.action == "proxy" else written

    def _name_captures(self, region: Region) -> Iterator[Capture]:
        """Yield the captures for a region's DNS queries, and for its connections to synthetic addresses."""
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
            for capture in self._rule_captures(rule, written):
                if queries := _narrow_to_queries(capture.selector, region.selector):
                    yield replace(capture, selector=queries)

    def _proxy_captures(self, rule: HostRule, written: Sequence[Capture]) -> Iterator[Capture]:
        """Yield a redirect to the port of each group that a rule with ``action: proxy`` selects."""
        first = written[0]
        upstreams = self._spec.upstreams_of(rule)
        carries_udp = not upstreams or any(upstream.carries_udp for upstream in upstreams)
        selected = first.selector.transports or TCP_AND_UDP
        carried = tuple(transport for transport in selected if transport == "tcp" or carries_udp)
        destinations = first.selector.destinations
        for senders, keys in self._regions:
            if carried and rule.senders in keys:
                selector = replace(senders, transports=carried, destinations=destinations, ports=first.selector.ports)
                yield Capture(selector, "redirect", first.origin, self._groups[keys].port, is_own_proxy=True)
        if carried != first.selector.transports:  # what the proxy can't carry must not leave directly
            yield from (Capture(capture.selector, "reject", capture.origin) for capture in written)


def _narrow_to_queries(selector: Selector, senders: Selector) -> Selector | None:
    """Return the DNS queries of ``senders`` that a selector matches, or None if it matches none."""
    common = common_senders(senders, selector)
    excludes_dns = selector.ports and subtract_ranges(DNS_PORTS, selector.ports)
    if common is None or excludes_dns:
        return None
    return replace(
        common,
        transports=selector.transports or TCP_AND_UDP,
        destinations=selector.destinations,
        ports=DNS_PORTS,
        exits=selector.exits,
    )


def _synthetic(spec: HostSpec) -> Destinations:
    return Destinations(Addresses.of(spec.names.cidrs))


def name_rules(rule: HostRule, capture: Capture) -> Iterator[NameRule]:
    """Yield the rule for the proxy, and another one for each port that its domains name, as in ``example.org:443``."""
    selector = capture.selector
    lists: list[frozenset[str] | PackedDomains] = [file.domains for file in rule.to.domain_files if file.domains]
    if rule.to.domains:
        lists.insert(0, frozenset(rule.to.domains))
    via = rule.upstreams[0] if rule.upstreams else ""
    whole = NameRule(
        capture.origin,
        rule.action,
        _in_served_families(selector.destinations or Destinations(), rule),
        _union(lists),
        selector.transports,
        selector.ports,
        via,
        rule.to.interfaces,
        fallbacks=rule.upstreams[1:],
    )
    yield whole
    for port_text, patterns in sorted(_patterns_by_ports(lists).items()):
        port_range = parse_port_range(port_text)
        ports: Ranges = ((port_range.first, port_range.last),)
        if selector.ports:
            ports = common_ranges(ports, selector.ports)
        if ports:
            yield replace(whole, destinations=Destinations(), domains=frozenset(patterns), ports=ports)


def _in_served_families(destinations: Destinations, rule: HostRule) -> Destinations:
    """Narrow the destinations of a rule that forwards to one address, which leaves the other family to later rules."""
    if len(rule.address) != 1:
        return destinations
    family = rule.address[0].family
    ranges = destinations.listed.ranges(family)
    listed = Addresses(ipv4=ranges) if family == 4 else Addresses(ipv6=ranges)
    return replace(destinations, listed=listed, remote=(family,) if family in destinations.remote else ())


def _union(lists: Sequence[Domains]) -> Domains:
    if len(lists) > 1:
        return DomainUnion(tuple(lists))
    return lists[0] if lists else frozenset()


def _patterns_by_ports(lists: Iterable[Iterable[str]]) -> dict[str, set[str]]:
    """Group the domains that name ports by the text after their colon."""
    by_ports: dict[str, set[str]] = {}
    for domains in lists:
        for domain in with_ports(domains):
            pattern, _, ports = domain.partition(":")
            by_ports.setdefault(ports, set()).add(pattern)
    return by_ports
