"""Read the policy rules, routes and addresses of the current network namespace over netlink.

This is much faster than running ``ip -json`` and parsing its output.
"""

from __future__ import annotations

import errno
import struct
import sys
from socket import if_indextoname

from meshnet.core.kernel.netlink.client import (
    PROTOCOL_FAMILY,
    ROUTE,
    Netlink,
    attribute,
    decode_string,
    parse_attributes,
    strip_attributes,
)
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family, enclosing_cidr, format_address
from meshnet.core.model.errors import ToolError
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.names import (
    FALLBACK_PRIORITY,
    KERNEL_PROTOCOL,
    LINK_TABLES,
    NEXT_HOP_BASE,
    ROUTE_PROTOCOL,
    RULE_PRIORITY,
)
from meshnet.core.model.routing import ACTIONS, DEFAULT_METRIC, DEFAULT_TABLE, LOCAL_TABLE, TYPES, PolicyRule, Route
from meshnet.core.model.value import rare_value

# From linux/rtnetlink.h and linux/if_addr.h.
GET_ADDRESS = 22
GET_ROUTE = 26
GET_RULE = 34
RTA_DST = 1
RTA_OIF = 4
RTA_GATEWAY = 5
RTA_PRIORITY = 6
RTA_PREFSRC = 7
RTA_MULTIPATH = 9
RTA_SRC = 2
RTA_CACHEINFO = 12
RTA_TABLE = 15
RTA_SPORT = 28
RTA_VIA = 18
RTA_PREF = 20
RTA_ENCAP_TYPE = 21
RTA_ENCAP = 22
RTA_NH_ID = 30
IFA_ADDRESS = 1
IFA_LOCAL = 2
IFA_F_UNWANTED = 0x08 | 0x20  # IFA_F_DADFAILED and IFA_F_DEPRECATED
IFA_F_TENTATIVE = 0x40
RTM_F_FIB_MATCH = 0x2000

# Header layouts. struct fib_rule_hdr has the same size and flags offset as struct rtmsg.
RTMSG_SIZE = 12
IFADDRMSG_SIZE = 8
RTM_TABLE_OFFSET = 4
RTM_PROTOCOL_OFFSET = 5
RTM_TYPE_OFFSET = 7
RTM_FLAGS_OFFSET = 8

FRA_DST = 1
FRA_SRC = 2
FRA_IIFNAME = 3
FRA_PRIORITY = 6
FRA_FWMARK = 10
FRA_SUPPRESS_PREFIXLEN = 14
FRA_TABLE = 15
FRA_FWMASK = 16
FRA_OIFNAME = 17
FRA_PROTOCOL = 21
FRA_GOTO = 4
FRA_UID_RANGE = 20
FRA_IP_PROTO = 22
FRA_SPORT_RANGE = 23
FRA_DPORT_RANGE = 24
FRA_FLOW = 11
FRA_PAD = 18
FRA_SPORT_MASK = 28
FRA_DPORT_MASK = 29
FR_ACT_TO_TBL = 1
FIB_RULE_INVERT = 0x2
UNSET = 0xFFFFFFFF
"""From linux/fib_rules.h."""

SIMPLE_RULE_ATTRS = {
    FRA_PRIORITY, FRA_FWMARK, FRA_FWMASK, FRA_TABLE, FRA_PROTOCOL, FRA_SUPPRESS_PREFIXLEN,
    FRA_SRC, FRA_IIFNAME, FRA_SPORT_RANGE, FRA_DPORT_RANGE,
}  # fmt: skip
SIMPLE_ROUTE_ATTRS = {RTA_DST, RTA_OIF, RTA_PRIORITY, RTA_TABLE, RTA_PREF, RTA_CACHEINFO}
"""The attributes that the kernel reports for meshnet's own policy rules and routes."""

KNOWN_RULE_ATTRS = SIMPLE_RULE_ATTRS | {
    FRA_DST, FRA_OIFNAME, FRA_GOTO, FRA_UID_RANGE, FRA_IP_PROTO,
    FRA_FLOW, FRA_PAD,  # these two don't affect the choice of route
}  # fmt: skip

NEXT_HOP_ATTRS = (RTA_OIF, RTA_GATEWAY, RTA_MULTIPATH, RTA_VIA, RTA_ENCAP_TYPE, RTA_ENCAP)

