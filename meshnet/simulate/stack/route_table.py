"""One simulated routing table, and the result of a lookup."""

from __future__ import annotations

from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, parse_address
from meshnet.core.model.routing import (
    DEFAULT_TABLE,
    LOCAL_TABLE,
    MAIN_TABLE,
    Route,
)
from meshnet.core.model.value import value

MULTIPATH = "has several next hops; ask the kernel with `ip route get`"


@value
class RouteResult:
    """The result of a route lookup.

    ``kind`` is the route type, such as local, unicast or blackhole. ``source`` is the preferred source address.
    ``selected_by`` describes the deciding policy rule, as in "fwmark 0x539". It is set only for fwmark rules and for
    rules that block the packet. If the route is unknown, ``kind`` is "undecided" and ``selected_by`` says why.
    """

    kind: str
    link: str
    table: int
    source: int | None = None
    selected_by: str = ""
    gateway: int | None = None
    is_multipath: bool = False

    def __str__(self) -> str:
        if self.kind == "undecided":
            return f"undecided: {self.selected_by}"
        details = f"table {table_name(self.table)}"
        if self.selected_by:
            details += f", {self.selected_by}"
        if self.kind == "local":
            return f"routed to this host ({details})"
        return f"{self.kind} route via {self.link} ({details})"


def route_result(route: Route) -> RouteResult:
    if route.kind == "undecided":
        reason = "a route is missing from the input or unsupported; pass the output of `ip route show table all`"
        return RouteResult("undecided", "", route.table, selected_by=reason)
    if route.kind == "unicast" and not route.device:
        reason = f"the route to {route.destination} {MULTIPATH}"
        return RouteResult("undecided", "", route.table, route.source, reason, is_multipath=True)
    gateway = parse_address(route.gateway)[1] if route.gateway else None
    return RouteResult(route.kind, route.device, route.table, route.source, gateway=gateway)


def table_name(table: int) -> str:
    return {LOCAL_TABLE: "local", MAIN_TABLE: "main", DEFAULT_TABLE: "default"}.get(table, str(table))


class RouteTable:
    """A routing table with longest prefix matching. If two routes have the same CIDR, the first one added wins."""

    def __init__(self) -> None:
        # prefix length -> network address -> route
        self._by_prefix: dict[int, dict[int, RouteResult]] = {}
        # (prefix length, number of host bits, routes by network address), with the longest prefix first
        self._longest_first: list[tuple[int, int, dict[int, RouteResult]]] = []

    def add(self, cidr: Cidr, route: RouteResult) -> None:
        self._by_prefix.setdefault(cidr.prefix, {}).setdefault(cidr.network, route)
        bits = ADDRESS_BITS[cidr.family]
        self._longest_first = [
            (prefix, bits - prefix, self._by_prefix[prefix]) for prefix in sorted(self._by_prefix, reverse=True)
        ]

    def find(self, address: int, suppress_prefix: int | None = None) -> RouteResult | None:
        """Return the most specific route to an address, or None."""
        for prefix, host_bits, networks in self._longest_first:
            network_address = address >> host_bits << host_bits
            route = networks.get(network_address)
            if route is not None:
                is_suppressed = suppress_prefix is not None and prefix <= suppress_prefix
                return None if is_suppressed and route.kind in ("unicast", "local") else route
        return None
