"""Policy rules that give single flows a route of their own, and leave all other traffic alone."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, attribute, kernel_error
from meshnet.core.kernel.netlink.routes import CREATE, NEW_ROUTE, NEW_RULE, apply_changes
from meshnet.core.kernel.netlink.rtnetlink import FRA_DPORT_RANGE, FRA_IP_PROTO, FRA_SPORT_RANGE
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.names import ROUTE_PROTOCOL, RULE_PRIORITY
from meshnet.core.model.routing import PolicyRule, Route, RoutingChange

PROTOCOL = ROUTE_PROTOCOL + 1  # with the spec's own number, diff and cni repair would report these entries as drift
PRIORITY = RULE_PRIORITY + 1  # marked packets must still take the spec's route
TABLES = range(0x6D6E0000, 0x6D6E1000)
DELETE_RULE = 33  # linux/rtnetlink.h


def add_table(family: Family, table: int, interface: str, gateway: int | None) -> None:
    """Give one of TABLES a default route, in the current namespace."""
    header = struct.pack("=B4xBxBI", PROTOCOL_FAMILY[family], PROTOCOL, rtnetlink.UNICAST, 0)
    attributes = attribute(rtnetlink.RTA_TABLE, struct.pack("=I", table)) + attribute(
        rtnetlink.RTA_OIF, struct.pack("=I", socket.if_nametoindex(interface))
    )
    if gateway is not None:
        attributes += attribute(rtnetlink.RTA_GATEWAY, gateway.to_bytes(ADDRESS_BITS[family] // 8))
    _create(NEW_ROUTE, header + attributes)


def transport_selector(family: Family, transport: str, source_ports: tuple[int, int], port: int) -> bytes:
    """Return a selector for ``add_rule``. ``source_ports`` is (first, last). ICMP ignores the ports."""
    if transport == "icmp":
        return attribute(FRA_IP_PROTO, bytes([socket.IPPROTO_ICMP if family == 4 else socket.IPPROTO_ICMPV6]))
    return (
        attribute(FRA_IP_PROTO, bytes([socket.IPPROTO_TCP if transport == "tcp" else socket.IPPROTO_UDP]))
        + _port_range(FRA_SPORT_RANGE, *source_ports)
        + _port_range(FRA_DPORT_RANGE, port, port)
    )


def _port_range(attribute_type: int, first: int, last: int) -> bytes:
    # The kernel refuses port 65535 in a rule. The flow's other port still identifies it.
    return attribute(attribute_type, struct.pack("=HH", first, last)) if last < 0xFFFF else b""


def early_priority(family: Family) -> int:
    """Return a priority before other programs' rules, unless the spec's own rule must stay ahead of it."""
    priorities = {rule.priority for rule in rtnetlink.read_routing(family).rules}
    is_overtaken = any(0 < priority < PRIORITY for priority in priorities)
    return 1 if is_overtaken and RULE_PRIORITY not in priorities else PRIORITY


def add_rule(
    family: Family, table: int, source: int, destination: int, selector: bytes, priority: int = PRIORITY
) -> None:
    """Use ``table`` for packets between two addresses. An empty selector matches every protocol and port."""
    _create(NEW_RULE, _encode_rule(family, table, source, destination, priority) + selector)


def first_rule(
    family: Family, table: int, source: int, destination: int, selector: bytes
) -> AbstractContextManager[None]:
    """Keep a rule as ``add_rule`` makes it, but before those of other programs."""
    return _temporary_rule(_encode_rule(family, table, source, destination, priority=0) + selector)


def first_rule_for_mark(family: Family, table: int, mark: int) -> AbstractContextManager[None]:
    """Keep a rule that uses ``table`` for packets with exactly this mark, before those of other programs."""
    return _temporary_rule(
        struct.pack("=B6xB4x", PROTOCOL_FAMILY[family], rtnetlink.FR_ACT_TO_TBL)
        + attribute(rtnetlink.FRA_FWMARK, struct.pack("=I", mark))
        + _lookup(table, priority=0)
    )


@contextmanager
def _temporary_rule(body: bytes) -> Iterator[None]:
    _create(NEW_RULE, body)
    try:
        yield
    finally:
        with Netlink(ROUTE, "routing") as netlink:
            netlink.request(DELETE_RULE, 0, body)  # if this fails, ``clear`` reports it


def _encode_rule(family: Family, table: int, source: int, destination: int, priority: int) -> bytes:
    bits = ADDRESS_BITS[family]
    return (
        struct.pack("=BBB4xB4x", PROTOCOL_FAMILY[family], bits, bits, rtnetlink.FR_ACT_TO_TBL)
        + attribute(rtnetlink.FRA_SRC, source.to_bytes(bits // 8))
        + attribute(rtnetlink.FRA_DST, destination.to_bytes(bits // 8))
        + _lookup(table, priority)
    )


def _lookup(table: int, priority: int) -> bytes:
    return (
        attribute(rtnetlink.FRA_TABLE, struct.pack("=I", table))
        + attribute(rtnetlink.FRA_PRIORITY, struct.pack("=I", priority))
        + attribute(rtnetlink.FRA_PROTOCOL, bytes([PROTOCOL]))
    )


def clear() -> None:
    """Delete these rules and routes from the current namespace, including those that a killed process left."""
    for state in (rtnetlink.read_routing(4, PROTOCOL), rtnetlink.read_routing(6, PROTOCOL)):
        entries: tuple[PolicyRule | Route, ...] = (*state.rules, *state.routes)
        apply_changes(RoutingChange("del", entry) for entry in entries if entry.table in TABLES)


def _create(message_type: int, body: bytes) -> None:
    with Netlink(ROUTE, "routing") as netlink:
        code, _ = netlink.request(message_type, CREATE, body)
    if code:
        raise kernel_error(code, "adding a policy route for the probes")
