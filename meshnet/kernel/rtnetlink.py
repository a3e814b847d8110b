"""Policy rules, routes and addresses of the namespace that the calling thread is in, asked of the kernel itself.

Over netlink and not through ``ip -json``: two processes and a JSON reader cost more than everything else on the way
to an apply that finds nothing to do.
"""

from __future__ import annotations

import _struct as struct
import errno
import sys
from _socket import if_indextoname

from meshnet.kernel.netlink import (
    PROTOCOL_FAMILY,
    ROUTE,
    Netlink,
    attribute,
    decode_string,
    parse_attributes,
    strip_attributes,
)
from meshnet.model.cidr import ADDRESS_BITS, Cidr, enclosing_cidr, format_address
from meshnet.model.errors import ToolError
from meshnet.model.marks import FULL_MASK, Mark
from meshnet.model.routing import LOCAL, PolicyRule, Route
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

GET_ADDRESS, GET_ROUTE, GET_RULE = 22, 26, 34
RTA_DST, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_PREFSRC, RTA_MULTIPATH = 1, 4, 5, 6, 7, 9
RTA_CACHEINFO, RTA_TABLE = 12, 15
RTA_VIA, RTA_PREF, RTA_ENCAP_TYPE, RTA_ENCAP, RTA_NH_ID = 18, 20, 21, 22, 30
IFA_ADDRESS, IFA_LOCAL = 1, 2
"""linux/rtnetlink.h, linux/if_addr.h."""

FRA_DST, FRA_SRC, FRA_IIFNAME, FRA_PRIORITY, FRA_FWMARK, FRA_SUPPRESS_PREFIXLEN = 1, 2, 3, 6, 10, 14
FRA_TABLE, FRA_FWMASK, FRA_OIFNAME, FRA_PROTOCOL = 15, 16, 17, 21
FR_ACT_TO_TBL = 1
FIB_RULE_INVERT = 0x2
"""linux/fib_rules.h."""

PLAIN_RULE = {FRA_PRIORITY, FRA_FWMARK, FRA_FWMASK, FRA_TABLE, FRA_PROTOCOL, FRA_SUPPRESS_PREFIXLEN}
PLAIN_ROUTE = {RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTA_PREF, RTA_CACHEINFO}
"""What the kernel says of a rule with a mark, and of a route to ``lo``, as meshnet adds them."""

NEXT_HOP = (RTA_OIF, RTA_GATEWAY, RTA_MULTIPATH, RTA_VIA, RTA_ENCAP_TYPE, RTA_ENCAP)

LOOPBACK_INDEX = 1
"""The index of ``lo`` in every namespace (LOOPBACK_IFINDEX; loopback_net_init insists on it)."""

GLOBAL, HOST = 0, 254
SCOPE = {4: HOST, 6: GLOBAL}
"""Of a local route: RT_SCOPE_HOST, and RT_SCOPE_UNIVERSE for every route of IPv6 (linux/rtnetlink.h)."""

RTNH_F_ONLINK = 4
UNICAST, MAIN = 1, 254
"""RTN_UNICAST and RT_TABLE_MAIN."""

DEFAULT_METRIC = {4: 0, 6: 1024}
"""What the kernel gives a route without a metric (IP6_RT_PRIO_USER in linux/ipv6_route.h)."""

LINK_LOCAL4 = bytes((169, 254))
"""RFC 3927. Pods of an IPv6 cluster have one for their way out to IPv4; it has global scope, and nobody reaches it."""


@value
class InterfaceAddress:
    """An address of an interface. ``is_global``: others may reach it."""

    link: str
    family: Family
    number: int
    prefix: int
    is_global: bool
    on_loopback: bool

    @property
    def is_reachable(self) -> bool:
        """Whether another host can call it."""
        return self.is_global and not self.on_loopback

    @property
    def subnet(self) -> Cidr:
        """The network that it is in."""
        return enclosing_cidr(self.family, self.number, self.prefix)

    def __str__(self) -> str:
        return f"{format_address(self.family, self.number)}/{self.prefix}"


