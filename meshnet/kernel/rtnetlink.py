"""Read the policy rules, routes and addresses of the current network namespace over netlink.

Running ``ip -json`` and parsing its output would take longer than the whole rest of a no-op apply.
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
"""From linux/rtnetlink.h and linux/if_addr.h."""

RTMSG_SIZE, IFADDRMSG_SIZE = 12, 8
RTM_PROTOCOL_OFFSET, RTM_TYPE_OFFSET, RTM_FLAGS_OFFSET = 5, 7, 8
"""Header layouts. struct fib_rule_hdr has the same size and flags offset as struct rtmsg."""

FRA_DST, FRA_SRC, FRA_IIFNAME, FRA_PRIORITY, FRA_FWMARK, FRA_SUPPRESS_PREFIXLEN = 1, 2, 3, 6, 10, 14
FRA_TABLE, FRA_FWMASK, FRA_OIFNAME, FRA_PROTOCOL = 15, 16, 17, 21
FR_ACT_TO_TBL = 1
FIB_RULE_INVERT = 0x2
"""From linux/fib_rules.h."""

SIMPLE_RULE_ATTRS = {FRA_PRIORITY, FRA_FWMARK, FRA_FWMASK, FRA_TABLE, FRA_PROTOCOL, FRA_SUPPRESS_PREFIXLEN}
SIMPLE_ROUTE_ATTRS = {RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTA_PREF, RTA_CACHEINFO}
"""The attributes that the kernel reports for meshnet's own fwmark rules and local routes."""

NEXT_HOP_ATTRS = (RTA_OIF, RTA_GATEWAY, RTA_MULTIPATH, RTA_VIA, RTA_ENCAP_TYPE, RTA_ENCAP)

LOOPBACK_INDEX = 1
"""The index of ``lo`` in every namespace (LOOPBACK_IFINDEX)."""

GLOBAL, HOST = 0, 254
SCOPE = {4: HOST, 6: GLOBAL}
"""The scope of a local route: RT_SCOPE_HOST for IPv4. IPv6 routes always have RT_SCOPE_UNIVERSE."""

RTNH_F_ONLINK = 4
UNICAST, MAIN = 1, 254
"""RTN_UNICAST and RT_TABLE_MAIN."""

DEFAULT_METRIC = {4: 0, 6: 1024}
"""The metric that the kernel assigns if none is given (IP6_RT_PRIO_USER in linux/ipv6_route.h)."""

LINK_LOCAL4 = bytes((169, 254))
"""RFC 3927. Pods in IPv6 clusters use such an address for IPv4 egress. It has global scope but is unreachable."""


@value
class InterfaceAddress:
    """An address assigned to the interface ``link``.

    ``number`` is the address as an integer. ``is_global`` means that it has global scope and is not link-local.
    """

    link: str
    family: Family
    number: int
    prefix: int
    is_global: bool
    on_loopback: bool

    @property
    def is_reachable(self) -> bool:
        """Whether other hosts can connect to this address."""
        return self.is_global and not self.on_loopback

    @property
    def subnet(self) -> Cidr:
        """The subnet that contains this address."""
        return enclosing_cidr(self.family, self.number, self.prefix)

    def __str__(self) -> str:
        return f"{format_address(self.family, self.number)}/{self.prefix}"


@value
class RoutingState:
    """The policy rules and routes of one family. ``loopback`` lists the addresses on ``lo`` in CIDR notation."""

    rules: tuple[PolicyRule, ...] = ()
    routes: tuple[Route, ...] = ()
    loopback: tuple[str, ...] = ()


