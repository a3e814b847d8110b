"""Read the headers of Ethernet frames. Verdicts depend on them, so this works without the optional scapy."""

from __future__ import annotations

from meshnet.core.kernel import packet_headers as headers
from meshnet.core.kernel.packet_headers import Segment as Segment

IPV4 = 0x0800
IPV6 = 0x86DD
FAMILIES = {IPV4: 4, IPV6: 6}
ETHERTYPE_OFFSET = 12
IP_OFFSET = 14


def parse_frame(frame: bytes) -> Segment | None:
    """Return None unless the frame has a complete TCP, UDP or ICMP header."""
    family = FAMILIES.get(int.from_bytes(frame[ETHERTYPE_OFFSET:IP_OFFSET]))
    segment = headers.parse_packet(frame[IP_OFFSET:]) if family else None
    return segment if segment and segment.family == family and segment.has_whole_header else None


# deprecated
TCP = headers.TCP
UDP = headers.UDP
ICMP = headers.ICMP[4]
ICMP6 = headers.ICMP[6]
FRAGMENT_OFFSET_MASK = headers.FRAGMENT_OFFSET
IPV6_HEADER_BYTES = headers.IPV6.size
TCP_HEADER_BYTES, UDP_HEADER_BYTES = headers.TCP_HEADER_BYTES, headers.UDP_HEADER_BYTES
OPTION_END = headers.OPTION_END
OPTION_NOP = headers.OPTION_NOP
OPTION_MSS = headers.OPTION_MSS
