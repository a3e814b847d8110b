"""Policy rules, routes and loopback addresses. ``str()`` formats each of them as arguments for ``ip``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, Family
from meshnet.model.marks import Mark
from meshnet.model.names import ROUTE_PROTOCOL, RULE_PRIORITY
from meshnet.model.text import printable
from meshnet.model.value import value

LOCAL = 2
TYPES = {
    1: "unicast",
    LOCAL: "local",
    3: "broadcast",
    4: "anycast",
    5: "multicast",
    6: "blackhole",
    7: "unreachable",
    8: "prohibit",
    9: "throw",
}
"""Route type names by number (RTN_UNICAST and so on in linux/rtnetlink.h)."""


@value
class PolicyRule:
    """A policy rule (``ip rule``) that routes matching packets using ``table``. Empty selectors are ignored.

    ``message`` is the rule's raw netlink message. It is only set for rules that were read from the kernel and have
    selectors other than fwmark. meshnet sends it back unchanged to delete or restore the rule, so that no selector is
    lost and no untrusted name ends up in a command.
    """

    family: Family
    mark: Mark | None
    table: int
    priority: int = RULE_PRIORITY
    protocol: int = ROUTE_PROTOCOL
    source: Cidr | None = None
    destination: Cidr | None = None
    incoming: str = ""
    outgoing: str = ""
    inverted: bool = False
    message: bytes = b""

    ip_object = "rule"

    def __str__(self) -> str:
        selectors = (
            ("from", self.source),
            ("to", self.destination),
            ("fwmark", self.mark),
            ("iif", printable(self.incoming)),
            ("oif", printable(self.outgoing)),
            ("lookup", self.table or None),  # the table is 0 for blackhole and goto rules
            ("pref", self.priority),
            ("protocol", self.protocol),
        )
        return ("not " if self.inverted else "") + _format_selectors(selectors)


@value
class Route:
    """A route. By default, it delivers packets for ``destination`` locally.

    ``metric`` is 0 for the family's default. ``message`` is the raw netlink message (see ``PolicyRule``), and is empty
    for a plain local route.
    """

    destination: Cidr
    table: int
    protocol: int = ROUTE_PROTOCOL
    kind: int = LOCAL
    device: str = "lo"
    gateway: str = ""
    metric: int = 0
    message: bytes = b""

    ip_object = "route"

    @property
    def family(self) -> Family:
        return self.destination.family

    def __str__(self) -> str:
        cidr = self.destination
        destination = cidr.address if cidr.is_single else str(cidr)
        if cidr.covers_all:
            destination = "default"
        selectors = (
            ("via", self.gateway),
            ("dev", printable(self.device)),
            ("table", self.table),
            ("proto", self.protocol),
            ("metric", self.metric or None),
        )
        return f"{TYPES.get(self.kind, self.kind)} {destination} {_format_selectors(selectors)}"


def is_localnet_marker(entry: PolicyRule | Route | LocalAddress) -> bool:
    """Return whether ``entry`` is the route that meshnet adds to remember that it enabled route_localnet.

    The kernel does not record who set a sysctl. During cleanup, meshnet turns route_localnet off again only if this
    route exists.
    """
    return isinstance(entry, Route) and entry.kind == LOCAL and entry.destination == LOOPBACK[4]


@value
class LocalAddress:
    """An address on ``lo``."""

    address: Cidr

    ip_object = "addr"

    @property
    def family(self) -> Family:
        return self.address.family

    def __str__(self) -> str:
        return f"{self.address.address}/{ADDRESS_BITS[self.family]} dev lo"


@value
class RoutingChange:
    """A change to one routing entry. The verb "replace" overwrites a route that another program added."""

    verb: Literal["add", "replace", "del"]
    entry: PolicyRule | Route | LocalAddress

    @property
    def line(self) -> str:
        """The equivalent ``ip -batch`` line."""
        entry = self.entry
        adds_ipv6_address = self.verb == "add" and isinstance(entry, LocalAddress) and entry.family == 6
        suffix = " nodad" if adds_ipv6_address else ""  # skip duplicate address detection
        return f"{entry.ip_object} {self.verb} {entry}{suffix}"

    def __str__(self) -> str:
        return f"ip -{self.entry.family} {self.line}"


def _format_selectors(selectors: Iterable[tuple[str, object]]) -> str:
    """Join (name, value) pairs into ``ip`` arguments, skipping unset values."""
    return " ".join(f"{name} {argument}" for name, argument in selectors if argument not in (None, ""))
