"""Ask the kernel which route a sender's packet would take, and give the proxy's sockets the same one.

No socket can pose as another user or as arriving traffic. So a policy rule sends the proxy to the sender's table. It
matches only the proxy's sockets with one mark that are bound to one interface, and is harmless while there are none.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
from typing import NamedTuple

from meshnet.core.kernel.netlink import rtnetlink as rt
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, attribute, text_attribute
from meshnet.core.kernel.netlink.routes import CREATE, EXCLUSIVE, NEW_RULE, apply_changes
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import MARK_MASK, ROUTE_PROTOCOL
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.routing import PolicyRule, Route, RoutingChange

PROTOCOL = ROUTE_PROTOCOL + 2
"""With the specs' own number, these rules would be drift."""

MARKS = range(0x5C0, 0x600)
RTA_IIF = 3
RTA_MARK = 16
RTA_UID = 25
RTA_IP_PROTO = 27
RTA_DPORT = 29
RTM_F_LOOKUP_TABLE = 0x1000


class Origin(NamedTuple):
    """What routing knows about a packet's sender. ``arrival`` and ``device`` are interfaces, or empty."""

    uid: int = PROXY_ID
    arrival: str = ""
    source: int | None = None
    mark: int = 0
    device: str = ""


def find_route(netlink: Netlink, origin: Origin, family: Family, address: int, protocol: int, port: int) -> Route:
    """Return the route of a TCP or UDP packet, with the table that has it. Raises OSError if there is none."""
    bits = ADDRESS_BITS[family]
    flags = RTM_F_LOOKUP_TABLE if family == 4 else 0
    body = struct.pack("=BBB5xI", PROTOCOL_FAMILY[family], bits, 0 if origin.source is None else bits, flags)
    body += attribute(rt.RTA_DST, address.to_bytes(bits // 8)) + _number(RTA_MARK, origin.mark)
    body += attribute(RTA_IP_PROTO, bytes((protocol,))) + attribute(RTA_DPORT, port.to_bytes(2))
    body += _number(RTA_UID, origin.uid)
    if origin.source is not None:
        body += attribute(rt.RTA_SRC, origin.source.to_bytes(bits // 8))
    for kind, interface in ((RTA_IIF, origin.arrival), (rt.RTA_OIF, origin.device)):
        body += _number(kind, socket.if_nametoindex(interface)) if interface else b""
    code, reply = netlink.request(rt.GET_ROUTE, 0, body)
    if code:
        code = errno.ENETUNREACH if code == errno.EINVAL else code  # a blackhole
        raise OSError(code, os.strerror(code))
    return rt.parse_route(family, reply)


def forwarding_interface(flow: Flow) -> str:
    """Return the interface through which an arriving TCP or UDP flow would leave, or "" if it has no route."""
    origin = Origin(0, flow.interface, flow.source, flow.mark)
    protocol = socket.IPPROTO_TCP if flow.transport == "tcp" else socket.IPPROTO_UDP
    with contextlib.suppress(OSError), Netlink(ROUTE, "routes") as netlink:
        return find_route(netlink, origin, flow.family, flow.destination, protocol, flow.port).device
    return ""


def mark_for(family: Family, route: Route) -> int:
    """Return the mark that leads to a route's table on its interface, or one that is free for that."""
    rules = [rule for rule in _own_rules(family) if rule.outgoing == route.device]
    tables = {rule.mark.number: rule.table for rule in rules if rule.mark}
    candidates = (MARKS[(route.table + step) % len(MARKS)] for step in range(len(MARKS)))
    for mark in candidates:
        if tables.get(mark, route.table) == route.table:
            return mark
    raise OSError(f"senders use more than {len(MARKS)} routing tables for {route.device}")


def add_proxy_rule(netlink: Netlink, family: Family, route: Route, mark: int) -> None:
    """Send the proxy's sockets with this mark to the route's table, before any other rule. Raises OSError."""
    marked = (rule for rule in _own_rules(family) if rule.mark and rule.mark.number == mark)
    earlier = [rule for rule in marked if rule.outgoing == route.device]
    selector = text_attribute(rt.FRA_OIFNAME, route.device) + _number(rt.FRA_FWMARK, mark)
    selector += _number(rt.FRA_FWMASK, MARK_MASK)
    # A closed socket's last ACK is routed as root's, and IPv6 would let it leave by another interface than its own.
    uids = (PROXY_ID, 0) if family == 6 else (PROXY_ID,)
    for uid in uids:
        if _add_rule(netlink, family, route.table, uid, selector):
            apply_changes(RoutingChange("del", rule) for rule in earlier if rule.uids == (uid, uid))


def add_reverse_rule(netlink: Netlink, table: int, source: int) -> None:
    """Let replies to an IPv4 address pass a strict rp_filter, which routes back from it as root. Raises OSError."""
    if not any(rule.source and (rule.source.network, rule.table) == (source, table) for rule in _own_rules(4)):
        selector = attribute(rt.FRA_SRC, source.to_bytes(4)) + text_attribute(rt.FRA_IIFNAME, "lo")
        _add_rule(netlink, 4, table, 0, selector, ADDRESS_BITS[4])


def clear() -> None:
    """Delete these rules from the current namespace."""
    if rules := [*_own_rules(4), *_own_rules(6)]:
        apply_changes(RoutingChange("del", rule) for rule in rules)


def _own_rules(family: Family) -> list[PolicyRule]:
    return [rule for rule in rt.policy_rules(family) if rule.protocol == PROTOCOL]


def _add_rule(netlink: Netlink, family: Family, table: int, uid: int, selector: bytes, source_bits: int = 0) -> bool:
    """Return whether the rule is new. It comes just before the others, so that later ones still find room above it."""
    others = (rule.priority for rule in rt.policy_rules(family) if rule.priority and rule.protocol != PROTOCOL)
    body = struct.pack("=BxB4xB4x", PROTOCOL_FAMILY[family], source_bits, rt.FR_ACT_TO_TBL) + selector
    body += _number(rt.FRA_TABLE, table) + _number(rt.FRA_PRIORITY, min(others, default=1) - 1)
    body += attribute(rt.FRA_UID_RANGE, struct.pack("=II", uid, uid)) + attribute(rt.FRA_PROTOCOL, bytes((PROTOCOL,)))
    code, _ = netlink.request(NEW_RULE, CREATE | EXCLUSIVE, body)
    if code not in (0, errno.EEXIST):
        raise OSError(f"cannot add a policy rule for table {table}: {os.strerror(code).lower()}")
    return not code


def _number(kind: int, number: int) -> bytes:
    return attribute(kind, struct.pack("=I", number))
