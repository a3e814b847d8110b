"""Build and decode Ethernet frames with scapy.

scapy is GPL-2.0-only and optional (the ``probe`` extra), so no other module imports it. Building a frame takes about a
millisecond, so each is built once and then sent as bytes.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from meshnet.core.kernel.packet_headers import TCP_HEADER_BYTES, Segment
from meshnet.core.kernel.process.run import pip_install_hint
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.flow import Flow
from meshnet.core.model.text import printable
from meshnet.probe.traffic.frames import parse_frame as parse_frame
from meshnet.proxy.wire import dns_message

DNS_QUERY = dns_message.build_query("probe.meshnet", dns_message.A)

INITIAL_SEQUENCE = 1000
NO_MAC = "00:00:00:00:00:00"
MAX_DESCRIPTION_LENGTH = 300
TRANSPORT_OFFSET = {4: 34, 6: 54}  # the Ethernet and IP headers


def _import_scapy() -> Any:
    """Return scapy's inet, inet6 and l2 modules. Raises UnsupportedError if scapy is not installed."""
    try:
        from scapy.layers import inet, inet6, l2
    except ImportError as error:
        reason = "sending test packets needs scapy, which is not installed"
        raise UnsupportedError([reason], hint=pip_install_hint("scapy")) from error
    return inet, inet6, l2


def can_probe() -> bool:
    return find_spec("scapy") is not None


def require_scapy() -> None:
    """Raise UnsupportedError if scapy is not installed. Call this before changing a namespace."""
    _import_scapy()


def first_packet(flow: Flow, source_port: int, macs: tuple[str, str], stray: str = "") -> bytes:
    """Build the first frame of a flow: a SYN, a DNS query or a ping. ``macs`` is (source, destination).

    ``stray`` gives a TCP segment these flags instead of SYN.
    """
    inet, inet6, _ = _import_scapy()
    ports = {"sport": source_port, "dport": flow.port}
    macs = (flow.mac or macs[0], macs[1])
    if flow.transport == "icmp":
        transport_layer = (inet.ICMP if flow.family == 4 else inet6.ICMPv6EchoRequest)(id=source_port)
    elif stray:
        transport_layer = inet.TCP(**ports, flags=stray, seq=INITIAL_SEQUENCE, ack=INITIAL_SEQUENCE)
    elif flow.transport == "tcp":
        transport_layer = inet.TCP(**ports, flags="S", seq=INITIAL_SEQUENCE, options=[("MSS", 1400)])
    else:
        transport_layer = inet.UDP(**ports) / DNS_QUERY
    return _build_frame(flow.family, flow.source, flow.destination, macs, transport_layer)


def stray_segment(flow: Flow, source_port: int, flags: str) -> bytes:
    """Build a TCP header for a raw socket, with the checksum for the flow's addresses."""
    return first_packet(flow, source_port, (NO_MAC, NO_MAC), flags)[-TCP_HEADER_BYTES:]


def reset_packet(received: Segment, macs: tuple[str, str]) -> bytes:
    """Build the RST frame that replies to a received SYN or SYN-ACK. ``macs`` is (source, destination)."""
    inet, _, _ = _import_scapy()
    ports = {"sport": received.port, "dport": received.source_port}
    is_syn = received.flags == "S"
    sequence = 0 if is_syn else INITIAL_SEQUENCE + 1  # for a SYN-ACK, continue from the SYN that meshnet sent
    transport_layer = inet.TCP(**ports, flags="RA", seq=sequence, ack=received.sequence + 1)
    return _build_frame(received.family, received.destination, received.source, macs, transport_layer)


def segment_frame(segment: Segment, macs: tuple[str, str]) -> bytes:
    """Build the frame of a TCP segment, or of a datagram with a DNS query. ``macs`` is (source, destination)."""
    inet, _, _ = _import_scapy()
    ports = {"sport": segment.source_port, "dport": segment.port}
    if segment.transport == "udp":
        transport_layer = inet.UDP(**ports) / DNS_QUERY
    else:
        header = inet.TCP(**ports, flags=segment.flag_bits, seq=segment.sequence, ack=segment.acknowledged)
        transport_layer = header / segment.payload
    return _build_frame(segment.family, segment.source, segment.destination, macs, transport_layer)


def datagram_reply(received: Segment, payload: bytes, macs: tuple[str, str]) -> bytes:
    """Build the frame that answers a datagram. ``macs`` is (source, destination)."""
    inet, _, _ = _import_scapy()
    datagram = inet.UDP(sport=received.port, dport=received.source_port) / payload
    return _build_frame(received.family, received.destination, received.source, macs, datagram)


def segment_bytes(segment: Segment) -> bytes:
    """Build the same for a raw socket, which adds the IP header itself."""
    return segment_frame(segment, (NO_MAC, NO_MAC))[TRANSPORT_OFFSET[segment.family] :]


def _build_frame(family: Family, source: int, destination: int, macs: tuple[str, str], transport_layer: Any) -> bytes:
    """Wrap a transport layer in IP and Ethernet headers. ``macs`` is (source, destination)."""
    inet, inet6, l2 = _import_scapy()
    addresses = {"src": format_address(family, source), "dst": format_address(family, destination)}
    ip_layer = inet.IP(**addresses) if family == 4 else inet6.IPv6(**addresses)
    source_mac, destination_mac = macs
    return bytes(l2.Ether(src=source_mac, dst=destination_mac) / ip_layer / transport_layer)


def describe_frame(frame: bytes) -> str:
    """Return a line with every layer of a frame, whatever its protocol."""
    inet, _, l2 = _import_scapy()
    packet = l2.Ether(frame)
    text: str = packet.payload.summary()
    if tcp := packet.getlayer(inet.TCP):
        text += f" seq={tcp.seq} ack={tcp.ack} window={tcp.window}"
    return printable(text, MAX_DESCRIPTION_LENGTH)
