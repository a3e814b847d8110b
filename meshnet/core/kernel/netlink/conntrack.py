"""List, look up and delete conntrack entries in the current network namespace."""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Callable, Generator, Iterable

from meshnet.core.kernel.netlink.client import (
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
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.value import value

# Message and attribute types from linux/netfilter/nfnetlink_conntrack.h.
SUBSYSTEM = 1
GET = SUBSYSTEM << 8 | 1
DELETE = SUBSYSTEM << 8 | 2
TUPLE_ORIG = 1
TUPLE_REPLY = 2
STATUS = 3
PROTOINFO = 4
MARK = 8
ID = 12
ZONE = 18
LABELS = 22
TUPLE_IP = 1
TUPLE_PROTO = 2
TUPLE_ZONE = 3
PROTO_NUMBER = 1
PROTO_SOURCE = 2
PROTO_DESTINATION = 3
PROTOINFO_TCP = 1
TCP_STATE = 1
PROTO_ICMP_ID = {4: 4, 6: 7}
IP_SOURCE = {4: 1, 6: 3}
IP_DESTINATION = {4: 2, 6: 4}

TCP = 6
UDP = 17
DESTINATION_TRANSLATED = 0x20
"""The IPS_DST_NAT status bit from linux/netfilter/nf_conntrack_common.h."""

OPEN_TCP_STATES = range(1, 7)
"""SYN_SENT to LAST_ACK, from linux/netfilter/nf_conntrack_tcp.h."""

Endpoint = tuple[int, int]
"""An address and a port."""

Ends = tuple[Endpoint, Endpoint]
"""The source and the destination of one direction."""


@value
class Entry:
    """A tracked TCP or UDP connection.

    ``port`` is the original destination port, and ``reply_port`` is the source port of replies. They differ if the
    connection was redirected to another port. ``raw_tuple`` and ``raw_id`` identify the entry to the kernel.
    ``labels`` has one bit for each conntrack label.
    """

    family: Family
    protocol: int
    port: int
    reply_port: int
    status: int
    mark: int
    zone: int
    tcp_state: int
    raw_tuple: bytes
    raw_id: bytes
    labels: int = 0
    raw_reply: bytes = b""

    @property
    def original(self) -> Ends:
        return decode_tuple(self.family, self.raw_tuple)[1]

    @property
    def reply(self) -> Ends:
        return decode_tuple(self.family, self.raw_reply)[1]

    @property
    def original_zone(self) -> int:
        """The zone of the client's packets. ``zone`` is set only if both directions share it."""
        return self.zone or _decode_int(parse_attributes(self.raw_tuple).get(TUPLE_ZONE))

    @property
    def translated(self) -> bool:
        """Whether destination NAT, such as REDIRECT, was applied to the connection."""
        return bool(self.status & DESTINATION_TRANSLATED)

    def has_label(self, label: int) -> bool:
        return bool(self.labels >> label & 1)

    @property
    def open(self) -> bool:
        """Whether this is a TCP connection that has not finished closing."""
        return self.protocol == TCP and self.tcp_state in OPEN_TCP_STATES


def list_entries(family: Family, protocols: tuple[int, ...] = (TCP, UDP)) -> tuple[Entry, ...]:
    """Return the entries of these protocols in an address family, or () if the kernel has no conntrack.

    Entries may be duplicated or missed if the table changes during the dump. Raises PermissionMissing without
    CAP_NET_ADMIN, and ToolError if the request fails.
    """
    try:
        with Netlink(NETFILTER, "conntrack entries") as netlink:
            bodies = netlink.dump(GET, nfgenmsg(PROTOCOL_FAMILY[family]), repeat_until_stable=False)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return ()
        raise kernel_error(error.errno or 0, "listing conntrack entries") from error
    return tuple(entry for body in bodies if (entry := _parse_entry(family, body, protocols)) is not None)


def iter_entries(
    family: Family, protocols: tuple[int, ...], may_match: Callable[[bytes], object] = bool
) -> Generator[Entry, None, None]:
    """Yield what ``list_entries`` returns. Parsing is slow, so ``may_match`` can rule out a raw message first."""
    try:
        with Netlink(NETFILTER, "conntrack entries") as netlink:
            for body in filter(may_match, netlink.stream(GET, nfgenmsg(PROTOCOL_FAMILY[family]))):
                if entry := _parse_entry(family, body, protocols):
                    yield entry
    except OSError as error:
        if error.errno not in UNSUPPORTED_ERRNOS:
            raise kernel_error(error.errno or 0, "listing conntrack entries") from error


def mentioning(family: Family, addresses: Iterable[int], ports: Iterable[int]) -> Callable[[bytes], object]:
    """Return a ``may_match`` for the entries that have one of these source addresses or ports in either direction."""
    parts = [attribute(IP_SOURCE[family], address.to_bytes(ADDRESS_BITS[family] // 8)) for address in addresses]
    numbers = b"|".join(re.escape(port.to_bytes(2)) for port in ports)
    patterns = [re.escape(part) for part in parts]
    for kind in (PROTO_SOURCE, PROTO_ICMP_ID[family]):
        header = attribute(kind, bytes(2))[:4]
        patterns.append(re.escape(header) + b"(?:" + (numbers or b"$") + b")")
    return re.compile(b"|".join(patterns)).search


def delete_entries(entries: Iterable[Entry]) -> int:
    """Delete the entries and return the number deleted, ignoring any that have expired.

    Raises ToolError if a deletion fails.
    """
    deleted = 0
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        for entry in entries:
            body = nfgenmsg(PROTOCOL_FAMILY[entry.family])
            body += attribute(TUPLE_ORIG | NESTED, entry.raw_tuple) + attribute(ID, entry.raw_id)
            if entry.zone:
                body += attribute(ZONE, struct.pack("!H", entry.zone))
            code = netlink.send_batch(message(DELETE, flags=REQUEST | ACK, body=body))
            if code == 0:
                deleted += 1
            elif code != errno.ENOENT:
                raise kernel_error(code, "deleting a conntrack entry")
    return deleted


def original_destination(
    netlink: Netlink, family: Family, server: tuple[int, int], client: tuple[int, int]
) -> tuple[int, int] | None:
    """Return the original (address, port) of a redirected UDP flow, or None if it is not tracked.

    ``server`` and ``client`` are (address, port) pairs as seen by the server that received the datagram. Raises OSError
    if the lookup fails.
    """
    reply_tuple = encode_tuple(family, UDP, (server, client))
    query = nfgenmsg(PROTOCOL_FAMILY[family]) + attribute(TUPLE_REPLY | NESTED, reply_tuple)
    code, body = netlink.request(GET, flags=0, body=query)
    if code == errno.ENOENT:
        return None
    if code:
        raise OSError(code, os.strerror(code))
    _, (_, destination) = decode_tuple(family, parse_attributes(body, NFGENMSG_SIZE).get(TUPLE_ORIG, b""))
    return destination if all(destination) else None


def find_entry(netlink: Netlink, family: Family, protocol: int, ends: Ends) -> Entry | None:
    """Return the entry that has these ends in either direction, or None if the default zone has none."""
    query = nfgenmsg(PROTOCOL_FAMILY[family]) + attribute(TUPLE_ORIG | NESTED, encode_tuple(family, protocol, ends))
    code, body = netlink.request(GET, flags=0, body=query)
    return None if code else _parse_entry(family, body, (protocol,))


def reply_ends(family: Family, protocol: int, ends: Ends) -> Ends | None:
    """Return the ends that the replies of a connection have, or None if it is not tracked in the default zone."""
    query = nfgenmsg(PROTOCOL_FAMILY[family]) + attribute(TUPLE_ORIG | NESTED, encode_tuple(family, protocol, ends))
    with Netlink(NETFILTER, "conntrack") as netlink:
        code, body = netlink.request(GET, flags=0, body=query)
    attributes = parse_attributes(body, NFGENMSG_SIZE)
    if code or decode_tuple(family, attributes.get(TUPLE_ORIG, b""))[1] != ends:
        return None
    return decode_tuple(family, attributes.get(TUPLE_REPLY, b""))[1]


def _parse_entry(family: Family, body: bytes, protocols: tuple[int, ...] = (TCP, UDP)) -> Entry | None:
    """Parse a conntrack message. Return None if it is incomplete, or of another protocol."""
    attrs = parse_attributes(body, NFGENMSG_SIZE)
    if TUPLE_ORIG not in attrs or TUPLE_REPLY not in attrs:
        return None
    original = _parse_nested(attrs, TUPLE_ORIG, TUPLE_PROTO)
    reply = _parse_nested(attrs, TUPLE_REPLY, TUPLE_PROTO)
    protocol = _decode_int(original.get(PROTO_NUMBER))
    if protocol not in protocols:
        return None
    tcp_info = _parse_nested(attrs, PROTOINFO, PROTOINFO_TCP)
    return Entry(
        family,
        protocol,
        port=_decode_int(original.get(PROTO_DESTINATION)),
        reply_port=_decode_int(reply.get(PROTO_SOURCE)),
        status=_decode_int(attrs.get(STATUS)),
        mark=_decode_int(attrs.get(MARK)),
        zone=_decode_int(attrs.get(ZONE)),
        tcp_state=_decode_int(tcp_info.get(TCP_STATE)),
        raw_tuple=attrs[TUPLE_ORIG],
        raw_id=attrs.get(ID, bytes(4)),
        labels=decode_labels(attrs.get(LABELS, b"")),
        raw_reply=attrs[TUPLE_REPLY],
    )


def encode_tuple(family: Family, protocol: int, ends: Ends) -> bytes:
    (source, source_port), (destination, port) = ends
    size = ADDRESS_BITS[family] // 8
    addresses = attribute(IP_SOURCE[family], source.to_bytes(size))
    addresses += attribute(IP_DESTINATION[family], destination.to_bytes(size))
    ports = attribute(PROTO_NUMBER, bytes((protocol,)))
    ports += attribute(PROTO_SOURCE, source_port.to_bytes(2)) + attribute(PROTO_DESTINATION, port.to_bytes(2))
    return attribute(TUPLE_IP | NESTED, addresses) + attribute(TUPLE_PROTO | NESTED, ports)


def decode_tuple(family: Family, body: bytes) -> tuple[int, Ends]:
    """Return the protocol and the ends of one direction. A ping's id is its source port, and what is missing is 0."""
    parts = parse_attributes(body)
    addresses = _parse_nested(parts, TUPLE_IP)
    ports = _parse_nested(parts, TUPLE_PROTO)
    source_port = ports.get(PROTO_SOURCE) or ports.get(PROTO_ICMP_ID[family])
    source = _decode_int(addresses.get(IP_SOURCE[family])), _decode_int(source_port)
    destination = _decode_int(addresses.get(IP_DESTINATION[family])), _decode_int(ports.get(PROTO_DESTINATION))
    return _decode_int(ports.get(PROTO_NUMBER)), (source, destination)


def decode_labels(body: bytes) -> int:
    """Return the labels as one number. The kernel keeps them in an array of ``unsigned long``."""
    words = struct.iter_unpack("L", body)
    return sum(word << 8 * struct.calcsize("L") * index for index, (word,) in enumerate(words))


def _parse_nested(attrs: dict[int, bytes], *path: int) -> dict[int, bytes]:
    """Follow a path of nested attribute types and return the innermost attributes, or {} if a level is missing."""
    for attribute_type in path:
        attrs = parse_attributes(attrs.get(attribute_type, b""))
    return attrs


def _decode_int(body: bytes | None) -> int:
    return int.from_bytes(body, "big") if body else 0
