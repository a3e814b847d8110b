"""Read the IP, TCP, UDP and ICMP headers of a captured or traced packet."""

from __future__ import annotations

import struct
from dataclasses import dataclass, replace

from meshnet.core.model.cidr import Family
from meshnet.core.model.flow import FlowTransport
from meshnet.core.model.observed.recording import PORT_UNREACHABLE, Sighting

TCP = 6
UDP = 17
ICMP: dict[Family, int] = {4: 1, 6: 58}
ERROR_TYPES: dict[Family, dict[int, str]] = {
    4: {3: "unreachable", 11: "time exceeded"},
    6: {1: "unreachable", 2: "packet too big", 3: "time exceeded"},
}
NO_HOST = "host unreachable"
NO_PORT = PORT_UNREACHABLE
PROHIBITED = "administratively prohibited"
ERROR_CODES: dict[tuple[Family, int], dict[int, str]] = {
    (4, 3): {0: "no route", 1: NO_HOST, 3: NO_PORT, 4: "packet too big"} | dict.fromkeys((9, 10, 13), PROHIBITED),
    (6, 1): {0: "no route", 1: PROHIBITED, 3: NO_HOST, 4: NO_PORT},
}
IPV4 = struct.Struct("!BxHHHxB2x4s4s")
IPV6 = struct.Struct("!IHBx16s16s")
FRAGMENT_OFFSET = 0x1FFF
ICMP_HEADER_BYTES = 8
UDP_HEADER_BYTES = 8
TCP_FLAGS_END = 14
TCP_HEADER_BYTES = 20
OPTION_END = 0
OPTION_NOP = 1
OPTION_MSS = 2


@dataclass(frozen=True, slots=True)
class Segment:
    """A parsed TCP segment, UDP datagram or ping.

    ``port`` is the destination port. For a ping, ``source_port`` is the ICMP identifier and ``port`` is the ICMP type.
    ``payload`` is as much as was captured, and ``length`` counts all bytes after the IP header. ``size`` counts those
    after the transport header. ``ip_id`` is the IPv4 identification, or the low 16 bits of the IPv6 flow label.
    """

    transport: FlowTransport
    family: Family
    source: int
    destination: int
    source_port: int
    port: int
    flag_bits: int = 0
    mss: int = 0
    sequence: int = 0
    payload: bytes = b""
    acknowledged: int = 0
    length: int = 0
    size: int = 0
    ip_id: int = 0
    icmp_code: int = 0
    has_whole_header: bool = True

    @property
    def flags(self) -> str:
        """The TCP flags as letters, such as "SA"."""
        return "".join(letter for bit, letter in enumerate("FSRPAUEC") if self.flag_bits >> bit & 1)


def parse_packet(packet: bytes, full_length: int = 0) -> Segment | None:
    """Return the headers of a TCP, UDP or ICMP packet, or None for anything else and for a later fragment.

    The transport header may end after 8 bytes, as in an ICMP error. ``full_length`` counts for a merged packet that is
    too long for the length in its header.
    """
    version = int.from_bytes(packet[:1]) >> 4
    family: Family
    if version == 4 and len(packet) >= IPV4.size:
        first, length, label, fragment, protocol, source, destination = IPV4.unpack_from(packet)
        if fragment & FRAGMENT_OFFSET:
            return None
        family = 4
        start = 4 * (first & 15)
        length = max((length or full_length) - start, 0)
    elif version == 6 and len(packet) >= IPV6.size:
        label, length, protocol, source, destination = IPV6.unpack_from(packet)
        family = 6
        start = IPV6.size
        length = length or max(full_length - IPV6.size, 0)
    else:
        return None
    data = packet[start:]
    if len(data) < UDP_HEADER_BYTES or protocol not in (TCP, UDP, ICMP[family]):
        return None
    source_port, port = struct.unpack_from("!HH", data)
    transport: FlowTransport = "udp"
    shortest = header_bytes = UDP_HEADER_BYTES
    sequence = acknowledged = flags = mss = code = 0
    if protocol == TCP:
        sequence, acknowledged, offset, flags = struct.unpack_from("!4xIIBB", data.ljust(TCP_FLAGS_END, b"\0"))
        transport = "tcp"
        shortest = TCP_HEADER_BYTES
        header_bytes = 4 * (offset >> 4)
        mss = _parse_mss(data[TCP_HEADER_BYTES:header_bytes])
    elif protocol != UDP:
        shortest = header_bytes = ICMP_HEADER_BYTES
        transport = "icmp"
        port, code, source_port = struct.unpack_from("!BB2xH", data)
    return Segment(
        transport,
        family,
        int.from_bytes(source),
        int.from_bytes(destination),
        source_port,
        port,
        flags,
        mss,
        sequence,
        data[header_bytes:length],
        acknowledged,
        length,
        size=max(length - header_bytes, 0),
        ip_id=label & 0xFFFF,
        icmp_code=code,
        has_whole_header=min(len(data), length) >= shortest,
    )


def _parse_mss(options: bytes) -> int:
    """Return the MSS in a TCP header's options, or 0 if it is missing or the options are malformed."""
    offset = 0
    while offset < len(options) and options[offset] != OPTION_END:
        if options[offset] == OPTION_NOP:
            offset += 1
            continue
        option_length = options[offset + 1] if offset + 1 < len(options) else 0
        if option_length < 2:  # the length includes the type and length bytes
            return 0
        if options[offset] == OPTION_MSS and offset + 4 <= len(options):
            return int.from_bytes(options[offset + 2 : offset + 4])
        offset += option_length
    return 0


def parse_headers(packet: bytes, *, is_quoted: bool = False, full_length: int = 0) -> Sighting | None:
    """Return a TCP or UDP packet, or an ICMP error about one, as doctor records it. Return None for anything else."""
    segment = parse_packet(packet, full_length)
    return as_sighting(segment, is_quoted=is_quoted) if segment else None


def as_sighting(segment: Segment, *, is_quoted: bool = False) -> Sighting | None:
    """Like ``parse_headers``, for a parsed packet."""
    family = segment.family
    ends = (segment.source, segment.source_port, segment.destination, segment.port)
    if segment.transport == "tcp":
        return Sighting(family, "tcp", *ends, segment.sequence, segment.acknowledged, segment.flag_bits, segment.size)
    if segment.transport == "udp":
        return Sighting(family, "udp", *ends, segment.ip_id << 16 | segment.length, size=segment.size)
    kind = segment.port
    if is_quoted or kind not in ERROR_TYPES[family] or not (quoted := parse_headers(segment.payload, is_quoted=True)):
        return None
    return replace(quoted, error=ERROR_CODES.get((family, kind), {}).get(segment.icmp_code, ERROR_TYPES[family][kind]))
