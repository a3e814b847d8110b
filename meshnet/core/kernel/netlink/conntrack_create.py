"""Make conntrack entries for connections that are already open."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterable

from meshnet.core.kernel.netlink import conntrack as ct
from meshnet.core.kernel.netlink.client import (
    NESTED,
    NETFILTER,
    PROTOCOL_FAMILY,
    Netlink,
    attribute,
    kernel_error,
    nfgenmsg,
)
from meshnet.core.kernel.netlink.routes import CREATE
from meshnet.core.model.cidr import ADDRESS_BITS, Family

# Message and attribute types from linux/netfilter/nfnetlink_conntrack.h.
NEW = ct.SUBSYSTEM << 8
NAT_SOURCE = 6
TIMEOUT = 7
NAT_DESTINATION = 13
NAT_FIRST_ADDRESS = {4: 1, 6: 4}
NAT_PORTS = 3
NAT_FIRST_PORT = 1
TCP_FLAGS_ORIGINAL = 4
TCP_FLAGS_REPLY = 5

ANSWERED = 0x2 | 0x4 | 0x8
"""IPS_SEEN_REPLY, IPS_ASSURED and IPS_CONFIRMED."""

FIXED_TIMEOUT = 0x400
"""IPS_FIXED_TIMEOUT."""

BE_LIBERAL = bytes((0x8, 0x8))
"""IP_CT_TCP_FLAG_BE_LIBERAL and its mask. A new entry doesn't know the connection's window."""

TCP_ESTABLISHED = 3
TCP_SECONDS = 5 * 86400
"""The kernel's default for an established connection."""

UDP_SECONDS = 10
"""A sender that keeps its port gets a new judgement after this time."""

CLOSED_PORT = 9
"""The discard service. Even a listener there would reset a segment from mid-stream."""


def track(connections: Iterable[tuple[Family, ct.Ends]]) -> None:
    """Give each established TCP connection an entry, unless it has one. Raises ToolError if the kernel refuses."""
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        for family, ends in connections:
            code, _ = netlink.request(NEW, CREATE, _established(family, ct.TCP, ends))
            if code not in (0, errno.EEXIST):
                raise kernel_error(code, "adding a conntrack entry")


def send_to_closed_port(entry: ct.Entry, own_address: int) -> bool:
    """End a connection: its client's next packet goes to this host, which refuses it. Return whether that worked."""
    nat = encode_nat(NAT_DESTINATION, entry.family, (own_address, CLOSED_PORT))
    request = _established(entry.family, entry.protocol, entry.original) + nat
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        ct.delete_entries([entry])
        code, _ = netlink.request(NEW, CREATE, request)
        for _ in range(3):  # a packet may start another entry first, in either direction
            if code != errno.EEXIST:
                break
            key = attribute(ct.TUPLE_ORIG | NESTED, ct.encode_tuple(entry.family, entry.protocol, entry.original))
            netlink.request(ct.DELETE, 0, nfgenmsg(PROTOCOL_FAMILY[entry.family]) + key)
            code, _ = netlink.request(NEW, CREATE, request)
    return code == 0


def encode_tcp_state(state: int) -> bytes:
    tcp = attribute(ct.TCP_STATE, bytes((state,)))
    tcp += attribute(TCP_FLAGS_ORIGINAL, BE_LIBERAL) + attribute(TCP_FLAGS_REPLY, BE_LIBERAL)
    return attribute(ct.PROTOINFO | NESTED, attribute(ct.PROTOINFO_TCP | NESTED, tcp))


def encode_nat(kind: int, family: Family, endpoint: ct.Endpoint) -> bytes:
    """Encode a translation. The kernel derives an entry's real reply tuple from it."""
    address, port = endpoint
    first = attribute(NAT_FIRST_ADDRESS[family], address.to_bytes(ADDRESS_BITS[family] // 8))
    return attribute(kind | NESTED, first + attribute(NAT_PORTS | NESTED, attribute(NAT_FIRST_PORT, port.to_bytes(2))))


def _established(family: Family, protocol: int, ends: ct.Ends) -> bytes:
    source, destination = ends
    status, seconds = (ANSWERED, TCP_SECONDS) if protocol == ct.TCP else (ANSWERED | FIXED_TIMEOUT, UDP_SECONDS)
    return b"".join(
        (
            nfgenmsg(PROTOCOL_FAMILY[family]),
            attribute(ct.TUPLE_ORIG | NESTED, ct.encode_tuple(family, protocol, ends)),
            attribute(ct.TUPLE_REPLY | NESTED, ct.encode_tuple(family, protocol, (destination, source))),
            attribute(ct.STATUS, struct.pack("!I", status)),
            attribute(TIMEOUT, struct.pack("!I", seconds)),
            encode_tcp_state(TCP_ESTABLISHED) if protocol == ct.TCP else b"",
        )
    )