def read_routing(family: Family, protocol: int = 0) -> RoutingState:
    """Return the policy rules, the routes in all tables, and the addresses on ``lo``.

    A non-zero ``protocol`` selects only rules and routes with that routing protocol number. Raises ToolError on
    failure.
    """
    try:
        with Netlink(ROUTE, f"IPv{family} rules and routes") as netlink:
            # Read addresses first. A socket's first dump is split into small datagrams, which could skip a rule.
            all_addresses = _dump_addresses(netlink, family)
            rules = [
                parse_rule(family, body) for body in _dump_family(netlink, GET_RULE, family, bytes(RTMSG_SIZE - 1))
            ]
            # Let the kernel filter by protocol, because a router may have a million routes.
            routes = _dump_family(netlink, GET_ROUTE, family, struct.pack("=4xB6x", protocol))
    except OSError as error:
        raise ToolError(f"cannot read IPv{family} rules and routes: {error.strerror}") from error
    return RoutingState(
        tuple(rule for rule in rules if protocol in (0, rule.protocol)),
        tuple(parse_route(family, body) for body in routes if protocol in (0, body[RTM_PROTOCOL_OFFSET])),
        tuple(str(address) for address in all_addresses if address.on_loopback),
    )


def addresses(family: Family) -> tuple[InterfaceAddress, ...]:
    """Return the addresses of one family on all interfaces. Raises ToolError on failure."""
    try:
        with Netlink(ROUTE, f"IPv{family} addresses") as netlink:
            return _dump_addresses(netlink, family)
    except OSError as error:
        raise ToolError(f"cannot read IPv{family} addresses: {error.strerror}") from error


