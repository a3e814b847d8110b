"""Make conntrack entries for connections that are already open."""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum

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

CREATE_OR_UPDATE = 0x400
"""NLM_F_CREATE without NLM_F_EXCL."""

ASSURED = 0x4
ANSWERED = 0x2 | ASSURED | 0x8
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


class TrackedState(IntEnum):
    """The states of a TCP entry, from linux/netfilter/nf_conntrack_tcp.h."""

    SYN_SENT = 1
    SYN_RECEIVED = 2
    ESTABLISHED = TCP_ESTABLISHED
    CLOSE_WAIT = 5
    LAST_ACK = 6
    CLOSED = 8


SECONDS_BY_STATE = {
    TrackedState.SYN_SENT: 120,
    TrackedState.SYN_RECEIVED: 60,
    TrackedState.ESTABLISHED: TCP_SECONDS,
    TrackedState.CLOSE_WAIT: 3600,
    TrackedState.LAST_ACK: 120,
    TrackedState.CLOSED: 10,
}


def track(connections: Iterable[tuple[Family, ct.Ends]]) -> None:
    """Give each established TCP connection an entry, unless it has one. Raises ToolError if the kernel refuses."""
    set_states(dict.fromkeys(unfollowed(connections), TrackedState.ESTABLISHED))


def unfollowed(connections: Iterable[tuple[Family, ct.Ends]]) -> Iterator[tuple[Family, ct.Ends]]:
    """Yield the TCP connections without an entry. One from a lone segment expires within minutes, and doesn't count."""
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        for family, ends in connections:
            entry = ct.find_entry(netlink, family, ct.TCP, ends)
            if entry is None or (entry.tcp_state == TrackedState.ESTABLISHED and not entry.status & ASSURED):
                yield family, ends


def set_states(connections: Mapping[tuple[Family, ct.Ends], TrackedState]) -> None:
    """Create or update the entry of each TCP connection. Raises ToolError if the kernel refuses."""
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        for (family, ends), state in connections.items():
            request = _encode_entry(family, ct.TCP, ends, state)
            code, _ = netlink.request(NEW, CREATE_OR_UPDATE, request)
            if code == errno.EEXIST:  # a segment was faster
                code, _ = netlink.request(NEW, CREATE_OR_UPDATE, request)
            if code not in (0, errno.EEXIST):  # otherwise these are the ends that NAT gave another entry
                raise kernel_error(code, "adding a conntrack entry")


def send_to_closed_port(entry: ct.Entry, own_address: int) -> bool:
    """End a connection: its client's next packet goes to this host, which refuses it. Return whether that worked."""
    nat = encode_nat(NAT_DESTINATION, entry.family, (own_address, CLOSED_PORT))
    request = _encode_entry(entry.family, entry.protocol, entry.original, TrackedState.ESTABLISHED) + nat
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


def _encode_entry(family: Family, protocol: int, ends: ct.Ends, state: TrackedState) -> bytes:
    source, destination = ends
    is_tcp = protocol == ct.TCP
    status = ANSWERED if is_tcp else ANSWERED | FIXED_TIMEOUT
    seconds = SECONDS_BY_STATE[state] if is_tcp else UDP_SECONDS
    return b"".join(
        (
            nfgenmsg(PROTOCOL_FAMILY[family]),
            attribute(ct.TUPLE_ORIG | NESTED, ct.encode_tuple(family, protocol, ends)),
            attribute(ct.TUPLE_REPLY | NESTED, ct.encode_tuple(family, protocol, (destination, source))),
            attribute(ct.STATUS, struct.pack("!I", status)),
            attribute(TIMEOUT, struct.pack("!I", seconds)),
            encode_tcp_state(state) if is_tcp else b"",
        )
    )
