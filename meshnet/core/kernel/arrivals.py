"""Watch for connections that arrive and get no reply. Conntrack forgets those that are dropped or refused."""

from __future__ import annotations

import ctypes
import socket
import struct
import time
from dataclasses import replace

from meshnet.core.kernel.packet_headers import parse_packet
from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.traffic import Attempt, untracked_attempt
from meshnet.core.model.ports import Transport

ALL_PROTOCOLS = 3
ATTACH_FILTER = 26
HEADER_BYTES = 80
FAMILIES: dict[int, Family] = {0x0800: 4, 0x86DD: 6}
ACK = 0x10
MAX_FLOWS = 20_000
PATIENCE_SECONDS = 0.5

FILTER = (
    (0x30, 0, 0, 0),  # load the IP version
    (0x74, 0, 0, 4),
    (0x15, 0, 6, 4),
    (0x30, 0, 0, 9),  # IPv4: load the protocol
    (0x15, 9, 0, 17),
    (0x15, 0, 9, 6),
    (0xB1, 0, 0, 0),
    (0x50, 0, 0, 13),  # load the TCP flags
    (0x05, 0, 0, 4),
    (0x30, 0, 0, 6),  # IPv6: load the protocol
    (0x15, 3, 0, 17),
    (0x15, 0, 3, 6),
    (0x30, 0, 0, 53),  # load the TCP flags
    (0x45, 0, 1, 2),  # SYN
    (0x06, 0, 0, HEADER_BYTES),
    (0x06, 0, 0, 0),
)
"""Classic BPF that passes the headers of UDP datagrams, and of TCP segments with SYN."""

Endpoint = tuple[int, int]
Key = tuple[Transport, Family, Endpoint, Endpoint]


class Arrivals:
    """A watcher for incoming connections that get no reply.

    Listens in the network namespace in which it was created. Raises OSError without CAP_NET_RAW.
    """

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS))
        program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in FILTER))
        self._socket.setsockopt(
            socket.SOL_SOCKET, ATTACH_FILTER, struct.pack("HP", len(FILTER), ctypes.addressof(program))
        )
        self._waiting: dict[Key, tuple[str, float]] = {}
        self._sent: set[Key] = set()

    def close(self) -> None:
        self._socket.close()

    def listen(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (remaining := deadline - time.monotonic()) > 0:
            self._socket.settimeout(remaining)
            try:
                data, (link, protocol, kind, *_) = self._socket.recvfrom(HEADER_BYTES)
            except TimeoutError:
                return
            if link != "lo" and protocol in FAMILIES and (packet := _flow_of(data)):
                self._record(*packet, link, kind)

    def _record(self, key: Key, can_open: bool, link: str, kind: int) -> None:
        transport, family, source, destination = key
        reverse = (transport, family, destination, source)
        if kind == socket.PACKET_OUTGOING:
            self._waiting.pop(reverse, None)
            if transport == "udp" and len(self._sent) < MAX_FLOWS:
                self._sent.add(key)
        elif kind == socket.PACKET_HOST and can_open and len(self._waiting) < MAX_FLOWS:
            may_be_reply = transport == "udp" and (reverse in self._sent or len(self._sent) >= MAX_FLOWS)
            if not may_be_reply:  # a bridge sees the packet after its port, so the last interface counts
                self._waiting[key] = link, self._waiting.get(key, ("", time.monotonic()))[1]

    def unanswered(self) -> list[Attempt]:
        now = time.monotonic()
        return [
            replace(untracked_attempt(*key, "unanswered"), interface=link, age=int(now - since))
            for key, (link, since) in self._waiting.items()
            if now - since > PATIENCE_SECONDS
        ]


def _flow_of(data: bytes) -> tuple[Key, bool] | None:
    """Return a packet's flow, and whether it can be the first of a connection."""
    segment = parse_packet(data)
    if segment is None or segment.transport == "icmp" or not segment.has_whole_header:
        return None
    source = (segment.source, segment.source_port)
    destination = (segment.destination, segment.port)
    return (segment.transport, segment.family, source, destination), not segment.flag_bits & ACK
