"""Read the packets that meshnet's rules refuse, at a bounded rate. Each one is either returned or counted as lost."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass

from meshnet.core.kernel.netfilter import packet_log
from meshnet.core.kernel.netlink import client
from meshnet.core.kernel.packet_headers import IPV4, IPV6, parse_packet
from meshnet.core.model.cidr import Family
from meshnet.core.model.refusal_log import parse_prefix

BUFFER_BYTES = 8 << 20
"""Room for about 100,000 packets in batches."""

PER_SECOND = 200
BURST = 2000
MAX_READS = 32768
DATAGRAM_BYTES = 1 << 16
FLOOD_PAUSE_SECONDS = 0.2
COUNTER_RANGE = 1 << 32


@dataclass(frozen=True, slots=True)
class RefusedPacket:
    """A packet that meshnet's rules refused.

    ``origin`` is the spec's field that refused it. ``protocol`` is tcp, udp, icmp or the IP protocol's number.

    Only TCP and UDP have ports, and only a local sender has a ``uid``.
    """

    spec: str
    origin: str
    family: Family
    protocol: str
    source: int
    destination: int
    source_port: int = 0
    port: int = 0
    uid: int | None = None


class RefusalReader:
    """Reads a socket that ``packet_log`` has bound to a group. During a flood, wait for ``resumes_at`` to read on."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.socket = sock
        self.resumes_at = 0.0
        self._allowance = float(BURST)
        self._last_read = time.monotonic()
        self._counted = self._known_drops = 0

    def read(self) -> tuple[list[RefusedPacket], int]:
        """Return the waiting packets, and how many others were refused since the last call."""
        now = time.monotonic()
        self._allowance = min(self._allowance + (now - self._last_read) * PER_SECOND, BURST)
        self._last_read = now
        allowed = int(self._allowance)
        received = 0
        last = b""
        messages: list[bytes] = []
        for last in self._receive():
            received += 1
            if len(messages) < allowed:
                messages += _split(last)[: allowed - len(messages)]
        self._allowance -= len(messages)
        packets = [packet for message in messages if (packet := _parse(message))]
        lost = self._count(max(received, len(messages)), last) - len(packets)
        if lost:
            self.resumes_at = now + FLOOD_PAUSE_SECONDS
        return packets, lost

    def _count(self, received: int, last_datagram: bytes) -> int:
        """Return the number of new packets. A dropped batch counts as one, until a later packet's number tells more."""
        drops = packet_log.count_drops(self.socket)
        count = received + (drops - self._known_drops) % COUNTER_RANGE
        self._known_drops = drops
        for message in _split(last_datagram)[-1:]:
            number = client.parse_attributes(message, client.NFGENMSG_SIZE).get(packet_log.LOG_SEQUENCE, b"")
            if (ahead := (int.from_bytes(number) + 1 - self._counted) % COUNTER_RANGE) < COUNTER_RANGE // 2:
                count = max(count, ahead)
        self._counted += count
        return count

    def _receive(self) -> Iterator[bytes]:
        with contextlib.suppress(BlockingIOError):
            for _ in range(MAX_READS):
                yield self.socket.recv(DATAGRAM_BYTES)


def _split(datagram: bytes) -> list[bytes]:
    messages = client.parse_messages(datagram, "the packet log")
    return [body for _, kind, _, body in messages if kind == packet_log.LOG_PACKET]


def _parse(message: bytes) -> RefusedPacket | None:
    attributes = client.parse_attributes(message, client.NFGENMSG_SIZE)
    rule = parse_prefix(client.decode_string(attributes.get(packet_log.LOG_PREFIX, b"")))
    uid = int.from_bytes(attributes[packet_log.LOG_UID]) if packet_log.LOG_UID in attributes else None
    data = attributes.get(packet_log.LOG_PAYLOAD, b"")
    if segment := parse_packet(data):
        ports = (0, 0) if segment.transport == "icmp" else (segment.source_port, segment.port)
        return RefusedPacket(*rule, segment.family, segment.transport, segment.source, segment.destination, *ports, uid)
    family: Family = 4 if int.from_bytes(data[:1]) >> 4 == 4 else 6
    header = IPV4 if family == 4 else IPV6
    if len(data) < header.size:
        return None
    *_, protocol, source, destination = header.unpack_from(data)
    return RefusedPacket(*rule, family, str(protocol), int.from_bytes(source), int.from_bytes(destination), uid=uid)
