"""Parse the TCP and UDP headers of captured Ethernet frames, and build raw TCP packets."""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass

from meshnet.model.cidr import Family
from meshnet.testbed.capture import Frame

IP_OFFSET, IPV4, IPV6, TCP, UDP = 14, 0x0800, 0x86DD, 6, 17
SYN, RST, PSH, ACK, FIN = 0x02, 0x04, 0x08, 0x10, 0x01
OPTION_END, OPTION_NOP, OPTION_MSS = 0, 1, 2
"""RFC 9293 section 3.2; linux/if_ether.h."""

IPV4_HEADER_BYTES, IPV6_HEADER_BYTES, TCP_HEADER_BYTES, UDP_HEADER_BYTES = 20, 40, 20, 8
ETHERTYPE_OFFSET, TCP_CHECKSUM_OFFSET = 12, 16
IPV4_VERSION_AND_IHL, IPV6_VERSION_WORD, TCP_DATA_OFFSET = 0x45, 6 << 28, 5 << 4
TTL, TCP_WINDOW = 64, 512


@dataclass(frozen=True, slots=True)
class Segment:
    """A captured TCP segment or UDP datagram.

    ``length`` is the payload size. ``segment_size`` is the MSS that a SYN or SYN-ACK announces, otherwise 0.
    """

    frame: Frame
    family: Family
    transport: int
    source: str
    source_port: int
    destination: str
    destination_port: int
    flags: int = 0
    sequence: int = 0
    acknowledged: int = 0
    length: int = 0
    segment_size: int = 0

    @property
    def flow(self) -> tuple[str, int, str, int]:
        return (self.source, self.source_port, self.destination, self.destination_port)

    @property
    def reverse_flow(self) -> tuple[str, int, str, int]:
        return (self.destination, self.destination_port, self.source, self.source_port)

    @property
    def kind(self) -> str:
        """One of ``SYN``, ``SYN-ACK``, ``RST``, ``FIN``, ``data``, ``ACK`` or ``datagram``."""
        if self.transport == UDP:
            return "datagram"
        if self.flags & RST:
            return "RST"
        if self.flags & SYN:
            return "SYN-ACK" if self.flags & ACK else "SYN"
        if self.flags & FIN:
            return "FIN"
        return "data" if self.length else "ACK"


def parse_frame(frame: Frame) -> Segment | None:
    """Parse a TCP or UDP frame. Return None for anything else, such as ARP or ICMP."""
    data = frame.data
    ethertype = int.from_bytes(data[ETHERTYPE_OFFSET:IP_OFFSET])
    if ethertype == IPV4 and len(data) >= IP_OFFSET + IPV4_HEADER_BYTES:
        version_and_ihl, total_length, protocol, *raw_addresses = struct.unpack_from("!BxH5xB2x4s4s", data, IP_OFFSET)
        header_length = (version_and_ihl & 0x0F) * 4
        addresses = [socket.inet_ntop(socket.AF_INET, raw) for raw in raw_addresses]
        return _parse_transport(frame, 4, protocol, addresses, IP_OFFSET + header_length, total_length - header_length)
    if ethertype == IPV6 and len(data) >= IP_OFFSET + IPV6_HEADER_BYTES:
        payload_length, protocol, *raw_addresses = struct.unpack_from("!4xHBx16s16s", data, IP_OFFSET)
        addresses = [socket.inet_ntop(socket.AF_INET6, raw) for raw in raw_addresses]
        return _parse_transport(frame, 6, protocol, addresses, IP_OFFSET + IPV6_HEADER_BYTES, payload_length)
    return None


def _parse_transport(
    frame: Frame, family: Family, protocol: int, addresses: list[str], offset: int, length: int
) -> Segment | None:
    """Parse the TCP or UDP header at ``offset``. Return None for other protocols or a truncated header.

    ``addresses`` is [source, destination], and ``length`` is the size of the IP payload.
    """
    data = frame.data
    source, destination = addresses
    if protocol == UDP and len(data) >= offset + UDP_HEADER_BYTES:
        source_port, destination_port = struct.unpack_from("!2H", data, offset)
        return Segment(
            frame,
            family,
            protocol,
            source,
            source_port,
            destination,
            destination_port,
            length=length - UDP_HEADER_BYTES,
        )
    if protocol != TCP or len(data) < offset + TCP_HEADER_BYTES:
        return None
    source_port, destination_port, sequence, acknowledged, data_offset, flags = struct.unpack_from(
        "!2H2I2B", data, offset
    )
    header_length = (data_offset >> 4) * 4
    mss = _parse_mss(data[offset + TCP_HEADER_BYTES : offset + header_length]) if flags & SYN else 0
    endpoints = (source, source_port, destination, destination_port)
    return Segment(frame, family, protocol, *endpoints, flags, sequence, acknowledged, length - header_length, mss)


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


def tcp_packet(source: str, destination: str, ports: tuple[int, int], seq_ack: tuple[int, int], data: bytes) -> bytes:
    """Build an IP packet with a TCP data segment, for sending on a raw socket.

    ``ports`` is (source, destination), and ``seq_ack`` is (sequence number, acknowledgement number).
    """
    is_ipv6 = ":" in source
    addresses = b"".join(
        socket.inet_pton(socket.AF_INET6 if is_ipv6 else socket.AF_INET, host) for host in (source, destination)
    )
    sequence, ack = (number & 0xFFFFFFFF for number in seq_ack)
    segment = bytearray(struct.pack("!2H2I2BH4x", *ports, sequence, ack, TCP_DATA_OFFSET, ACK | PSH, TCP_WINDOW) + data)
    length = len(segment)
    pseudo_header = addresses + (struct.pack("!I3xB", length, TCP) if is_ipv6 else struct.pack("!xBH", TCP, length))
    struct.pack_into("!H", segment, TCP_CHECKSUM_OFFSET, _checksum(pseudo_header + segment))
    if is_ipv6:
        return struct.pack("!IHBB", IPV6_VERSION_WORD, length, TCP, TTL) + addresses + segment
    # The kernel fills in the identification and the checksum of a raw packet (raw(7), IP_HDRINCL).
    return struct.pack("!BxH4x2B2x", IPV4_VERSION_AND_IHL, IPV4_HEADER_BYTES + length, TTL, TCP) + addresses + segment


def _checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    padded = data + bytes(len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(padded) // 2}H", padded))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return 0xFFFF - total
