"""Receive captured packets through memory that is shared with the kernel (TPACKET_V3 in linux/if_packet.h).

A socket's queue charges each packet its full size, so a short download overflows it. The ring holds only the bytes
that the filter asks for, has the kernel's time of each packet, and wakes the reader once for a block of them.
"""

from __future__ import annotations

import mmap
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

SOL_PACKET = 263
RX_RING = 5
VERSION = 10
TPACKET_V3 = 2
BLOCK_BYTES = max(1 << 14, mmap.PAGESIZE)
BLOCK_MILLISECONDS = 20
FOR_USER = 1
STATUS_OFFSET = 8
BLOCK = struct.Struct("=8x III")
"""A block's status, its number of packets, and the offset of the first."""

FRAME = struct.Struct("=IIIII 6x H 24x i 2x B")
"""tpacket3_hdr and sockaddr_ll: next offset, time, captured and full length, data offset, interface and packet type."""


class Frame(NamedTuple):
    data: bytes
    length: int
    interface: int
    kind: int
    nanoseconds: int


class PacketRing:
    def __init__(self, sock: socket.socket, size: int) -> None:
        self._count = size // BLOCK_BYTES
        self._next = 0
        sock.setsockopt(SOL_PACKET, VERSION, TPACKET_V3)
        request = struct.pack("=5I8x", BLOCK_BYTES, self._count, BLOCK_BYTES, self._count, BLOCK_MILLISECONDS)
        sock.setsockopt(SOL_PACKET, RX_RING, request)
        self._memory = mmap.mmap(sock.fileno(), self._count * BLOCK_BYTES)

    def close(self) -> None:
        self._memory.close()

    def read(self) -> Iterator[Frame]:
        """Yield the packets of the finished blocks, at most once around the ring."""
        for _ in range(self._count):
            start = self._next * BLOCK_BYTES
            if not BLOCK.unpack_from(self._memory, start)[0] & FOR_USER:
                return
            block = self._memory[start : start + BLOCK_BYTES]
            self._memory[start + STATUS_OFFSET : start + STATUS_OFFSET + 4] = bytes(4)
            self._next = (self._next + 1) % self._count
            _, packets, offset = BLOCK.unpack_from(block)
            for _ in range(packets):
                step, seconds, nanoseconds, size, length, at, interface, kind = FRAME.unpack_from(block, offset)
                data = block[offset + at : offset + at + size]
                yield Frame(data, length, interface, kind, seconds * 10**9 + nanoseconds)
                offset += step