def source_address_for(netlink: Netlink, family: Family, address: int) -> int | None:
    """Return the source address that the socket's namespace uses to reach ``address``, or None without a route."""
    header = struct.pack("=8BI", PROTOCOL_FAMILY[family], ADDRESS_BITS[family], *bytes(6), 0)
    code, route = netlink.request(
        GET_ROUTE, 0, header + attribute(RTA_DST, address.to_bytes(ADDRESS_BITS[family] // 8, "big"))
    )
    source = parse_attributes(route, RTMSG_SIZE).get(RTA_PREFSRC)
    return None if code or source is None else int.from_bytes(source, "big")


def parse_rule(family: Family, body: bytes) -> PolicyRule:
    """Parse a policy rule message (see fib_nl_fill_rule in net/core/fib_rules.c).

    Anything other than a simple fwmark rule keeps its raw message, so that it can be deleted or restored exactly.
    """
    _, destination_prefix, source_prefix, tos, table, _, _, action, flags = struct.unpack_from("=8BI", body)
    attrs = parse_attributes(body, RTMSG_SIZE)
    # Make the message reusable as a request. Drop the flags that only report interface state, and make priority 0
    # explicit, because a request without a priority matches any rule.
    message = body[:RTM_FLAGS_OFFSET] + struct.pack("=I", flags & FIB_RULE_INVERT) + body[RTMSG_SIZE:]
    message += b"" if FRA_PRIORITY in attrs else attribute(FRA_PRIORITY, bytes(4))
    mark, fwmark = None, _int_attribute(attrs, FRA_FWMARK)
    if FRA_FWMARK in attrs or FRA_FWMASK in attrs:
        mask = _int_attribute(attrs, FRA_FWMASK, FULL_MASK)
        mark = Mark(fwmark & mask, mask)
    is_simple = (
        attrs.keys() <= SIMPLE_RULE_ATTRS
        and (tos, action, flags & FIB_RULE_INVERT) == (0, FR_ACT_TO_TBL, 0)
        and _int_attribute(attrs, FRA_SUPPRESS_PREFIXLEN, FULL_MASK) == FULL_MASK
        and mark is not None
        and mark.number == fwmark
    )
    return PolicyRule(
        family,
        mark,
        _int_attribute(attrs, FRA_TABLE, table),
        _int_attribute(attrs, FRA_PRIORITY),
        attrs.get(FRA_PROTOCOL, b"\0")[0],
        _decode_cidr(family, attrs[FRA_SRC], source_prefix) if FRA_SRC in attrs else None,
        _decode_cidr(family, attrs[FRA_DST], destination_prefix) if FRA_DST in attrs else None,
        decode_string(attrs.get(FRA_IIFNAME, b"")),
        decode_string(attrs.get(FRA_OIFNAME, b"")),
        bool(flags & FIB_RULE_INVERT),
        b"" if is_simple else message,
    )


def parse_route(family: Family, body: bytes) -> Route:
    """Parse a route message (see fib_dump_info and rt6_fill_node in the kernel).

    Anything other than a simple local route keeps its raw message, so that it can be deleted or restored exactly.
    """
    _, prefix, source_prefix, tos, table, protocol, scope, kind, flags = struct.unpack_from("=8BI", body)
    attrs = parse_attributes(body, RTMSG_SIZE)
    device = _int_attribute(attrs, RTA_OIF)
    is_local = (source_prefix, tos, kind, scope, device) == (0, 0, LOCAL, SCOPE[family], LOOPBACK_INDEX)
    metric = _int_attribute(attrs, RTA_PRIORITY)
    return Route(
        _decode_cidr(family, attrs.get(RTA_DST, bytes(ADDRESS_BITS[family] // 8)), prefix),
        _int_attribute(attrs, RTA_TABLE, table),
        protocol,
        kind,
        _interface_name(device),
        _decode_address(family, attrs[RTA_GATEWAY]) if RTA_GATEWAY in attrs else "",
        0 if metric == DEFAULT_METRIC[family] else metric,
        b""
        if is_local and attrs.keys() <= SIMPLE_ROUTE_ATTRS
        else _route_as_request(body, flags, with_nexthop=RTA_NH_ID in attrs),
    )


def _route_as_request(body: bytes, flags: int, *, with_nexthop: bool) -> bytes:
    """Convert a dumped route into a valid request by removing usage statistics and link state flags.

    For a route that uses a nexthop object, the dump has both the object's id and its contents. A request may only have
    the id.
    """
    route_type = UNICAST if with_nexthop else body[RTM_TYPE_OFFSET]
    header = body[:RTM_TYPE_OFFSET] + bytes((route_type,)) + struct.pack("=I", flags & RTNH_F_ONLINK)
    unwanted = (RTA_CACHEINFO, *(NEXT_HOP_ATTRS if with_nexthop else ()))
    return header + strip_attributes(body, RTMSG_SIZE, unwanted)[RTMSG_SIZE:]


def _dump_addresses(netlink: Netlink, family: Family) -> tuple[InterfaceAddress, ...]:
    return tuple(
        _parse_address(family, body) for body in _dump_family(netlink, GET_ADDRESS, family, bytes(IFADDRMSG_SIZE - 1))
    )


def _dump_family(netlink: Netlink, kind: int, family: Family, header_tail: bytes) -> list[bytes]:
    """Dump the entries of one family, or return [] if the kernel does not support it.

    ``header_tail`` is the request header after its first byte, the family. Replies are filtered on that byte, because a
    kernel without IPv6 responds with IPv4 entries instead (rtnl_dump_all).
    """
    socket_family = PROTOCOL_FAMILY[family]
    try:
        return [body for body in netlink.dump(kind, bytes((socket_family,)) + header_tail) if body[0] == socket_family]
    except OSError as error:
        if error.errno in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
            return []
        raise


def _parse_address(family: Family, body: bytes) -> InterfaceAddress:
    """Parse an address message. IFA_LOCAL is preferred, because IFA_ADDRESS is the peer on point-to-point links."""
    _, prefix, _, scope, index = struct.unpack_from("=4BI", body)
    attrs = parse_attributes(body, IFADDRMSG_SIZE)
    packed = attrs[IFA_LOCAL] if IFA_LOCAL in attrs else attrs[IFA_ADDRESS]
    is_global = scope == GLOBAL and (family == 6 or packed[:2] != LINK_LOCAL4)
    return InterfaceAddress(
        _interface_name(index), family, int.from_bytes(packed, "big"), prefix, is_global, index == LOOPBACK_INDEX
    )


def _int_attribute(attrs: dict[int, bytes], kind: int, default: int = 0) -> int:
    return int.from_bytes(attrs[kind], sys.byteorder) if kind in attrs else default


def _decode_cidr(family: Family, body: bytes, prefix: int) -> Cidr:
    """Decode a CIDR and clear its host bits, which the kernel preserves in policy rules."""
    return enclosing_cidr(family, int.from_bytes(body, "big"), prefix)


def _decode_address(family: Family, body: bytes) -> str:
    return format_address(family, int.from_bytes(body, "big"))


def _interface_name(index: int) -> str:
    """Return an interface's name, or "" if the index is 0 or the interface no longer exists."""
    try:
        return if_indextoname(index) if index else ""
    except OSError:
        return ""