@value
class RoutingState:
    """What one family of a namespace has; ``loopback`` are the addresses on ``lo`` with their prefix lengths."""

    rules: tuple[PolicyRule, ...] = ()
    routes: tuple[Route, ...] = ()
    loopback: tuple[str, ...] = ()


def read_routing(family: Family, protocol: int = 0) -> RoutingState:
    """Rules and routes of all tables that bear a protocol (0: any), and the addresses of ``lo``. ToolError."""
    try:
        with Netlink(ROUTE, f"IPv{family} rules and routes") as netlink:
            # Addresses first: what comes first on a socket comes in small pieces, and of rules one might be missed.
            held = _addresses(netlink, family)
            rules = [parse_rule(family, body) for body in _listed(netlink, GET_RULE, family, bytes(11))]
            # A gateway may hold a million routes of a routing daemon: the kernel leaves out those of other protocols.
            routes = _listed(netlink, GET_ROUTE, family, struct.pack("=4xB6x", protocol))
    except OSError as error:
        raise ToolError(f"can't read IPv{family} rules and routes: {error.strerror}") from error
    return RoutingState(
        tuple(rule for rule in rules if protocol in (0, rule.protocol)),
        tuple(parse_route(family, body) for body in routes if protocol in (0, body[5])),
        tuple(str(item) for item in held if item.on_loopback),
    )


def addresses(family: Family) -> tuple[InterfaceAddress, ...]:
    """Every address of a family that an interface has. ToolError."""
    try:
        with Netlink(ROUTE, f"IPv{family} addresses") as netlink:
            return _addresses(netlink, family)
    except OSError as error:
        raise ToolError(f"can't read IPv{family} addresses: {error.strerror}") from error


