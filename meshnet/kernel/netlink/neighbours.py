"""Read the kernel's neighbour table."""

from __future__ import annotations

import socket
import struct

from meshnet.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, parse_attributes
from meshnet.kernel.netlink.rtnetlink import route_to
from meshnet.model.cidr import ADDRESS_BITS, Family, parse_address

GET_NEIGHBOUR = 30
NDMSG = struct.Struct("=B3xi4x")  # the family and the interface's index
NDA_DST, NDA_LLADDR = 1, 2
MAC_BYTES = 6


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
