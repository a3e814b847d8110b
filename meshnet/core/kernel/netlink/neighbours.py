"""Read the kernel's neighbour table."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, parse_attributes
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.model.cidr import ADDRESS_BITS, Family, parse_address
from meshnet.core.model.observed.recording import Neighbour

GET_NEIGHBOUR = 30
NDMSG = struct.Struct("=B3xi4x")  # the family and the interface's index
NDA_DST = 1
NDA_LLADDR = 2
MAC_BYTES = 6
STATE = struct.Struct("=8xH")
INCOMPLETE_OR_FAILED = 0x01 | 0x20


def sender_mac(family: Family, address: int) -> str | None:
    """Return the MAC address that frames from ``address`` have: its own or its router's. None means unknown."""
    route = route_to(family, address)
    if route is None or not route.device:
        return None
    next_hop = parse_address(route.gateway) if route.gateway else (family, address)
    wanted = (socket.if_nametoindex(route.device), next_hop[1].to_bytes(ADDRESS_BITS[next_hop[0]] // 8, "big"))
    with Netlink(ROUTE, "neighbours") as netlink:
        entries = netlink.dump(GET_NEIGHBOUR, NDMSG.pack(PROTOCOL_FAMILY[next_hop[0]], 0))
    for body in entries:
        attributes = parse_attributes(body, NDMSG.size)
        mac = attributes.get(NDA_LLADDR, b"")
        if (NDMSG.unpack_from(body)[1], attributes.get(NDA_DST)) == wanted and len(mac) == MAC_BYTES:
            return mac.hex(":")
    return None


def other_addresses(family: Family, address: int, other: Family) -> list[int]:
    """Return the addresses in the ``other`` family that the neighbour with this address is known to have."""
    with Netlink(ROUTE, "neighbours") as netlink:
        entries = netlink.dump(GET_NEIGHBOUR, NDMSG.pack(socket.AF_UNSPEC, 0), repeat_until_stable=False)
    hosts = {}
    for body in entries:
        kind, link = NDMSG.unpack_from(body)
        attributes = parse_attributes(body, NDMSG.size)
        if len(mac := attributes.get(NDA_LLADDR, b"")) == MAC_BYTES:
            hosts[kind, int.from_bytes(attributes.get(NDA_DST, b""))] = link, mac
    host = hosts.get((PROTOCOL_FAMILY[family], address))
    return [
        number for (kind, number), neighbour in hosts.items() if neighbour == host and kind == PROTOCOL_FAMILY[other]
    ]


def neighbour_macs() -> dict[tuple[Family, int], str]:
    """Return the MAC address of each neighbour that has one, by its IP address."""
    with Netlink(ROUTE, "neighbours") as netlink:
        entries = netlink.dump(GET_NEIGHBOUR, NDMSG.pack(socket.AF_UNSPEC, 0), repeat_until_stable=False)
    families: dict[int, Family] = {socket.AF_INET: 4, socket.AF_INET6: 6}
    macs = {}
    for body in entries:
        attributes = parse_attributes(body, NDMSG.size)
        if body[0] in families and len(mac := attributes.get(NDA_LLADDR, b"")) == MAC_BYTES:
            macs[families[body[0]], int.from_bytes(attributes.get(NDA_DST, b""))] = mac.hex(":")
    return macs


def silent_neighbours(family: Family) -> Iterator[Neighbour]:
    """Yield the neighbours that the kernel has asked for their MAC address, so far in vain."""
    with Netlink(ROUTE, "neighbours") as netlink:
        entries = netlink.dump(GET_NEIGHBOUR, NDMSG.pack(PROTOCOL_FAMILY[family], 0), repeat_until_stable=False)
    links = dict(socket.if_nameindex())
    for body in entries:
        if STATE.unpack_from(body)[0] & INCOMPLETE_OR_FAILED:
            address = int.from_bytes(parse_attributes(body, NDMSG.size).get(NDA_DST, b""))
            yield Neighbour(family, address, links.get(NDMSG.unpack_from(body)[1], ""))
