"""Policy rules, routes and loopback addresses. ``str()`` formats each of them as arguments for ``ip``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, Family, format_address, parse_cidr
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import (
    EARLY_DEMUX_MARKER,
    KERNEL_PROTOCOL,
    NEXT_HOP_BASE,
    PASSTHROUGH6,
    REPLY_TABLE,
    ROUTE_PROTOCOL,
    ROUTE_TABLE,
    RULE_PRIORITY,
    TABLE_MARKERS,
)
from meshnet.core.model.text import printable
from meshnet.core.model.value import rare_value, replace, value

LOCAL_TABLE = 255
MAIN_TABLE = 254
DEFAULT_TABLE = 253

OWN_TABLES = (ROUTE_TABLE, REPLY_TABLE)

ROUTABLE_PORTS = (1, 65534)
"""The widest range that a policy rule takes."""

DEFAULT_METRIC = {4: 0, 6: 1024}
"""The metric that the kernel assigns if none is given (IP6_RT_PRIO_USER in linux/ipv6_route.h)."""

TYPES = {
    1: "unicast",
    2: "local",
    3: "broadcast",
    4: "anycast",
    5: "multicast",
    6: "blackhole",
    7: "unreachable",
    8: "prohibit",
    9: "throw",
}
"""Route type names by number (RTN_UNICAST and so on in linux/rtnetlink.h)."""

ACTIONS = {1: "lookup", 2: "goto", 3: "nop", 6: "blackhole", 7: "unreachable", 8: "prohibit"}
"""Policy rule actions by number (FR_ACT_* in linux/fib_rules.h)."""


@rare_value
class PolicyRule:
    """A policy rule (``ip rule``) that routes matching packets using ``table``. Empty selectors are ignored.

    ``message`` is the rule's raw netlink message. It is only set for rules that were read from the kernel and have
    selectors that meshnet never uses. meshnet sends it back unchanged to delete or restore the rule, so that no
    selector is lost and no untrusted name ends up in a command.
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
    uids: tuple[int, int] | None = None
    ip_protocol: int = 0  # of the packet, whereas ``protocol`` tells who added the rule
    source_ports: tuple[int, int] | None = None
    ports: tuple[int, int] | None = None
    tos: int = 0
    action: str = "lookup"  # one of ACTIONS
    goto: int | None = None  # the priority at which "goto" continues
    suppress_prefix: int | None = None  # ignore a route whose prefix is no longer than this
    unknown_attributes: tuple[int, ...] = ()  # the FRA_* numbers that only ``message`` holds

    ip_object = "rule"

    @property
    def needs_dissection(self) -> bool:
        """Whether the kernel reads every packet's ports because of this rule (fib_rule_requires_fldissect)."""
        return self.incoming != "lo" and bool(self.ip_protocol or self.source_ports or self.ports)

    def __str__(self) -> str:
        selectors = (
            ("from", self.source),
            ("to", self.destination),
            ("fwmark", self.mark),
            ("iif", printable(self.incoming)),
            ("oif", printable(self.outgoing)),
            ("tos", hex(self.tos) if self.tos else None),
            ("uidrange", _format_range(self.uids)),
            ("ipproto", self.ip_protocol or None),
            ("sport", _format_range(self.source_ports)),
            ("dport", _format_range(self.ports)),
            ("lookup", self.table or None),  # the table is 0 for blackhole and goto rules
            ("suppress_prefixlength", self.suppress_prefix),
            ("goto", self.goto),
            ("type", None if self.action in ("lookup", "goto") else self.action),
            ("pref", self.priority),
            ("protocol", self.protocol),
        )
        return ("not " if self.inverted else "") + _format_selectors(selectors)


@value
class Route:
    """A route. By default, it delivers packets for ``destination`` locally.

    ``metric`` is 0 for the family's default. ``message`` is the raw netlink message (see ``PolicyRule``), and is empty
    for routes such as meshnet adds.
    """

    destination: Cidr
    table: int
    protocol: int = ROUTE_PROTOCOL
    kind: str = "local"
    device: str = "lo"
    gateway: str = ""
    metric: int = 0
    message: bytes = b""
    source: int | None = None  # the preferred source address
    next_hop: int = 0  # the id of meshnet's nexthop object, if that holds ``gateway`` and ``device``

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
            ("nhid", self.next_hop or None),
            ("table", self.table),
            ("proto", self.protocol),
            ("src", None if self.source is None else format_address(self.family, self.source)),
            ("metric", self.metric or None),
        )
        return f"{self.kind} {destination} {_format_selectors(selectors)}"


def unicast_route(destination: Cidr, device: str, table: int = MAIN_TABLE) -> Route:
    return Route(destination, table, kind="unicast", device=device)


