"""Find out how replies can leave through an interface of the current namespace.

On Ethernet, replies go to the gateway of a route through that interface in any table, or to the other address of a /30
or smaller subnet.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path
from socket import if_nametoindex

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import (
    PROTOCOL_FAMILY,
    ROUTE,
    Netlink,
    attribute,
    kernel_error,
    parse_attributes,
)
from meshnet.core.kernel.netlink.interfaces import GET_LINK, IFF_UP, IFINFOMSG_SIZE
from meshnet.core.kernel.netlink.rtnetlink import (
    RTA_GATEWAY,
    RTA_MULTIPATH,
    RTA_OIF,
    RTA_VIA,
    RTMSG_SIZE,
    InterfaceAddress,
)
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family, format_address, parse_cidr
from meshnet.core.model.names import LINK_TABLES
from meshnet.core.model.reply_links import GUESS_METRIC, ReplyLink, UdpSource
from meshnet.core.model.routing import MAIN_TABLE, Route, unicast_route
from meshnet.core.model.value import replace

IFF_POINTOPOINT = 0x10
IFF_NOARP = 0x80
IFLA_MTU = 4
NEXT_HOP = struct.Struct("=H2xi")  # struct rtnexthop: length, interface
MAX_COPIED_ROUTES = 64

FAR_AWAY = (parse_cidr("192.88.99.1"), parse_cidr("2000::1"))
"""Only a default route leads to these."""


def read_reply_link(name: str) -> ReplyLink:
    """Raises ToolError if the kernel doesn't answer."""
    try:
        index = if_nametoindex(name)
    except OSError:
        return ReplyLink(name, exists=False)
    try:
        with Netlink(ROUTE, f"the interface {name}") as netlink:
            code, body = netlink.request(GET_LINK, 0, struct.pack("=4xi8x", index))
            return ReplyLink(name, exists=False) if code else _describe(netlink, name, body)
    except OSError as error:
        raise kernel_error(error.errno or 0, f"reading the interface {name}") from error


def _describe(netlink: Netlink, name: str, body: bytes) -> ReplyLink:
    index, flags = struct.unpack_from("=4xiI", body)
    if not flags & IFF_UP:
        return ReplyLink(name)
    routes: list[Route] = []
    unrouted: list[Cidr] = []
    without_gateway: list[Family] = []
    udp_sources: list[UdpSource] = []
    destinations = FAR_AWAY if _has_ipv6(name) else FAR_AWAY[:1]
    for far_away in destinations:
        family = far_away.family
        own = [address for address in rtnetlink.addresses(family) if address.link == name and address.is_global]
        default = unicast_route(Cidr(family, 0, 0), name)
        addresses = tuple(Cidr(family, address.number, ADDRESS_BITS[family]) for address in own)
        known = sorted(_routes_through(netlink, family, index, name), key=_preference)
        if (way_out := rtnetlink.route_to(family, far_away.network)) is None:
            unrouted += addresses
        elif addresses and way_out.device != name:
            udp_sources += _udp_source(way_out, addresses, known)
        if flags & (IFF_POINTOPOINT | IFF_NOARP):
            routes.append(default)
            continue
        gateway = next((route.gateway for route in known if route.gateway), "") or _only_neighbour(own, known)
        default = replace(default, gateway=gateway, metric=0 if gateway else GUESS_METRIC)
        routes += _with_local_routes(default, known)
        without_gateway += [family] if own and not gateway else []
    (mtu,) = struct.unpack("=I", parse_attributes(body, IFINFOMSG_SIZE)[IFLA_MTU])
    return ReplyLink(name, True, mtu, tuple(routes), tuple(unrouted), tuple(without_gateway), tuple(udp_sources))


def _udp_source(way_out: Route, addresses: tuple[Cidr, ...], known: list[Route]) -> Iterator[UdpSource]:
    """Yield the source address of the default route, unless it is one of the link's ``addresses``."""
    source = Cidr(way_out.family, way_out.source or 0, ADDRESS_BITS[way_out.family])
    if way_out.source and source not in addresses:
        peers = dict.fromkeys(route.destination for route in known if not route.destination.covers_all)
        yield UdpSource(source, addresses, tuple(peers))


def _has_ipv6(name: str) -> bool:
    try:
        return Path("/proc/sys/net/ipv6/conf", name, "disable_ipv6").read_bytes().strip() == b"0"
    except FileNotFoundError:  # also below an MTU of 1280
        return False


def _preference(route: Route) -> tuple[int, bool, int]:
    return route.destination.prefix, route.table != MAIN_TABLE, route.metric


def _routes_through(netlink: Netlink, family: Family, index: int, name: str) -> Iterator[Route]:
    """Yield other programs' routes in any table, with the gateway that they have on this interface."""
    request = struct.pack("=B11x", PROTOCOL_FAMILY[family]) + attribute(RTA_OIF, struct.pack("=i", index))
    for body in netlink.dump(rtnetlink.GET_ROUTE, request):
        route = rtnetlink.parse_route(family, body)
        if route.kind != "unicast" or route.table in LINK_TABLES:
            continue
        for hop_index, attrs in _next_hops(parse_attributes(body, RTMSG_SIZE)):
            if hop_index == index and RTA_VIA not in attrs:
                gateway = format_address(family, int.from_bytes(attrs[RTA_GATEWAY])) if RTA_GATEWAY in attrs else ""
                yield replace(unicast_route(route.destination, name, route.table), gateway=gateway, metric=route.metric)


def _next_hops(attrs: dict[int, bytes]) -> Iterator[tuple[int, dict[int, bytes]]]:
    if RTA_OIF in attrs:
        yield struct.unpack("=i", attrs[RTA_OIF])[0], attrs
    hops = attrs.get(RTA_MULTIPATH, b"")
    while len(hops) >= NEXT_HOP.size:
        length, index = NEXT_HOP.unpack_from(hops)
        yield index, parse_attributes(hops[:length], NEXT_HOP.size)
        hops = hops[max(length, NEXT_HOP.size) :]


def _only_neighbour(own: list[InterfaceAddress], known: list[Route]) -> str:
    """Return the other end of a link with two addresses, or ""."""
    for address in own:
        subnet = address.subnet
        host_bits = ADDRESS_BITS[address.family] - subnet.prefix
        peers = [route.destination for route in known if route.destination.is_single and route.destination != subnet]
        if host_bits == 0 and len(peers) == 1:
            return peers[0].address
        if host_bits == 1 or (host_bits == 2 and address.number - subnet.network in (1, 2)):
            return format_address(address.family, address.number ^ (1 if host_bits == 1 else 3))
    return ""


def _with_local_routes(default: Route, known: list[Route]) -> list[Route]:
    """Add the link's subnets and other routers, so that their clients aren't answered through the gateway."""
    specific: dict[Cidr, Route] = {}
    for route in known:
        if route.table == MAIN_TABLE and not route.destination.covers_all:
            specific.setdefault(route.destination, replace(route, metric=0))
    on_link = [route for route in specific.values() if not route.gateway][:MAX_COPIED_ROUTES]
    others = [route for route in specific.values() if route.gateway not in ("", default.gateway)][:MAX_COPIED_ROUTES]
    # The kernel takes a gateway only after a route to it.
    for gateway in map(parse_cidr, dict.fromkeys(route.gateway for route in (default, *others) if route.gateway)):
        if not any(route.destination.covers(gateway) for route in on_link):
            on_link.append(unicast_route(gateway, default.device))
            others = [route for route in others if route.destination != gateway]
    return [*on_link, *others, default]
