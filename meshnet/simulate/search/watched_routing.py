"""Route lookups that split the region of an exhaustive search. See watched.py."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.network import Link, NetworkConfig
from meshnet.core.rules.packet import Packet
from meshnet.simulate.search.region import RegionTracker
from meshnet.simulate.search.space import policy_selectors
from meshnet.simulate.search.traced import SourceAddress
from meshnet.simulate.stack.routing import NO_TRANSPORT, RouteResult, Routing, TransportKey

ORDINARY_ADDRESS = 0xCB007109  # 203.0.113.9


def _route_kind(route: RouteResult) -> object:
    return route if route.kind == "undecided" else route.kind


class WatchedRouting(Routing):
    """Routing that splits the region on every address and mark that it looks up."""

    def __init__(self, network: NetworkConfig, family: Family, tracker: RegionTracker) -> None:
        super().__init__(network, family)
        self._tracker = tracker
        self._unwatched = Routing(network, family)
        policy_rules = [rule for rule in network.policy_rules if rule.family == family]
        self._fwmarks = [rule.mark for rule in policy_rules if rule.mark is not None]
        self._sources = [rule.source for rule in policy_rules if rule.source is not None]
        self._selectors = list(dict.fromkeys(pair for rule in policy_rules for pair in policy_selectors(rule)))
        self._filters_reverse_path = any(link.rp_filter for link in network.links)
        self._route_essence: Callable[[RouteResult], object] = self._next_hop

    def _split_on_address(self, address: int, cache_key: object, lookup: Callable[[int], Any]) -> None:
        """Split the region by the result of ``lookup``, if ``address`` is the sample's source or destination.

        Any other address was written by NAT, so it is the same for the whole region and needs no split.
        """
        tracker = self._tracker
        field = "source" if isinstance(address, SourceAddress) else "destination"
        if tracker.has_choice(field) and tracker.sample[field] == address:
            # The cache key includes ``self``, because the two pods being compared can have different routes.
            masks = tracker.dimensions[field].masks_by_value((self, cache_key), lookup)
            tracker.split_by_mask(field, masks[address])

    def _next_hop(self, route: RouteResult) -> object:
        """Return the parts of a route that affect a packet. Only rp_filter looks at a local route's interface."""
        if route.kind == "undecided":
            return route
        if route.kind == "local" and not self._filters_reverse_path:
            return route.kind
        return route.kind, route.link, route.gateway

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
        """Return the route for a packet, and split off the packets that would be routed differently."""
        find_route = super().find
        essence = self._route_essence
        fwmark_matches = tuple([fwmark.matches(mark) for fwmark in self._fwmarks])  # this splits a traced mark
        mark = int(mark)
        selected: tuple[object, ...] = ()
        if self._selectors:
            self._split_on_selectors(source)
            selected = (source, uid, transport)

        def lookup(address: int) -> object:
            route = find_route(address, source, mark, in_interface, out_interface, uid, transport)
            return route and essence(route)

        self._split_on_address(destination, (essence, fwmark_matches, in_interface, out_interface, selected), lookup)
        return find_route(destination, source, mark, in_interface, out_interface, uid, transport)

    def _split_on_selectors(self, source: int) -> None:
        self._split_on_address(
            source, "policy", lambda address: tuple(cidr.contains(self.family, address) for cidr in self._sources)
        )
        for field, values in self._selectors:
            if field not in ("source", "destination"):
                self._tracker.split(field, values, values.build_test())

    def reverse_route(self, packet: Packet, link: Link, forward_route: RouteResult) -> RouteResult | None:
        if not link.rp_filter:
            self._route_essence = _route_kind
        try:
            return super().reverse_route(packet, link, forward_route)
        finally:
            self._route_essence = self._next_hop

    def select_source(self, link: str, destination: int, gateway: int | None = None) -> int | None:
        select = self._unwatched.select_source
        self._split_on_address(destination, ("select", link, gateway), lambda other: select(link, other, gateway))
        return select(link, destination, gateway)

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        has_type = self._unwatched.has_address_type
        self._split_on_address(address, ("has type", types, link), lambda other: has_type(other, types, link))
        return has_type(address, types, link)

    def has_address_type6(self, address: int, types: tuple[str, ...], link: str) -> bool:
        has_type = self._unwatched.has_address_type6
        self._split_on_address(address, ("has type", types, link), lambda other: has_type(other, types, link))
        return has_type(address, types, link)

    def address_type(self, address: int, link: str = "") -> str:
        """Return the address's type, such as LOCAL, and narrow the region to addresses of that type."""
        look_up_type = super().address_type
        self._split_on_address(address, cache_key=("type", link), lookup=lambda other: look_up_type(other, link))
        return look_up_type(address, link)

    def martian_reason(self, source: int, destination: int) -> str:
        """Return why the kernel would reject these addresses, or "". Also split the region on both addresses."""
        check = self._unwatched.martian_reason
        # Only 0.0.0.0 is a valid source for some destinations and not for others.
        self._split_on_address(source, "martian", lambda other: (other == 0, check(other, ORDINARY_ADDRESS)))
        if source == 0 or not check(source, ORDINARY_ADDRESS):
            self._split_on_address(destination, ("martian", source == 0), lambda other: check(source, other))
        return check(source, destination)

    def multicast_route(self, destination: int, link: str, assume_joined: bool) -> RouteResult | None:
        """Return the route for a multicast or broadcast packet, and split the region by destination.

        With ``assume_joined``, the pod is treated as a member of every multicast group.
        """
        find_route = super().multicast_route
        self._split_on_address(destination, ("group", link), lambda group: find_route(group, link, assume_joined))
        return find_route(destination, link, assume_joined)

    def is_multicast(self, address: int) -> bool:
        self._split_on_address(address, cache_key="multicast", lookup=super().is_multicast)
        return super().is_multicast(address)

    def is_loopback(self, address: int) -> bool:
        """Return whether ``address`` is a loopback address, and split the region into loopback and other addresses."""
        self._split_on_address(address, cache_key="loopback", lookup=super().is_loopback)
        return super().is_loopback(address)
