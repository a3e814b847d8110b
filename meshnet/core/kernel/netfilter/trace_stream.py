"""Group an endless stream of trace events into packets, and count the events that are lost under load."""

import errno
import math
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass, field

from meshnet.core.kernel.netfilter import tracing
from meshnet.core.kernel.netfilter.tracing import Event, parse_endpoints
from meshnet.core.kernel.netlink.client import NFGENMSG_SIZE, decode_string, parse_attributes, parse_messages

BUFFER_BYTES = 4 << 20  # a larger backlog would take more than a second to print
DATAGRAMS_PER_READ = 1000
SO_MEMINFO = 55
MEMINFO = struct.Struct("=I28xI")  # queued bytes and dropped messages
GAP_MARGIN_BYTES = 64 << 10
GAP_MARGIN_DATAGRAMS = 256
MAX_EVENTS_PER_PACKET = 10_000
BUILT_IN_CHAINS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")


@dataclass
class TracedPacket:
    endpoints: tuple[str, str] = ("?", "?")
    events: list[Event] = field(default_factory=list)
    is_active: bool = True
    may_lack_events: bool = False
    positions: dict[tuple[str, str], float] = field(default_factory=dict)  # the last rule in each built-in chain

    def has_passed(self, event: Event) -> bool:
        """Return whether this packet is already past a rule, so that the event belongs to another packet."""
        chain = event.table, event.chain
        if chain not in self.positions:
            return False
        return chain != next(reversed(self.positions)) or (event.number or math.inf) <= self.positions[chain]


class PacketStream:
    """The packets on one of a Tracer's sockets. ``has_backlog`` is true if ``read`` left events in the socket."""

    def __init__(self, sock: socket.socket, parse: Callable[[int, bytes], Event | None]) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, tracing.SO_RCVBUFFORCE, BUFFER_BYTES)
        self.has_backlog = False
        self._socket = sock
        self._parse = parse
        self._pending: list[TracedPacket] = []
        self._latest: dict[bytes, TracedPacket] = {}
        self._has_overflowed = False
        self._datagrams_near_gap = 0
        self._discarded_events = 0

    @property
    def lost_events(self) -> int:
        return self._memory_info()[1] + self._discarded_events

    def read(self) -> list[TracedPacket]:
        """Return the packets that got no further event since the last call. The kernel doesn't report a path's end."""
        for packet in self._pending:
            packet.is_active = False
        count = 0
        while count < DATAGRAMS_PER_READ and (data := self._receive()):
            count += 1
            for _, message_type, _, body in parse_messages(data, "trace events"):
                self._add(message_type, body)
        self.has_backlog = count == DATAGRAMS_PER_READ
        if not count:
            self._datagrams_near_gap = 0
        finished = [packet for packet in self._pending if not packet.is_active and packet.events]
        self._pending = [packet for packet in self._pending if packet.is_active]
        self._latest = {key: packet for key, packet in self._latest.items() if packet.is_active}
        # With part of its path missing, a packet could be given the wrong outcome.
        self._discarded_events += sum(len(packet.events) for packet in finished if packet.may_lack_events)
        return [packet for packet in finished if not packet.may_lack_events]

    def _memory_info(self) -> tuple[int, int]:
        return MEMINFO.unpack(self._socket.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, MEMINFO.size))

    def _receive(self) -> bytes:
        self._datagrams_near_gap = max(self._datagrams_near_gap - 1, 0)
        while True:
            # After an overflow the kernel drops every event until the queue is empty, so the gap is at the queue's end.
            if self._has_overflowed and self._memory_info()[0] < GAP_MARGIN_BYTES:
                self._has_overflowed = False
                self._datagrams_near_gap = GAP_MARGIN_DATAGRAMS
            try:
                return self._socket.recv(tracing.MAX_DATAGRAM_BYTES)
            except BlockingIOError:
                return b""
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._has_overflowed = True

    def _add(self, message_type: int, body: bytes) -> None:
        event = self._parse(message_type, body)
        attrs = parse_attributes(body, NFGENMSG_SIZE)
        if message_type == tracing.TRACE:
            packet = self._nft_packet(attrs)
        elif event is not None:
            packet = self._legacy_packet(attrs.get(tracing.LOG_PAYLOAD, b""), event)
        else:
            return
        if event is not None:
            packet.events.append(event)
        packet.is_active = len(packet.events) < MAX_EVENTS_PER_PACKET
        packet.may_lack_events |= self._datagrams_near_gap > 0 or not packet.is_active

    def _nft_packet(self, attrs: dict[int, bytes]) -> TracedPacket:
        # The packets of one flow often share an id, but each of them starts in the trace table.
        key = attrs.get(tracing.TRACE_ID, b"")
        ip_header = attrs.get(tracing.TRACE_NETWORK_HEADER, b"")
        is_start = ip_header and decode_string(attrs.get(tracing.TRACE_TABLE, b"")) == tracing.TABLE_NAME
        if is_start or key not in self._latest:
            self._start(key, ip_header, attrs.get(tracing.TRACE_TRANSPORT_HEADER, b""))
        return self._latest[key]

    def _legacy_packet(self, data: bytes, event: Event) -> TracedPacket:
        # The log has no packet id, so use what NAT keeps: the length, the IP id or flow label, and TCP's ACK and flags.
        ip_header, transport_header = tracing.split_headers(data)
        key = ip_header[2:6] + transport_header[4:6] + transport_header[8:14]
        if key not in self._latest or self._latest[key].has_passed(event):
            self._start(key, ip_header, transport_header)
        packet = self._latest[key]
        if event.chain in BUILT_IN_CHAINS:
            packet.positions[event.table, event.chain] = event.number or math.inf
        return packet

    def _start(self, key: bytes, ip_header: bytes, transport_header: bytes) -> None:
        self._latest[key] = TracedPacket(parse_endpoints(ip_header, transport_header)) if ip_header else TracedPacket()
        self._pending.append(self._latest[key])
