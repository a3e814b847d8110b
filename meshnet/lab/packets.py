"""Parse the TCP and UDP headers of captured Ethernet frames, and build raw TCP packets."""

from __future__ import annotations

import socket
import struct

from meshnet.lab.capture import Frame
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

IP_OFFSET, IPV4, IPV6, TCP, UDP = 14, 0x0800, 0x86DD, 6, 17
SYN, RST, PSH, ACK, FIN = 0x02, 0x04, 0x08, 0x10, 0x01
OPTION_END, OPTION_NOP, OPTION_MSS = 0, 1, 2
"""RFC 9293 section 3.2; linux/if_ether.h."""


@value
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
    if len(data) < IP_OFFSET + 20:
        return None
    ethertype = int.from_bytes(data[12:14])
    if ethertype == IPV4:
        header_length = (data[IP_OFFSET] & 0x0F) * 4
        length = struct.unpack_from("!H", data, IP_OFFSET + 2)[0]
        addresses = [
            socket.inet_ntop(socket.AF_INET, data[IP_OFFSET + offset : IP_OFFSET + offset + 4]) for offset in (12, 16)
        ]
        return _parse_transport(
            frame, 4, data[IP_OFFSET + 9], addresses, IP_OFFSET + header_length, length - header_length
        )
    if ethertype == IPV6 and len(data) >= IP_OFFSET + 40:
        length = struct.unpack_from("!H", data, IP_OFFSET + 4)[0]
        addresses = [
            socket.inet_ntop(socket.AF_INET6, data[IP_OFFSET + offset : IP_OFFSET + offset + 16]) for offset in (8, 24)
        ]
        return _parse_transport(frame, 6, data[IP_OFFSET + 6], addresses, IP_OFFSET + 40, length)
    return None


def _parse_transport(
    frame: Frame, family: Family, protocol: int, addresses: list[str], offset: int, length: int
) -> Segment | None:
    """Parse the TCP or UDP header at ``offset``. Return None for other protocols or a truncated header.

    ``addresses`` is [source, destination], and ``length`` is the size of the IP payload.
    """
    data = frame.data
    if protocol == UDP and len(data) >= offset + 8:
        source_port, destination_port = struct.unpack_from("!2H", data, offset)
        return Segment(
            frame, family, protocol, addresses[0], source_port, addresses[1], destination_port, length=length - 8
        )
    if protocol != TCP or len(data) < offset + 20:
        return None
    source_port, destination_port, sequence, acknowledged, data_offset, flags = struct.unpack_from(
        "!2H2I2B", data, offset
    )
    header_length = (data_offset >> 4) * 4
    mss = _parse_mss(data[offset + 20 : offset + header_length]) if flags & SYN else 0
    endpoints = (addresses[0], source_port, addresses[1], destination_port)
    return Segment(frame, family, protocol, *endpoints, flags, sequence, acknowledged, length - header_length, mss)


def _parse_mss(options: bytes) -> int:
    """Return the MSS in a TCP header's options, or 0 if it is missing or the options are malformed."""
    offset = 0
    while offset < len(options) and options[offset] != OPTION_END:
        if options[offset] == OPTION_NOP:
            offset += 1
            continue
        if offset + 1 >= len(options) or options[offset + 1] < 2:
            return 0
        if options[offset] == OPTION_MSS and offset + 4 <= len(options):
            return int.from_bytes(options[offset + 2 : offset + 4])
        offset += options[offset + 1]
    return 0


def tcp_packet(source: str, destination: str, ports: tuple[int, int], seq_ack: tuple[int, int], data: bytes) -> bytes:
    """Build an IP packet with a TCP data segment, for sending on a raw socket.

    ``ports`` is (source, destination), and ``seq_ack`` is (sequence number, acknowledgement number).
    """
    is_ipv6 = ":" in source
    addresses = b"".join(
        socket.inet_pton(socket.AF_INET6 if is_ipv6 else socket.AF_INET, host) for host in (source, destination)
    )
    header = struct.pack(
        "!2H2I2B3H", *ports, *(number & 0xFFFFFFFF for number in seq_ack), 5 << 4, ACK | PSH, 512, 0, 0
    )
    length = len(header) + len(data)
    pseudo_header = addresses + (struct.pack("!I3xB", length, TCP) if is_ipv6 else struct.pack("!xBH", TCP, length))
    checksum = _checksum(pseudo_header + header + data)
    segment = header[:16] + struct.pack("!H", checksum) + header[18:] + data
    if is_ipv6:
        return struct.pack("!IHBB", 6 << 28, length, TCP, 64) + addresses + segment
    # the kernel fills in the identification and the checksum of a raw packet (raw(7), IP_HDRINCL)
    return struct.pack("!2B3H2BH", 0x45, 0, 20 + length, 0, 0, 64, TCP, 0) + addresses + segment


def _checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071)."""
    padded = data + bytes(len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(padded) // 2}H", padded))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return 0xFFFF - total
