"""List the interfaces of the current namespace, and how they are stacked."""

from __future__ import annotations

import struct
import sys
from dataclasses import dataclass

from meshnet.core.kernel.netlink.client import ROUTE, Netlink, attribute, decode_string, kernel_error, parse_attributes
from meshnet.core.model.cidr import Family

# From linux/rtnetlink.h and linux/if_link.h.
GET_LINK = 18
IFINFOMSG_SIZE = 16
IFF_UP = 1
IFF_LOWER_UP = 0x10000
NAME = 3
MTU = 4
LINK = 5
MASTER = 10
LINK_INFO = 18
LINK_NAMESPACE = 37
INFO_KIND = 1
INFO_DATA = 2
INFO_PORT_DATA = 5
PROMISCUITY = 30
PORT_HAIRPIN = 4
GET_NAMESPACE_ID = 90
NAMESPACE_ID = 1
NAMESPACE_FD = 3
BRIDGE_CALLS_IPTABLES: dict[Family, int] = {4: 36, 6: 37}


@dataclass(frozen=True, slots=True)
class Interface:
    """A network interface, and how it is stacked on others.

    ``parent`` is the interface below a VLAN. ``calls_iptables`` holds a bridge's own nf_call_* options.
    """

    name: str
    kind: str = ""
    is_up: bool = True
    master: str = ""
    parent: str = ""
    calls_iptables: tuple[Family, ...] = ()
    hairpin: str = ""  # "off" or "promiscuous" for a bridge without a port in hairpin mode
    mtu: int = 0


def _dump_links() -> list[tuple[tuple[int, ...], dict[int, bytes]]]:
    """Return the (index, flags) and the attributes of each interface."""
    try:
        with Netlink(ROUTE, "interfaces") as netlink:
            messages = netlink.dump(GET_LINK, bytes(IFINFOMSG_SIZE), repeat_until_stable=False)
    except OSError as error:
        raise kernel_error(error.errno or 0, "listing interfaces") from error
    return [(struct.unpack_from("=4xiI", body), parse_attributes(body, IFINFOMSG_SIZE)) for body in messages]


def connected_interfaces() -> set[str]:
    """Return the names of the interfaces that are up and have a carrier."""
    return {decode_string(attrs[NAME]) for (_, flags), attrs in _dump_links() if flags & IFF_LOWER_UP}


def read_interfaces() -> tuple[Interface, ...]:
    entries = _dump_links()
    names = {index: decode_string(attrs[NAME]) for (index, _), attrs in entries}
    hairpin_bridges = {int.from_bytes(attrs[MASTER], sys.byteorder) for _, attrs in entries if _is_hairpin_port(attrs)}
    interfaces = []
    for (index, flags), attrs in entries:
        info = parse_attributes(attrs.get(LINK_INFO, b""))
        kind = decode_string(info.get(INFO_KIND, b""))
        options = parse_attributes(info.get(INFO_DATA, b"")) if kind == "bridge" else {}
        master = names.get(int.from_bytes(attrs.get(MASTER, b""), sys.byteorder), "")
        parent = names.get(int.from_bytes(attrs.get(LINK, b""), sys.byteorder), "")
        if kind == "veth" or LINK_NAMESPACE in attrs:
            parent = ""
        calls = tuple(family for family, option in BRIDGE_CALLS_IPTABLES.items() if any(options.get(option, b"")))
        hairpin = ""
        if kind == "bridge" and index not in hairpin_bridges:
            hairpin = "promiscuous" if any(attrs.get(PROMISCUITY, b"")) else "off"
        mtu = int.from_bytes(attrs.get(MTU, b""), sys.byteorder)
        interfaces.append(Interface(names[index], kind, bool(flags & IFF_UP), master, parent, calls, hairpin, mtu))
    return tuple(interfaces)


def bridged_veths() -> frozenset[tuple[bytes, bytes, bytes]]:
    """Return a value that changes whenever another namespace joins or leaves a bridge. Raises OSError."""
    with Netlink(ROUTE, "interfaces") as netlink:
        messages = netlink.dump(GET_LINK, bytes(IFINFOMSG_SIZE), repeat_until_stable=False)
    links = ((body[4:8], parse_attributes(body, IFINFOMSG_SIZE)) for body in messages)
    return frozenset(
        (index, attrs[MASTER], attrs[LINK_NAMESPACE])
        for index, attrs in links
        if {MASTER, LINK_NAMESPACE} <= attrs.keys()
    )


def veths_into(namespace_fd: int) -> dict[str, str]:
    """Return the veths whose other end is in that namespace, each with its bridge or "". Raises OSError."""
    with Netlink(ROUTE, "interfaces") as netlink:
        # The dump comes first, because it makes the kernel number the namespaces that it mentions.
        messages = netlink.dump(GET_LINK, bytes(IFINFOMSG_SIZE), repeat_until_stable=False)
        _, reply = netlink.request(
            GET_NAMESPACE_ID, 0, bytes(4) + attribute(NAMESPACE_FD, struct.pack("=I", namespace_fd))
        )
    number = parse_attributes(reply, 4).get(NAMESPACE_ID, b"")
    links = {body[4:8]: parse_attributes(body, IFINFOMSG_SIZE) for body in messages}
    names = {index: decode_string(attrs[NAME]) for index, attrs in links.items()}
    return {
        names[index]: names.get(attrs.get(MASTER, b""), "")
        for index, attrs in links.items()
        if attrs.get(LINK_NAMESPACE) == number
    }


def _is_hairpin_port(attrs: dict[int, bytes]) -> bool:
    port_data = parse_attributes(attrs.get(LINK_INFO, b"")).get(INFO_PORT_DATA, b"")
    return MASTER in attrs and any(parse_attributes(port_data).get(PORT_HAIRPIN, b""))
