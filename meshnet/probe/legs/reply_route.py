"""Ask the kernel for the next hop of a leg's reply, which no checkpoint shows."""

from __future__ import annotations

import socket
import struct

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, ROUTE, Netlink, attribute
from meshnet.core.kernel.netlink.sender_routes import RTA_IP_PROTO, RTA_MARK
from meshnet.core.model.cidr import ADDRESS_BITS
from meshnet.core.model.flow import Flow
from meshnet.core.model.routing import Route
from meshnet.core.model.text import printable
from meshnet.probe.legs.leg import ReplyRoute

RTA_SPORT = 28


def find_wrong_turn(request: Flow, expected: ReplyRoute, mark: int) -> str:
    """Return how a reply with this mark goes wrong, to follow "the reply", or "" if it takes the expected route."""
    route = _route_of_reply(request, mark)
    if route is None:
        return "has no route"
    if expected.gateway and route.gateway != expected.gateway:
        return f"leaves via {printable(route.gateway or route.device)} instead of {expected.gateway}"
    if expected.interface and route.device != expected.interface:
        return f"leaves by {printable(route.device)} instead of {expected.interface}"
    return ""


def _route_of_reply(request: Flow, mark: int) -> Route | None:
    bits = ADDRESS_BITS[request.family]
    protocol = socket.IPPROTO_TCP if request.transport == "tcp" else socket.IPPROTO_UDP
    query = (
        struct.pack("=BB10x", PROTOCOL_FAMILY[request.family], bits)
        + attribute(rtnetlink.RTA_DST, request.source.to_bytes(bits // 8))
        + attribute(RTA_MARK, struct.pack("=I", mark))
        + attribute(RTA_IP_PROTO, bytes([protocol]))
        + attribute(RTA_SPORT, request.port.to_bytes(2))
    )
    with Netlink(ROUTE, "routes") as netlink:
        error_number, body = netlink.request(rtnetlink.GET_ROUTE, flags=0, body=query)
    return None if error_number else rtnetlink.parse_route(request.family, body)
