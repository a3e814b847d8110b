"""Capture packets with AF_PACKET sockets and write them as pcap files.

The kernel timestamps and queues the packets until they are drained. There is no reader thread, because it would compete
for CPU time with the servers under test.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from dataclasses import dataclass
from pathlib import Path

from meshnet.core.kernel.netns import Namespace

ETH_P_ALL = 0x0003
SO_RCVBUFFORCE = 33
SO_TIMESTAMPNS = 35
PACKET_OUTGOING = 4
"""linux/if_ether.h, asm-generic/socket.h, linux/if_packet.h."""

BUFFER_BYTES = 64 * 1024 * 1024
"""Queue size per interface. A loop that is stopped after 600 connections fills about a quarter of it."""

SNAP_LENGTH = 65535
ANCILLARY_BYTES = 256
PCAP_VERSION = (2, 4)
PCAP_NANOSECONDS = 0xA1B23C4D
"""The magic number of classic pcap with nanosecond timestamps."""
LINKTYPE_ETHERNET = 1
"""The link type. lo also has Ethernet headers."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One captured Ethernet frame."""

    interface: str
    timestamp_ns: int
    is_outgoing: bool
    data: bytes


class Capture:
    """Captures packets on a namespace's interfaces from the moment it is created. Requires CAP_NET_RAW.

    Create it well before the first packet of interest. The kernel takes a moment to turn on timestamping (netstamp_work
    in net/core/dev.c), so the earliest packets may get inaccurate timestamps.
    """

    def __init__(self, namespace: Namespace, interfaces: tuple[str, ...]) -> None:
        self._stack = contextlib.ExitStack()
        self._sockets: list[tuple[str, socket.socket]] = []
        with namespace.entered():
            for interface in interfaces:
                # Protocol 0 receives nothing, so no packets from other interfaces are queued before the bind.
                sock = self._stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
                _enlarge_buffer(sock)
                sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
                sock.bind((interface, ETH_P_ALL))
                sock.setblocking(False)
                self._sockets.append((interface, sock))

    def drain(self) -> list[Frame]:
        """Return the frames captured since the last call, oldest first."""
        frames = [frame for interface, sock in self._sockets for frame in _read_frames(interface, sock)]
        return sorted(frames, key=lambda frame: frame.timestamp_ns)

    def close(self) -> None:
        self._stack.close()

    def __enter__(self) -> Capture:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _enlarge_buffer(sock: socket.socket) -> None:
    """Set the receive buffer to BUFFER_BYTES. In a user namespace, the kernel caps it at rmem_max (socket(7))."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)


def _read_frames(interface: str, sock: socket.socket) -> list[Frame]:
    """Read all queued frames from a socket. On lo every packet appears twice, so the outgoing copy is skipped."""
    frames: list[Frame] = []
    while True:
        try:
            data, ancillary, _flags, link_address = sock.recvmsg(SNAP_LENGTH, ANCILLARY_BYTES)
        except BlockingIOError:
            return frames
        _interface, _protocol, packet_type, *_ = link_address
        is_outgoing = packet_type == PACKET_OUTGOING
        if interface == "lo" and is_outgoing:
            continue
        timestamp = next((_parse_timespec(content) for level, kind, content in ancillary if kind == SO_TIMESTAMPNS), 0)
        frames.append(Frame(interface, timestamp, is_outgoing, data))


def _parse_timespec(content: bytes) -> int:
    """Convert the kernel's old ``struct timespec``, which has two C longs, to nanoseconds."""
    seconds, nanoseconds = struct.unpack_from("ll", content)
    return int(seconds) * 1_000_000_000 + int(nanoseconds)


def write_pcap(path: Path, frames: list[Frame]) -> None:
    """Write frames to a pcap file for tcpdump or Wireshark."""
    with path.open("wb") as file:
        reserved = (0, 0)
        file.write(struct.pack("=IHHiIII", PCAP_NANOSECONDS, *PCAP_VERSION, *reserved, SNAP_LENGTH, LINKTYPE_ETHERNET))
        for frame in frames:
            seconds, nanoseconds = divmod(frame.timestamp_ns, 1_000_000_000)
            file.write(struct.pack("=IIII", seconds, nanoseconds, len(frame.data), len(frame.data)))
            file.write(frame.data)