LOOPBACK_INDEX = 1
"""The index of ``lo`` in every namespace (LOOPBACK_IFINDEX)."""

GLOBAL = 0
LINK = 253
HOST = 254
SCOPE = {4: HOST, 6: GLOBAL}
"""The scope of a local route: RT_SCOPE_HOST for IPv4. IPv6 routes always have RT_SCOPE_UNIVERSE."""

RTNH_F_ONLINK = 4

# RTN_UNICAST, RTN_LOCAL and RT_TABLE_MAIN.
UNICAST = 1
LOCAL = 2
MAIN = 254

LINK_LOCAL4 = bytes((169, 254))
"""RFC 3927. Pods in IPv6 clusters use such an address for IPv4 egress. It has global scope but is unreachable."""


@rare_value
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


@rare_value
class RoutingState:
    """The policy rules and routes of one family. ``loopback`` lists the addresses on ``lo`` in CIDR notation."""

    rules: tuple[PolicyRule, ...] = ()
    routes: tuple[Route, ...] = ()
    loopback: tuple[str, ...] = ()


def read_routing(family: Family, protocol: int = 0, with_kernel_tag: bool = False) -> RoutingState:
    """Return the policy rules, the routes in all tables, and the addresses on ``lo``.

    If ``protocol`` is not 0, return only the rules and routes with that protocol number, as in ``ip route show proto``.
    ``with_kernel_tag`` takes those with KERNEL_PROTOCOL too, but never for the kernel's own tables.
    Raises ToolError on failure.
    """
    try:
        with Netlink(ROUTE, f"IPv{family} rules and routes") as netlink:
            # The policy rules are only a consistent snapshot if they all arrive in one datagram. A socket's first dump
            # uses smaller datagrams, so dump the addresses before the rules.
            all_addresses = _dump_addresses(netlink, family)
            rules = [
                parse_rule(family, body)
                for body in _dump_family(netlink, GET_RULE, family, bytes(RTMSG_SIZE))
                if not (with_kernel_tag and _is_kernels_own_rule(body))
            ]
            # Let the kernel filter by protocol, because a router may have a million routes.
            protocols = (protocol, KERNEL_PROTOCOL) if protocol and with_kernel_tag else (protocol,)
            route_messages = [
                body
                for number in protocols
                for body in _dump_family(netlink, GET_ROUTE, family, header=struct.pack("=5xB6x", number))
                if number in (0, body[RTM_PROTOCOL_OFFSET])  # older kernels don't filter
                and not (with_kernel_tag and _is_kernels_own_route(body))
            ]
    except OSError as error:
        raise ToolError(f"cannot read IPv{family} rules and routes: {error.strerror}") from error
    if protocol:  # the kernel never filters policy rules
        rules = [rule for rule in rules if rule.protocol == protocol or (with_kernel_tag and has_kernel_tag(rule))]
    return RoutingState(
        tuple(rules),
        tuple(parse_route(family, body) for body in route_messages),
        tuple(str(address) for address in all_addresses if address.on_loopback),
    )


def _is_kernels_own_rule(rule: bytes) -> bool:
    attrs = parse_attributes(rule, RTMSG_SIZE)
    is_own_table = DEFAULT_TABLE <= _int_attribute(attrs, FRA_TABLE) <= LOCAL_TABLE
    return is_own_table and _int_attribute(attrs, FRA_PROTOCOL) == KERNEL_PROTOCOL


def _is_kernels_own_route(route: bytes) -> bool:
    """A table above 255 appears as 252 here."""
    return route[RTM_PROTOCOL_OFFSET] == KERNEL_PROTOCOL and route[RTM_TABLE_OFFSET] >= DEFAULT_TABLE


def policy_rules(family: Family) -> list[PolicyRule]:
    """Return all policy rules of one family. Raises ToolError on failure."""
    try:
        with Netlink(ROUTE, f"IPv{family} rules") as netlink:
            return [parse_rule(family, body) for body in _dump_family(netlink, GET_RULE, family, bytes(RTMSG_SIZE))]
    except OSError as error:
        raise ToolError(f"cannot read IPv{family} rules: {error.strerror}") from error


