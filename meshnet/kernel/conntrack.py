"""Connections that conntrack knows in the namespace that the calling thread is in: listed, forgotten one by one."""

from __future__ import annotations

import errno
import posix
import struct

from meshnet.kernel.netlink import (
    ACK,
    NESTED,
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    REQUEST,
    UNSUPPORTED_ERRNOS,
    Netlink,
    attribute,
    kernel_error,
    message,
    nfgenmsg,
    parse_attributes,
)
from meshnet.model.cidr import ADDRESS_BITS
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family

SUBSYSTEM = 1
GET, DELETE = SUBSYSTEM << 8 | 1, SUBSYSTEM << 8 | 2
TUPLE_ORIG, TUPLE_REPLY, STATUS, PROTOINFO, MARK, ID, ZONE = 1, 2, 3, 4, 8, 12, 18
TUPLE_IP, TUPLE_PROTO, PROTO_NUMBER, PROTO_SOURCE, PROTO_DESTINATION = 1, 2, 1, 2, 3
PROTOINFO_TCP, TCP_STATE = 1, 1
"""linux/netfilter/nfnetlink.h, nfnetlink_conntrack.h."""

TCP, UDP = 6, 17
DESTINATION_TRANSLATED = 0x20
"""IPS_DST_NAT of linux/netfilter/nf_conntrack_common.h."""

OPEN = range(1, 7)
"""SYN_SENT to LAST_ACK (linux/netfilter/nf_conntrack_tcp.h): not yet over."""


@value
class Entry:
    """``port``: where the first packet was sent; ``answered_from``: the port that its answers come from, another one
    when the destination was translated. ``tuple`` and ``number`` are what the kernel knows it by."""

    family: Family
    protocol: int
    port: int
    reply_port: int
    status: int
    mark: int
    zone: int
    tcp_state: int
    tuple: bytes
    number: bytes

    @property
    def translated(self) -> bool:
        return bool(self.status & DESTINATION_TRANSLATED)

    @property
    def open(self) -> bool:
        """Whether it is a connection over TCP that isn't over."""
        return self.protocol == TCP and self.tcp_state in OPEN


def list_entries(family: Family) -> tuple[Entry, ...]:
    """Every connection of a family over TCP or UDP; none without conntrack in the kernel.

    Some may be told twice, or not at all, when they come and go meanwhile. PermissionMissing, ToolError.
    """
    try:
        with Netlink(NETFILTER, "tracked connections") as netlink:
            bodies = netlink.dump(GET, nfgenmsg(PROTOCOL_FAMILY[family]), reports_interruption=True)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return ()
        raise kernel_error(error.errno or 0, "listing tracked connections") from error
    return tuple(entry for body in bodies if (entry := _entry(family, body)) is not None)


def delete_entries(stale: Iterable[Entry]) -> int:
    """Have the kernel forget these; how many of them were still there. ToolError."""
    count = 0
    with Netlink(NETFILTER, "tracked connections") as netlink:
        for entry in stale:
            body = nfgenmsg(PROTOCOL_FAMILY[entry.family])
            body += attribute(TUPLE_ORIG | NESTED, entry.tuple) + attribute(ID, entry.number)
            if entry.zone:
                body += attribute(ZONE, struct.pack("!H", entry.zone))
            code = netlink.send_batch(message(DELETE, REQUEST | ACK, 0, body))
            if code not in (0, errno.ENOENT):
                raise kernel_error(code, "having a tracked connection forgotten")
            count += code == 0
    return count


def original_destination(
    netlink: Netlink, family: Family, server: tuple[int, int], client: tuple[int, int]
) -> tuple[int, int] | None:
    """Return the address and port to which a client sent UDP before it was redirected to a server's.

    Both are given as address and port, as the server sees them. None if conntrack doesn't know of it. OSError.
    """
    size = ADDRESS_BITS[family] // 8
    source, destination = (1, 2) if family == 4 else (3, 4)
    addresses = attribute(source, server[0].to_bytes(size, "big")) + attribute(
        destination, client[0].to_bytes(size, "big")
    )
    ports = attribute(PROTO_NUMBER, bytes((UDP,)))
    ports += attribute(PROTO_SOURCE, struct.pack("!H", server[1]))
    ports += attribute(PROTO_DESTINATION, struct.pack("!H", client[1]))
    answer = attribute(TUPLE_IP | NESTED, addresses) + attribute(TUPLE_PROTO | NESTED, ports)
    code, body = netlink.request(GET, 0, nfgenmsg(PROTOCOL_FAMILY[family]) + attribute(TUPLE_REPLY | NESTED, answer))
    if code == errno.ENOENT:
        return None
    if code:
        raise OSError(code, posix.strerror(code))
    sent = parse_attributes(parse_attributes(body, NFGENMSG_SIZE).get(TUPLE_ORIG, b""), 0)
    address = parse_attributes(sent.get(TUPLE_IP, b""), 0).get(destination)
    port = parse_attributes(sent.get(TUPLE_PROTO, b""), 0).get(PROTO_DESTINATION)
    return (_number(address), _number(port)) if address and port else None


def _entry(family: Family, body: bytes) -> Entry | None:
    found = parse_attributes(body, NFGENMSG_SIZE)
    if TUPLE_ORIG not in found or TUPLE_REPLY not in found:
        return None
    sent, answered = (
        parse_attributes(parse_attributes(found[kind], 0).get(TUPLE_PROTO, b""), 0)
        for kind in (TUPLE_ORIG, TUPLE_REPLY)
    )
    protocol = _number(sent.get(PROTO_NUMBER))
    if protocol not in (TCP, UDP):
        return None
    state = parse_attributes(parse_attributes(found.get(PROTOINFO, b""), 0).get(PROTOINFO_TCP, b""), 0)
    return Entry(
        family,
        protocol,
        _number(sent.get(PROTO_DESTINATION)),
        _number(answered.get(PROTO_SOURCE)),
        _number(found.get(STATUS)),
        _number(found.get(MARK)),
        _number(found.get(ZONE)),
        _number(state.get(TCP_STATE)),
        found[TUPLE_ORIG],
        found.get(ID, bytes(4)),
    )


def _number(body: bytes | None) -> int:
    return int.from_bytes(body, "big") if body else 0
