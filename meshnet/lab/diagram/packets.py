"""Captured segments as the lab shows them, and raw TCP packets that need no scapy."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace

from meshnet.core.kernel.packet_headers import TCP as TCP
from meshnet.core.kernel.packet_headers import UDP as UDP
from meshnet.core.model.cidr import Family, format_address
from meshnet.lab.testbed.capture import Frame
from meshnet.probe.traffic import frames

SYN = 0x02
RST = 0x04
PSH = 0x08
ACK = 0x10
FIN = 0x01
IPV4_HEADER_BYTES = 20
TCP_CHECKSUM_OFFSET = 16
IPV4_VERSION_AND_IHL = 0x45
IPV6_VERSION_WORD = 6 << 28
TCP_DATA_OFFSET = 5 << 4
TTL = 64
TCP_WINDOW = 512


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
    parsed = frames.parse_frame(frame.data)
    if parsed is None or parsed.transport == "icmp":
        return None
    source = format_address(parsed.family, parsed.source)
    destination = format_address(parsed.family, parsed.destination)
    flow = (source, parsed.source_port, destination, parsed.port)
    numbers = (parsed.flag_bits, parsed.sequence, parsed.acknowledged, len(parsed.payload), parsed.mss)
    return Segment(frame, parsed.family, TCP if parsed.transport == "tcp" else UDP, *flow, *numbers)


def parse_frames(captured: Iterable[Frame]) -> list[Segment]:
    """Return the TCP and UDP segments, with each connection on lo under the source port that its server sees.

    A capture on lo comes after NAT in both directions. So if NAT changes a port, the replies show the original one.
    """
    syn_ports: dict[tuple[str, int], int] = {}
    server_side_ports: dict[tuple[str, int, str, int], int] = {}
    segments = []
    for segment in filter(None, map(parse_frame, captured)):
        if segment.frame.interface == "lo" and segment.transport == TCP:
            if segment.kind == "SYN":
                syn_ports[segment.source, (segment.sequence + 1) & 0xFFFFFFFF] = segment.source_port
            elif segment.kind == "SYN-ACK" or (segment.kind == "RST" and segment.flow not in server_side_ports):
                port = syn_ports.get((segment.destination, segment.acknowledged), segment.destination_port)
                server_side_ports[segment.flow] = port
            segment = replace(segment, destination_port=server_side_ports.get(segment.flow, segment.destination_port))
        segments.append(segment)
    return segments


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