def source_address_for(netlink: Netlink, family: Family, address: int) -> int | None:
    """The address from which the namespace of a socket calls another one; None if it has no way there. ToolError."""
    header = struct.pack("=8BI", PROTOCOL_FAMILY[family], ADDRESS_BITS[family], *bytes(6), 0)
    code, route = netlink.request(
        GET_ROUTE, 0, header + attribute(RTA_DST, address.to_bytes(ADDRESS_BITS[family] // 8, "big"))
    )
    source = parse_attributes(route, 12).get(RTA_PREFSRC)
    return None if code or source is None else int.from_bytes(source, "big")


def parse_rule(family: Family, body: bytes) -> PolicyRule:
    """The policy rule in a message: fib_rule_hdr and its attributes (fib_nl_fill_rule in net/core/fib_rules.c)."""
    _, to_bits, from_bits, tos, table, _, _, action, flags = struct.unpack_from("=8BI", body)
    found = parse_attributes(body, 12)
    # The other flags say which interfaces are there, and a priority of 0 isn't listed: left out, it would be any.
    message = body[:8] + struct.pack("=I", flags & FIB_RULE_INVERT) + body[12:]
    message += b"" if FRA_PRIORITY in found else attribute(FRA_PRIORITY, bytes(4))
    mark, number = None, _number(found, FRA_FWMARK)
    if FRA_FWMARK in found or FRA_FWMASK in found:
        mask = _number(found, FRA_FWMASK, FULL_MASK)
        mark = Mark(number & mask, mask)
    plain = (
        found.keys() <= PLAIN_RULE
        and (tos, action, flags & FIB_RULE_INVERT) == (0, FR_ACT_TO_TBL, 0)
        and _number(found, FRA_SUPPRESS_PREFIXLEN, FULL_MASK) == FULL_MASK
        and mark is not None
        and mark.number == number
    )
    return PolicyRule(
        family,
        mark,
        _number(found, FRA_TABLE, table),
        _number(found, FRA_PRIORITY),
        found.get(FRA_PROTOCOL, b"\0")[0],
        _block(family, found[FRA_SRC], from_bits) if FRA_SRC in found else None,
        _block(family, found[FRA_DST], to_bits) if FRA_DST in found else None,
        decode_string(found.get(FRA_IIFNAME, b"")),
        decode_string(found.get(FRA_OIFNAME, b"")),
        bool(flags & FIB_RULE_INVERT),
        b"" if plain else message,
    )


def parse_route(family: Family, body: bytes) -> Route:
    """The route in a message: rtmsg and its attributes (fib_dump_info in net/ipv4/fib_semantics.c, rt6_fill_node in
    net/ipv6/route.c)."""
    _, bits, from_bits, tos, table, protocol, scope, kind, flags = struct.unpack_from("=8BI", body)
    found = parse_attributes(body, 12)
    device = _number(found, RTA_OIF)
    local = (from_bits, tos, kind, scope, device) == (0, 0, LOCAL, SCOPE[family], LOOPBACK_INDEX)
    metric = _number(found, RTA_PRIORITY)
    return Route(
        _block(family, found.get(RTA_DST, bytes(ADDRESS_BITS[family] // 8)), bits),
        _number(found, RTA_TABLE, table),
        protocol,
        kind,
        _name(device),
        _address_text(family, found[RTA_GATEWAY]) if RTA_GATEWAY in found else "",
        0 if metric == DEFAULT_METRIC[family] else metric,
        b"" if local and found.keys() <= PLAIN_ROUTE else _to_send(body, flags, with_nexthop=RTA_NH_ID in found),
    )


def _to_send(body: bytes, flags: int, *, with_nexthop: bool) -> bytes:
    """The message about a route as the kernel takes it back: without the route's use, and what its link does.

    Beside the number of a nexthop object the kernel lists what that says, and refuses it.
    """
    header = body[:7] + bytes((UNICAST if with_nexthop else body[7],)) + struct.pack("=I", flags & RTNH_F_ONLINK)
    return header + strip_attributes(body, 12, (RTA_CACHEINFO, *(NEXT_HOP if with_nexthop else ())))[12:]


def _addresses(netlink: Netlink, family: Family) -> tuple[InterfaceAddress, ...]:
    return tuple(_address(family, body) for body in _listed(netlink, GET_ADDRESS, family, bytes(7)))


def _listed(netlink: Netlink, kind: int, family: Family, rest: bytes) -> list[bytes]:
    """What the kernel lists of a family; nothing when it hasn't got that family.

    Without IPv6 in the kernel it answers about addresses and routes with those of IPv4 (rtnl_dump_all), so that each
    answer is asked for its family.
    """
    number = PROTOCOL_FAMILY[family]
    try:
        return [body for body in netlink.dump(kind, bytes((number,)) + rest) if body[0] == number]
    except OSError as error:
        if error.errno in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
            return []
        raise


def _address(family: Family, body: bytes) -> InterfaceAddress:
    """ifaddrmsg and its attributes; with a peer on the other end, IFA_ADDRESS is the peer's."""
    _, bits, _, scope, index = struct.unpack_from("=4BI", body)
    found = parse_attributes(body, 8)
    own = found[IFA_LOCAL] if IFA_LOCAL in found else found[IFA_ADDRESS]
    is_global = scope == GLOBAL and (family == 6 or own[:2] != LINK_LOCAL4)
    return InterfaceAddress(_name(index), family, int.from_bytes(own, "big"), bits, is_global, index == LOOPBACK_INDEX)


def _number(found: dict[int, bytes], kind: int, otherwise: int = 0) -> int:
    return int.from_bytes(found[kind], sys.byteorder) if kind in found else otherwise


def _block(family: Family, body: bytes, bits: int) -> Cidr:
    """The kernel keeps what follows the prefix of a policy rule's block as it was given."""
    return enclosing_cidr(family, int.from_bytes(body, "big"), bits)


def _address_text(family: Family, body: bytes) -> str:
    return format_address(family, int.from_bytes(body, "big"))


def _name(index: int) -> str:
    """The name of an interface; empty for none, and for one that went away meanwhile and took its routes along."""
    try:
        return if_indextoname(index) if index else ""
    except OSError:
        return ""
