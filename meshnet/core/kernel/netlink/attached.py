"""Read the networks on the interfaces of the current namespace."""

from __future__ import annotations

import struct
from collections.abc import Iterator

from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netlink.client import (
    PROTOCOL_FAMILY,
    ROUTE,
    Netlink,
    decode_string,
    kernel_error,
    parse_attributes,
)
from meshnet.core.kernel.netlink.interfaces import GET_LINK, IFF_UP, IFINFOMSG_SIZE, NAME
from meshnet.core.kernel.netlink.reply_links import IFF_NOARP, IFF_POINTOPOINT
from meshnet.core.model.attached import AttachedNetwork
from meshnet.core.model.cidr import LINK_LOCAL, MULTICAST, Cidr, Family, enclosing_cidr
from meshnet.core.model.names import KERNEL_PROTOCOL
from meshnet.core.model.routing import MAIN_TABLE

ADVERTISED_PROTOCOL = 9  # RTPROT_RA
ON_LINK_PROTOCOLS = (KERNEL_PROTOCOL, ADVERTISED_PROTOCOL)
FAMILIES: dict[int, Family] = {PROTOCOL_FAMILY[4]: 4, PROTOCOL_FAMILY[6]: 6}


def read_attached() -> tuple[AttachedNetwork, ...]:
    """Return the networks of the interfaces that are up, apart from ``lo``, in a stable order. Raises ToolError."""
    try:
        with Netlink(ROUTE, "the attached networks") as netlink:
            links = dict(_links(netlink))
            entries = {*_subnets(netlink), *_advertised_prefixes(netlink)}
    except OSError as error:
        raise kernel_error(error.errno or 0, "reading the attached networks") from error
    networks = (
        AttachedNetwork(links[index][0], cidr, links[index][1])
        for index, cidr in entries
        if index in links and not _is_special(cidr)
    )
    return tuple(sorted(networks, key=lambda net: (net.cidr.family, net.cidr.network, net.cidr.prefix, net.link)))


def _is_special(cidr: Cidr) -> bool:
    return cidr.covers_all or any(cidrs[cidr.family].covers(cidr) for cidrs in (LINK_LOCAL, MULTICAST))


def _links(netlink: Netlink) -> Iterator[tuple[int, tuple[str, bool]]]:
    """Yield (index, (name, whether it is shared)). Packets for an interface that is down take the default route."""
    for body in netlink.dump(GET_LINK, bytes(IFINFOMSG_SIZE), repeat_until_stable=False):
        index, flags = struct.unpack_from("=4xiI", body)
        if flags & IFF_UP and index != rtnetlink.LOOPBACK_INDEX:
            name = decode_string(parse_attributes(body, IFINFOMSG_SIZE)[NAME])
            yield index, (name, not flags & (IFF_POINTOPOINT | IFF_NOARP))


def _subnets(netlink: Netlink) -> Iterator[tuple[int, Cidr]]:
    """Yield the subnet of each address. On a point-to-point link, that is the peer's."""
    for body in netlink.dump(rtnetlink.GET_ADDRESS, bytes(rtnetlink.IFADDRMSG_SIZE)):
        number, prefix, _, scope, index = struct.unpack_from("=4BI", body)
        address = parse_attributes(body, rtnetlink.IFADDRMSG_SIZE).get(rtnetlink.IFA_ADDRESS)
        if address and number in FAMILIES and scope != rtnetlink.HOST:
            yield index, enclosing_cidr(FAMILIES[number], int.from_bytes(address), prefix)


def _advertised_prefixes(netlink: Netlink) -> Iterator[tuple[int, Cidr]]:
    """Yield the on-link IPv6 prefixes. An address from DHCPv6 is a /128, so only a route shows its prefix."""
    for protocol in ON_LINK_PROTOCOLS:
        for body in netlink.dump(rtnetlink.GET_ROUTE, struct.pack("=B4xB6x", PROTOCOL_FAMILY[6], protocol)):
            if (body[0], body[rtnetlink.RTM_PROTOCOL_OFFSET]) != (PROTOCOL_FAMILY[6], protocol):
                continue  # a kernel without IPv6 answers with its other routes
            route = rtnetlink.parse_route(6, body)
            attrs = parse_attributes(body, rtnetlink.RTMSG_SIZE)
            if (route.kind, route.table, route.gateway) == ("unicast", MAIN_TABLE, "") and rtnetlink.RTA_OIF in attrs:
                yield struct.unpack("=i", attrs[rtnetlink.RTA_OIF])[0], route.destination
