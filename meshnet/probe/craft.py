"""Build and parse Ethernet frames with scapy.

scapy is GPL-2.0-only and optional (the ``probe`` extra), so no other module imports it. Building a frame takes about a
millisecond, so each is built once and then sent as bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from meshnet.kernel.netfilter.tracing import split_headers
from meshnet.kernel.process.run import pip_install_hint
from meshnet.model.cidr import Family, format_address, parse_address
from meshnet.model.errors import UnsupportedError
from meshnet.model.flow import Flow, FlowTransport

DNS_QUERY = bytes.fromhex("6d6e01000001000000000000") + b"\x05probe\x07meshnet\x00" + bytes.fromhex("00010001")
"""An A query for probe.meshnet (RFC 1035 section 4)."""

INITIAL_SEQUENCE = 1000
ETHERNET_HEADER_BYTES = 14


@dataclass(frozen=True, slots=True)
class Segment:
    """A parsed TCP segment, UDP datagram or ping.

    ``port`` is the destination port. For a ping, ``source_port`` is the ICMP identifier and ``port`` is the ICMP type.
    """

    transport: FlowTransport
    family: Family
    source: int
    destination: int
    source_port: int
    port: int
    flags: str = ""
    mss: int = 0
    sequence: int = 0
    payload: bytes = b""


def _import_scapy() -> Any:
    """Return scapy's inet, inet6 and l2 modules. Raises UnsupportedError if scapy is not installed."""
    try:
        from scapy.layers import inet, inet6, l2
    except ImportError as error:
        reason = "sending test packets needs scapy, which is not installed"
        raise UnsupportedError([reason], hint=pip_install_hint("scapy")) from error
    return inet, inet6, l2


def require_scapy() -> None:
    """Raise UnsupportedError if scapy is not installed. Call this before changing a namespace."""
    _import_scapy()


def first_packet(flow: Flow, source_port: int, macs: tuple[str, str]) -> bytes:
    """Build the first frame of a flow: a SYN for TCP, or a DNS query for UDP. ``macs`` is (source, destination)."""
    inet, _, _ = _import_scapy()
    ports = {"sport": source_port, "dport": flow.port}
    if flow.transport == "tcp":
        transport_layer = inet.TCP(**ports, flags="S", seq=INITIAL_SEQUENCE, options=[("MSS", 1400)])
    else:
        transport_layer = inet.UDP(**ports) / DNS_QUERY
    return _build_frame(flow.family, flow.source, flow.destination, macs, transport_layer)


def reset_packet(received: Segment, macs: tuple[str, str]) -> bytes:
    """Build the RST frame that replies to a received SYN or SYN-ACK. ``macs`` is (source, destination)."""
    inet, _, _ = _import_scapy()
    ports = {"sport": received.port, "dport": received.source_port}
    is_syn = received.flags == "S"
    sequence = 0 if is_syn else INITIAL_SEQUENCE + 1  # for a SYN-ACK, continue from the SYN that meshnet sent
    transport_layer = inet.TCP(**ports, flags="RA", seq=sequence, ack=received.sequence + 1)
    return _build_frame(received.family, received.destination, received.source, macs, transport_layer)


def _build_frame(family: Family, source: int, destination: int, macs: tuple[str, str], transport_layer: Any) -> bytes:
    """Wrap a TCP or UDP layer in IP and Ethernet headers. ``macs`` is (source, destination)."""
    inet, inet6, l2 = _import_scapy()
    addresses = {"src": format_address(family, source), "dst": format_address(family, destination)}
    ip_layer = inet.IP(**addresses) if family == 4 else inet6.IPv6(**addresses)
    source_mac, destination_mac = macs
    return bytes(l2.Ether(src=source_mac, dst=destination_mac) / ip_layer / transport_layer)


def possible_ports(frame: bytes) -> set[int]:
    """Return the numbers where a probe or its reply has ports or a ping's id. Much faster than ``parse_frame``."""
    _, transport_header = split_headers(frame[ETHERNET_HEADER_BYTES:])
    return {int.from_bytes(transport_header[offset : offset + 2]) for offset in (0, 2, 4)}


def parse_frame(frame: bytes) -> Segment | None:
    """Parse a frame that contains TCP, UDP or a ping. Return None for any other frame."""
    inet, inet6, l2 = _import_scapy()
    packet = l2.Ether(frame)
    ip_layer = packet.getlayer(inet.IP) or packet.getlayer(inet6.IPv6)
    transport_layer = packet.getlayer(inet.TCP) or packet.getlayer(inet.UDP)
    ping = packet.getlayer(inet.ICMP) or packet.getlayer(inet6.ICMPv6EchoRequest)
    if ip_layer is None or (transport_layer is None and ping is None):
        return None
    family, source = parse_address(ip_layer.src)
    _, destination = parse_address(ip_layer.dst)
    if transport_layer is None:
        # ICMP has no ports, so the port fields store the ping's id and type.
        return Segment("icmp", family, source, destination, source_port=ping.id or 0, port=ping.type)
    if not isinstance(transport_layer, inet.TCP):
        return Segment(
            "udp",
            family,
            source,
            destination,
            transport_layer.sport,
            transport_layer.dport,
            payload=bytes(transport_layer.payload),
        )
    mss = next((option_value for name, option_value in transport_layer.options if name == "MSS"), 0)
    return Segment(
        "tcp",
        family,
        source,
        destination,
        transport_layer.sport,
        transport_layer.dport,
        str(transport_layer.flags),
        mss,
        transport_layer.seq,
    )