def has_kernel_tag(rule: PolicyRule) -> bool:
    """Return whether a rule looks like those that meshnet adds under systemd. Its table decides whether it is one."""
    has_own_priority = 0 < rule.priority <= RULE_PRIORITY + 1 or rule.priority == FALLBACK_PRIORITY
    return rule.protocol == KERNEL_PROTOCOL and has_own_priority and not rule.message


def addresses(family: Family) -> tuple[InterfaceAddress, ...]:
    """Return the addresses of one family on all interfaces. Raises ToolError on failure."""
    try:
        with Netlink(ROUTE, f"IPv{family} addresses") as netlink:
            return _dump_addresses(netlink, family)
    except OSError as error:
        raise ToolError(f"cannot read IPv{family} addresses: {error.strerror}") from error


def source_address_for(netlink: Netlink, family: Family, address: int) -> int | None:
    """Return the source address for reaching ``address``, like ``ip route get``, or None if there is no route."""
    route = _look_up(netlink, family, address)
    return route.source if route else None


def future_source_for(netlink: Netlink, address: int) -> int | None:
    """Return the tentative IPv6 address that will be the source for ``address`` once it is usable, or None.

    The kernel prefers an address of the outgoing interface, unless the route names another (RFC 6724, rule 5).
    """
    header = struct.pack("=BB6xI", PROTOCOL_FAMILY[6], ADDRESS_BITS[6], RTM_F_FIB_MATCH)
    error_number, route = netlink.request(GET_ROUTE, flags=0, body=header + attribute(RTA_DST, address.to_bytes(16)))
    attrs = {} if error_number else parse_attributes(route, RTMSG_SIZE)
    if RTA_OIF not in attrs or RTA_PREFSRC in attrs:
        return None
    candidates = []
    for body in _dump_family(netlink, GET_ADDRESS, 6, header=bytes(IFADDRMSG_SIZE)):
        _, _, flags, scope, index = struct.unpack_from("=4BI", body)
        if index == _int_attribute(attrs, RTA_OIF) and scope == GLOBAL and not flags & IFA_F_UNWANTED:
            candidates.append((_parse_address(6, body).number, flags))
    if not candidates:
        return None
    closest, flags = min(candidates, key=lambda candidate: candidate[0] ^ address)  # the longest common prefix
    return closest if flags & IFA_F_TENTATIVE else None


def route_to(family: Family, address: int) -> Route | None:
    """Return the route that the kernel chooses for ``address``, or None if there is none."""
    with Netlink(ROUTE, f"IPv{family} routes") as netlink:
        return _look_up(netlink, family, address)


def has_route_from(netlink: Netlink, family: Family, source: bytes, source_port: int, destination: bytes) -> bool:
    """Return whether a socket with this address and port has a route to ``destination``."""
    selectors = attribute(RTA_SRC, source) + attribute(RTA_SPORT, source_port.to_bytes(2, "big"))
    return _look_up(netlink, family, int.from_bytes(destination, "big"), selectors) is not None


