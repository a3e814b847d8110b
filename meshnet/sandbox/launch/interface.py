"""Create the sandbox's ``eth0`` interface, with addresses and default routes. Failures raise ToolError."""

from __future__ import annotations

import errno
import os
import struct
from socket import if_nametoindex

from meshnet.core.kernel.netlink import link_state
from meshnet.core.kernel.netlink.client import NESTED, PROTOCOL_FAMILY, ROUTE, Netlink, attribute, text_attribute
from meshnet.core.kernel.netlink.routes import (
    CREATE,
    EXCLUSIVE,
    IFA_F_NODAD,
    IFF_UP,
    NEW_ADDRESS,
    NEW_ROUTE,
    enable_loopback,
)
from meshnet.core.kernel.netlink.rtnetlink import IFA_ADDRESS, IFA_LOCAL, RTA_GATEWAY, RTA_OIF
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import ADDRESS_BITS, Family, parse_address
from meshnet.core.model.errors import ToolError

INTERFACE_NAME = "eth0"
UNUSED_PEER_NAME = "unused"

SANDBOX_ADDRESSES: dict[Family, str] = {4: "198.18.0.1", 6: "2001:2::1"}
PROXY_ADDRESSES: dict[Family, str] = {4: "198.18.0.2", 6: "2001:2::2"}
"""From the first 256 addresses of ``access.SYNTHETIC_CIDRS``, which are never assigned to names."""

PREFIX_LENGTHS: dict[Family, int] = {4: 24, 6: 120}

NEW_LINK = 16

# linux/if_link.h and linux/veth.h.
IFLA_IFNAME = 3
IFLA_LINKINFO = 18
IFLA_NET_NS_FD = 28
INFO_KIND = 1
INFO_DATA = 2
VETH_PEER = 1

# linux/rtnetlink.h.
TABLE_MAIN = 254
PROTOCOL_BOOT = 3
SCOPE_GLOBAL = 0
SCOPE_LINK = 253
UNICAST = 1

NO_IPV6_ERRNOS = (errno.EAFNOSUPPORT, errno.EOPNOTSUPP, errno.EACCES)
"""Errors that mean IPv6 is unavailable or disabled."""


def create_isolated_interface() -> tuple[Family, ...]:
    """Create an ``eth0`` that is not connected to any network, and return its address families.

    Programs then see a normal address and default route. The interface is a veth with an unused peer, because every
    kernel that runs containers supports veth.
    """
    _create_veth_pair(text_attribute(IFLA_IFNAME, UNUSED_PEER_NAME))
    _bring_up(UNUSED_PEER_NAME)
    return _configure(SANDBOX_ADDRESSES, gateways={})


def create_interface_to_proxy(proxy: Namespace) -> tuple[Family, ...]:
    """Route the current namespace through the ``proxy`` namespace via a veth pair. Return the address families."""
    peer_name = text_attribute(IFLA_IFNAME, INTERFACE_NAME)
    peer_namespace = attribute(IFLA_NET_NS_FD, struct.pack("=I", proxy.fd))
    _create_veth_pair(peer=peer_name + peer_namespace)
    with proxy.entered():
        _configure(PROXY_ADDRESSES, gateways={})
    families = _configure(SANDBOX_ADDRESSES, gateways=PROXY_ADDRESSES)
    _wait_until_ready()
    with proxy.entered():
        _wait_until_ready()
    return families


def _wait_until_ready() -> None:
    link_state.wait_until_running(INTERFACE_NAME)
    link_state.wait_for_ipv6(INTERFACE_NAME, link_local=False)


def _create_veth_pair(peer: bytes) -> None:
    """Create a veth pair: ``eth0``, and a peer described by the netlink attributes in ``peer``."""
    header = struct.pack("=BxHiII", 0, 0, 0, 0, 0)  # an empty struct ifinfomsg
    info = text_attribute(INFO_KIND, "veth") + attribute(INFO_DATA | NESTED, attribute(VETH_PEER, header + peer))
    body = header + text_attribute(IFLA_IFNAME, INTERFACE_NAME) + attribute(IFLA_LINKINFO | NESTED, info)
    with Netlink(ROUTE, f"the interface {INTERFACE_NAME}") as netlink:
        try:
            _request(netlink, NEW_LINK, body, action="create the interface")
        except ToolError as error:
            from meshnet.core.kernel.modules import feature_error
            from meshnet.core.model.features import VETH

            raise feature_error(VETH, error.message) from error


def _bring_up(name: str) -> None:
    with Netlink(ROUTE, f"the interface {name}") as netlink:
        # struct ifinfomsg: family, device type, index, flags, mask of the flags to change
        ifinfomsg = struct.pack("=BxHiII", 0, 0, if_nametoindex(name), IFF_UP, IFF_UP)
        _request(netlink, NEW_LINK, ifinfomsg, action="bring up the interface", flags=0)


def _configure(addresses: dict[Family, str], gateways: dict[Family, str]) -> tuple[Family, ...]:
    """Bring up ``lo`` and ``eth0``, add addresses and default routes, and return the families that are available."""
    enable_loopback()
    _bring_up(INTERFACE_NAME)
    families: list[Family] = [4]
    with Netlink(ROUTE, f"the interface {INTERFACE_NAME}") as netlink:
        _add_address_and_route(netlink, 4, addresses, gateways)
        has_ipv6 = _add_address_and_route(netlink, 6, addresses, gateways)
        if has_ipv6:
            families.append(6)
    return tuple(families)


def _add_address_and_route(
    netlink: Netlink, family: Family, addresses: dict[Family, str], gateways: dict[Family, str]
) -> bool:
    """Add the address and default route for one family. Return False if IPv6 is unavailable.

    If ``gateways`` is empty, the route points directly at the interface.
    """
    protocol_family = PROTOCOL_FAMILY[family]
    index = if_nametoindex(INTERFACE_NAME)
    address = _pack_address(addresses[family])
    address_flags = IFA_F_NODAD if family == 6 else 0
    ifaddrmsg = struct.pack("=4BI", protocol_family, PREFIX_LENGTHS[family], address_flags, SCOPE_GLOBAL, index)
    body = ifaddrmsg + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)
    if family == 4:
        _request(netlink, NEW_ADDRESS, body, action="add an address")
    else:
        error_number, _ = netlink.request(NEW_ADDRESS, CREATE | EXCLUSIVE, body)
        if error_number in NO_IPV6_ERRNOS:
            return False
    gateway = attribute(RTA_GATEWAY, _pack_address(gateways[family])) if gateways else b""
    scope = SCOPE_LINK if family == 4 and not gateways else SCOPE_GLOBAL
    # The padding (x) leaves the prefix lengths, TOS and flags at zero.
    rtmsg = struct.pack("=B3x4B4x", protocol_family, TABLE_MAIN, PROTOCOL_BOOT, scope, UNICAST)
    body = rtmsg + attribute(RTA_OIF, struct.pack("=I", index)) + gateway
    _request(netlink, NEW_ROUTE, body, action="add a default route")
    return True


def _pack_address(address: str) -> bytes:
    family, number = parse_address(address)
    return number.to_bytes(ADDRESS_BITS[family] // 8, "big")


def _request(netlink: Netlink, message_type: int, body: bytes, action: str, flags: int = CREATE | EXCLUSIVE) -> None:
    """Send a netlink request. Raises ToolError with the message "cannot <action>" if the request fails."""
    error_number, _ = netlink.request(message_type, flags, body)
    if error_number:
        raise ToolError(f"sandbox interface {INTERFACE_NAME}: cannot {action}: {os.strerror(error_number)}")