def is_localnet_marker(entry: PolicyRule | Route | LocalAddress) -> bool:
    """Return whether ``entry`` is the route that meshnet adds to remember that it enabled route_localnet.

    The kernel does not record who set a sysctl. During cleanup, meshnet turns route_localnet off again only if this
    route exists.
    """
    return isinstance(entry, Route) and entry.kind == "local" and entry.destination == LOOPBACK[4]


def early_demux_marker() -> Route:
    """Return the route that makes a plan turn early demux off, and that tells a later change to turn it on again."""
    return Route(parse_cidr(EARLY_DEMUX_MARKER), ROUTE_TABLE)


def is_early_demux_marker(entry: PolicyRule | Route | LocalAddress) -> bool:
    if not isinstance(entry, Route) or entry.family != 4:
        return False
    return entry.destination.is_single and replace(entry, protocol=ROUTE_PROTOCOL) == early_demux_marker()


def table_marker(family: Family, table: int) -> Route:
    return Route(parse_cidr(TABLE_MARKERS[family]), table, KERNEL_PROTOCOL)


def is_table_marker(entry: PolicyRule | Route | LocalAddress) -> bool:
    return (
        isinstance(entry, Route)
        and entry.protocol == KERNEL_PROTOCOL
        and entry == table_marker(entry.family, entry.table)
    )


def protect_from_networkd(
    entries: Sequence[PolicyRule | Route | LocalAddress], *, use_next_hops: bool
) -> tuple[PolicyRule | Route | LocalAddress, ...]:
    """Return the entries in the form that survives ``networkctl reconfigure``.

    That command may briefly remove a link's addresses. The kernel then deletes the link's IPv4 routes, except those
    that use a nexthop object.
    """

    def protect(entry: PolicyRule | Route) -> PolicyRule | Route:
        if use_next_hops and isinstance(entry, Route) and entry.gateway and entry.destination == Cidr(4, 0, 0):
            checksum = int.from_bytes(f"{entry.table} {entry.gateway} {entry.device}".encode()) % 65521
            entry = replace(entry, next_hop=NEXT_HOP_BASE + checksum)
        return replace(entry, protocol=KERNEL_PROTOCOL)

    tables = {(entry.family, entry.table) for entry in entries if isinstance(entry, Route)}
    markers = (table_marker(family, table) for family, table in sorted(tables) if table not in OWN_TABLES)
    return (*markers, *(entry if isinstance(entry, LocalAddress) else protect(entry) for entry in entries))


@rare_value
class LocalAddress:
    """An address on ``lo``."""

    address: Cidr

    ip_object = "addr"

    @property
    def family(self) -> Family:
        return self.address.family

    @property
    def is_routable(self) -> bool:
        """Whether the address could belong to another host, unlike ::6 and those in 127.0.0.0/8."""
        return not LOOPBACK[self.family].covers(self.address) and self.address.address != PASSTHROUGH6

    @property
    def options(self) -> str:
        """The options of ``ip addr add``. They keep the kernel from choosing the address as a source by itself."""
        if self.family == 4:
            return "scope host"
        return "nodad preferred_lft 0" if self.is_routable else "nodad"  # nodad skips duplicate address detection

    def __str__(self) -> str:
        return f"{self.address.address}/{ADDRESS_BITS[self.family]} dev lo"


@rare_value
class RoutingChange:
    """A change to one routing entry. The verb "replace" overwrites a route that another program added."""

    verb: Literal["add", "replace", "del"]
    entry: PolicyRule | Route | LocalAddress

    @property
    def line(self) -> str:
        """The equivalent ``ip -batch`` line."""
        entry = self.entry
        if isinstance(entry, Route) and entry.next_hop:
            route = f"route {self.verb} {replace(entry, gateway='', device='')}"
            if self.verb == "del":
                return f"{route}\nnexthop del id {entry.next_hop}"
            target = f"via {entry.gateway} dev {printable(entry.device)} proto {entry.protocol}"
            return f"nexthop replace id {entry.next_hop} {target}\n{route}"
        suffix = f" {entry.options}" if self.verb == "add" and isinstance(entry, LocalAddress) else ""
        return f"{entry.ip_object} {self.verb} {entry}{suffix}"

    def __str__(self) -> str:
        prefix = f"ip -{self.entry.family} "
        return prefix + self.line.replace("\n", f"; {prefix}")


def _format_range(bounds: tuple[int, int] | None) -> str:
    return f"{bounds[0]}-{bounds[1]}" if bounds else ""


def _format_selectors(selectors: Iterable[tuple[str, object]]) -> str:
    """Join (name, value) pairs into ``ip`` arguments, skipping unset values."""
    return " ".join(f"{name} {argument}" for name, argument in selectors if argument not in (None, ""))