def _look_up(netlink: Netlink, family: Family, address: int, selectors: bytes = b"") -> Route | None:
    bits = ADDRESS_BITS[family]
    header = struct.pack("=BBB9x", PROTOCOL_FAMILY[family], bits, bits if selectors else 0)  # struct rtmsg
    destination = attribute(RTA_DST, address.to_bytes(bits // 8, "big"))
    error_number, route = netlink.request(GET_ROUTE, flags=0, body=header + destination + selectors)
    return None if error_number else parse_route(family, route)


def parse_rule(family: Family, body: bytes) -> PolicyRule:
    """Parse a policy rule message (see fib_nl_fill_rule in net/core/fib_rules.c).

    For rules more complex than meshnet's own, the raw message is kept, so that they can be deleted or restored.
    """
    _, destination_prefix, source_prefix, tos, table, _, _, action, flags = struct.unpack_from("=8BI", body)
    attrs = parse_attributes(body, RTMSG_SIZE)
    inverted = bool(flags & FIB_RULE_INVERT)
    fwmark = _int_attribute(attrs, FRA_FWMARK)
    mark = None
    if FRA_FWMARK in attrs or FRA_FWMASK in attrs:
        mask = _int_attribute(attrs, FRA_FWMASK, default=FULL_MASK)
        mark = Mark(fwmark & mask, mask)
    suppress_prefix = _int_attribute(attrs, FRA_SUPPRESS_PREFIXLEN, default=UNSET)
    full_port_masks = {kind for kind in (FRA_SPORT_MASK, FRA_DPORT_MASK) if _int_attribute(attrs, kind) == 0xFFFF}
    source = _decode_cidr(family, attrs[FRA_SRC], source_prefix) if FRA_SRC in attrs else None
    incoming = decode_string(attrs.get(FRA_IIFNAME, b""))
    selects_replies = attrs.keys() & {FRA_SRC, FRA_SPORT_RANGE, FRA_DPORT_RANGE}
    is_mark_rule = mark is not None and mark.number == fwmark and not selects_replies
    is_reply_rule = mark is None and (source is None or source.network == int.from_bytes(attrs[FRA_SRC], "big"))
    is_simple = (
        attrs.keys() - full_port_masks <= SIMPLE_RULE_ATTRS
        and action == FR_ACT_TO_TBL
        and not (tos or inverted)
        and suppress_prefix == UNSET
        and ((is_mark_rule and not incoming) or (is_reply_rule and incoming == "lo"))
    )
    return PolicyRule(
        family,
        mark,
        _int_attribute(attrs, FRA_TABLE, default=table),
        _int_attribute(attrs, FRA_PRIORITY),
        _int_attribute(attrs, FRA_PROTOCOL),
        source,
        _decode_cidr(family, attrs[FRA_DST], destination_prefix) if FRA_DST in attrs else None,
        incoming,
        decode_string(attrs.get(FRA_OIFNAME, b"")),
        inverted,
        message=b"" if is_simple else _rule_as_request(body, flags, has_priority=FRA_PRIORITY in attrs),
        uids=_range_attribute(attrs, FRA_UID_RANGE, "=II"),
        ip_protocol=_int_attribute(attrs, FRA_IP_PROTO),
        source_ports=_range_attribute(attrs, FRA_SPORT_RANGE, "=HH"),
        ports=_range_attribute(attrs, FRA_DPORT_RANGE, "=HH"),
        tos=tos,
        action=ACTIONS.get(action, "blackhole"),  # as in fib4_rule_action
        goto=_int_attribute(attrs, FRA_GOTO) or None,
        suppress_prefix=None if suppress_prefix == UNSET else suppress_prefix,
        unknown_attributes=tuple(sorted(attrs.keys() - KNOWN_RULE_ATTRS - full_port_masks)),
    )


def _rule_as_request(body: bytes, flags: int, *, has_priority: bool) -> bytes:
    """Convert a dumped policy rule into the body of a request to add or delete it."""
    request_flags = flags & FIB_RULE_INVERT  # the other flags only report status
    request = body[:RTM_FLAGS_OFFSET] + struct.pack("=I", request_flags) + body[RTMSG_SIZE:]
    if not has_priority:  # a dump omits priority 0, but in a request, an omitted priority means "any"
        request += attribute(FRA_PRIORITY, struct.pack("=I", 0))
    return request


def parse_route(family: Family, body: bytes) -> Route:
    """Parse a route message (see fib_dump_info and rt6_fill_node in the kernel).

    A route such as meshnet adds is fully described by its parsed fields. Any other route also keeps the raw
    message, so that it can be deleted or restored exactly.
    """
    _, prefix, source_prefix, tos, table, protocol, scope, route_type, flags = struct.unpack_from("=8BI", body)
    attrs = parse_attributes(body, RTMSG_SIZE)
    interface_index = _int_attribute(attrs, RTA_OIF)
    kind = TYPES.get(route_type, str(route_type))
    is_local = kind == "local" and scope == SCOPE[family] and interface_index == LOOPBACK_INDEX
    table = _int_attribute(attrs, RTA_TABLE, default=table)
    has_way_out = RTA_GATEWAY in attrs or (table in LINK_TABLES and RTA_OIF in attrs)
    is_reply_route = protocol in (ROUTE_PROTOCOL, KERNEL_PROTOCOL) and route_type == UNICAST and has_way_out
    next_hop = _int_attribute(attrs, RTA_NH_ID)
    next_hop = next_hop if is_reply_route and NEXT_HOP_BASE <= next_hop <= NEXT_HOP_BASE + 0xFFFF else 0
    other_attrs = attrs.keys() - ({RTA_GATEWAY, RTA_NH_ID} if next_hop else {RTA_GATEWAY})
    has_simple_form = (is_local and RTA_GATEWAY not in attrs) or (is_reply_route and not flags & RTNH_F_ONLINK)
    is_simple = has_simple_form and not (source_prefix or tos) and other_attrs <= SIMPLE_ROUTE_ATTRS
    raw_message = b"" if is_simple else _route_as_request(body, flags, with_nexthop=RTA_NH_ID in attrs)
    metric = _int_attribute(attrs, RTA_PRIORITY)
    return Route(
        _decode_cidr(family, attrs.get(RTA_DST, bytes(ADDRESS_BITS[family] // 8)), prefix),
        table,
        protocol,
        kind,
        _interface_name(interface_index),
        _decode_address(family, attrs[RTA_GATEWAY]) if RTA_GATEWAY in attrs else "",
        0 if metric == DEFAULT_METRIC[family] else metric,
        raw_message,
        int.from_bytes(attrs[RTA_PREFSRC], "big") if RTA_PREFSRC in attrs else None,
        next_hop if is_simple else 0,
    )


def _route_as_request(body: bytes, flags: int, *, with_nexthop: bool) -> bytes:
    """Convert a dumped route into the body of an add or delete request, by removing statistics and status flags.

    Set ``with_nexthop`` if the route uses a nexthop object (``ip nexthop``). The gateway and interface are then removed
    too, because the kernel rejects them in combination with a nexthop object.
    """
    route_type = UNICAST if with_nexthop else body[RTM_TYPE_OFFSET]
    header = body[:RTM_TYPE_OFFSET] + bytes((route_type,)) + struct.pack("=I", flags & RTNH_F_ONLINK)
    unwanted = (RTA_CACHEINFO, *(NEXT_HOP_ATTRS if with_nexthop else ()))
    return header + strip_attributes(body, RTMSG_SIZE, unwanted)[RTMSG_SIZE:]


def _dump_addresses(netlink: Netlink, family: Family) -> tuple[InterfaceAddress, ...]:
    messages = _dump_family(netlink, GET_ADDRESS, family, header=bytes(IFADDRMSG_SIZE))
    return tuple(_parse_address(family, body) for body in messages)


def _dump_family(netlink: Netlink, message_type: int, family: Family, header: bytes) -> list[bytes]:
    """Dump the rules, routes or addresses of one family. Return [] if the kernel does not support the family."""
    family_byte = bytes((PROTOCOL_FAMILY[family],))  # the first byte of every request and reply
    try:
        replies = netlink.dump(message_type, family_byte + header[1:])
        # A kernel without IPv6 answers an IPv6 request with IPv4 entries (rtnl_dump_all), so filter them out.
        return [body for body in replies if body.startswith(family_byte)]
    except OSError as error:
        if error.errno in (errno.EAFNOSUPPORT, errno.EOPNOTSUPP):
            return []
        raise


def _parse_address(family: Family, body: bytes) -> InterfaceAddress:
    """Parse an address message. IFA_LOCAL is preferred, because IFA_ADDRESS is the peer on point-to-point links."""
    _, prefix, _, scope, index = struct.unpack_from("=4BI", body)
    attrs = parse_attributes(body, IFADDRMSG_SIZE)
    packed = attrs[IFA_LOCAL] if IFA_LOCAL in attrs else attrs[IFA_ADDRESS]
    is_ipv4_link_local = family == 4 and packed.startswith(LINK_LOCAL4)
    is_global = scope == GLOBAL and not is_ipv4_link_local
    on_loopback = index == LOOPBACK_INDEX
    return InterfaceAddress(
        _interface_name(index), family, int.from_bytes(packed, "big"), prefix, is_global, on_loopback
    )


def _int_attribute(attrs: dict[int, bytes], kind: int, default: int = 0) -> int:
    return int.from_bytes(attrs[kind], sys.byteorder) if kind in attrs else default


def _range_attribute(attrs: dict[int, bytes], kind: int, layout: str) -> tuple[int, int] | None:
    return struct.unpack(layout, attrs[kind]) if kind in attrs else None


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
