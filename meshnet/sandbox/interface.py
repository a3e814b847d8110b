"""The sandbox's network interface: ``eth0`` with an address of each family and a default route."""

from __future__ import annotations

import errno
import posix
import struct
from _socket import if_nametoindex

from meshnet.kernel.netlink import NESTED, PROTOCOL_FAMILY, ROUTE, Netlink, attribute, text_attribute
from meshnet.kernel.routes import CREATE, EXCLUSIVE, IFA_F_NODAD, IFF_UP, NEW_ADDRESS, NEW_ROUTE, enable_loopback
from meshnet.kernel.rtnetlink import IFA_ADDRESS, IFA_LOCAL, RTA_GATEWAY, RTA_OIF
from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.errors import ToolError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.netns import Namespace
    from meshnet.model.cidr import Family

NAME, UNUSED = "eth0", "unused"

COMMAND_ADDRESSES: dict[Family, str] = {4: "198.18.0.1", 6: "2001:2::1"}
PROXY_ADDRESSES: dict[Family, str] = {4: "198.18.0.2", 6: "2001:2::2"}
"""The first 256 addresses of ``names.BLOCKS`` stand for no name."""

PREFIXES: dict[Family, int] = {4: 24, 6: 120}

NEW_LINK = 16
IFLA_IFNAME, IFLA_LINKINFO, IFLA_NET_NS_FD, INFO_KIND, INFO_DATA, VETH_PEER = 3, 18, 28, 1, 2, 1
"""linux/if_link.h and linux/veth.h."""

TABLE_MAIN, PROTOCOL_BOOT, SCOPE_GLOBAL, SCOPE_LINK, UNICAST = 254, 3, 0, 253, 1
"""linux/rtnetlink.h."""

NO_FAMILY = (errno.EAFNOSUPPORT, errno.EOPNOTSUPP, errno.EACCES)
"""What the kernel says about IPv6 if that is disabled."""


def connect_to_nothing() -> tuple[Family, ...]:
    """Give the calling thread's new namespace an interface, and return the families that it speaks. ToolError.

    A program then finds an address and a route like everywhere else, and what it sends is redirected to the proxy or
    refused. The interface is one end of a virtual cable, because each kernel that runs containers has those.
    """
    _create(text_attribute(IFLA_IFNAME, UNUSED))
    _enable(UNUSED)
    return _configure(COMMAND_ADDRESSES, {})


def connect_to(proxy: Namespace) -> tuple[Family, ...]:
    """Connect the calling thread's new namespace to another new one, through which all its packets go. ToolError."""
    _create(text_attribute(IFLA_IFNAME, NAME) + attribute(IFLA_NET_NS_FD, struct.pack("=I", proxy.fd)))
    with proxy.entered():
        _configure(PROXY_ADDRESSES, {})
    return _configure(COMMAND_ADDRESSES, PROXY_ADDRESSES)


def _create(peer: bytes) -> None:
    """Add ``eth0`` and the other end of its cable, which has the attributes in ``peer``."""
    header = struct.pack("=BxHiII", 0, 0, 0, 0, 0)
    info = text_attribute(INFO_KIND, "veth") + attribute(INFO_DATA | NESTED, attribute(VETH_PEER, header + peer))
    body = header + text_attribute(IFLA_IFNAME, NAME) + attribute(IFLA_LINKINFO | NESTED, info)
    with Netlink(ROUTE, f"the interface {NAME}") as netlink:
        _request(netlink, NEW_LINK, body, "create")


def _enable(name: str) -> None:
    with Netlink(ROUTE, f"the interface {name}") as netlink:
        _request(netlink, NEW_LINK, struct.pack("=BxHiII", 0, 0, if_nametoindex(name), IFF_UP, IFF_UP), "enable", 0)


def _configure(addresses: dict[Family, str], gateways: dict[Family, str]) -> tuple[Family, ...]:
    enable_loopback()
    _enable(NAME)
    families: list[Family] = [4]
    with Netlink(ROUTE, f"the interface {NAME}") as netlink:
        _add_address(netlink, 4, addresses, gateways)
        if _add_address(netlink, 6, addresses, gateways):
            families.append(6)
    return tuple(families)


def _add_address(netlink: Netlink, family: Family, addresses: dict[Family, str], gateways: dict[Family, str]) -> bool:
    """Add the address of a family, and a default route. False if the kernel has no IPv6, or has it disabled."""
    number, index = PROTOCOL_FAMILY[family], if_nametoindex(NAME)
    address = _packed(addresses[family])
    header = struct.pack("=4BI", number, PREFIXES[family], IFA_F_NODAD if family == 6 else 0, SCOPE_GLOBAL, index)
    body = header + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)
    if family == 6 and netlink.request(NEW_ADDRESS, CREATE | EXCLUSIVE, body)[0] in NO_FAMILY:
        return False
    if family == 4:
        _request(netlink, NEW_ADDRESS, body, "address")
    gateway = attribute(RTA_GATEWAY, _packed(gateways[family])) if gateways else b""
    scope = SCOPE_LINK if family == 4 and not gateways else SCOPE_GLOBAL
    header = struct.pack("=8BI", number, 0, 0, 0, TABLE_MAIN, PROTOCOL_BOOT, scope, UNICAST, 0)
    _request(netlink, NEW_ROUTE, header + attribute(RTA_OIF, struct.pack("=I", index)) + gateway, "route through")
    return True


def _packed(address: str) -> bytes:
    family, number = parse_address(address)
    return number.to_bytes(ADDRESS_BITS[family] // 8, "big")


def _request(netlink: Netlink, kind: int, body: bytes, work: str, flags: int = CREATE | EXCLUSIVE) -> None:
    if code := netlink.request(kind, flags, body)[0]:
        raise ToolError(f"can't {work} the sandbox's interface {NAME}: {posix.strerror(code)}")
