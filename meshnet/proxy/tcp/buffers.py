"""Size the kernel's buffers for each stream, so that stalled transfers stay cheap and fast ones stay fast.

On a short path the kernel grows a receive buffer to megabytes at once, and data in it can't be given back. So a stream
has small buffers until it has moved more than a stalled receiver would take, and only a few have large ones at a time.

With small buffers, a stream costs about twice the CPU time.
"""

from __future__ import annotations

import socket
import struct
from typing import NamedTuple

KIB = 1024


class Sizes(NamedTuple):
    """The source's SO_RCVBUF, which the kernel doubles, and the sink's TCP_NOTSENT_LOWAT."""

    receive: int
    unsent: int


SMALL = Sizes(64 * KIB, 32 * KIB)
LARGE = Sizes(512 * KIB, 512 * KIB)
MAX_LARGE_STREAMS = 12
HUGE = Sizes(2048 * KIB, 2048 * KIB)
MAX_HUGE_STREAMS = 2
"""This many of the large streams grow further, which saves wake-ups in a long transfer."""

SMALL_AFTER_BYTES = 16 * KIB
"""Shorter streams need no system calls for their buffers."""

LARGE_AFTER_BYTES = 1024 * KIB
HUGE_AFTER_BYTES = 32 * 1024 * KIB

NEAR_MICROSECONDS = 250
"""Up to this round-trip time, the small buffer carries some Gbit/s. On longer paths the kernel's tuning stays on."""

NEVER = 1 << 63
TCP_NOTSENT_LOWAT = 25  # some builds of Python lack this constant
MIN_RTT = struct.Struct("=148xI")
"""tcpi_min_rtt of struct tcp_info."""


class Buffers:
    """The buffer sizes of one relay's streams. A stream is one direction of a connection."""

    def __init__(self) -> None:
        self.large_sources: set[socket.socket] = set()  # the caller removes closed sockets
        self._huge_sources: set[socket.socket] = set()

    def resize(self, source: socket.socket, sink: socket.socket, bytes_read: int, *, is_local: bool) -> int:
        """Size the stream from ``source`` to ``sink``. Return the number of bytes read at which to call again."""
        sizes = self._claim_sizes(source, bytes_read)
        sink.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, sizes.unsent)
        if is_local or _min_rtt(source) < NEAR_MICROSECONDS:
            source.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, sizes.receive)
        if sizes is HUGE:
            return NEVER
        return bytes_read + (HUGE_AFTER_BYTES if sizes is LARGE else LARGE_AFTER_BYTES)

    def _claim_sizes(self, source: socket.socket, bytes_read: int) -> Sizes:
        """Return a stream's next larger sizes if there is room for them, or else its present ones."""
        if source in self.large_sources:
            self._huge_sources &= self.large_sources
            if len(self._huge_sources) >= MAX_HUGE_STREAMS:
                return LARGE
            self._huge_sources.add(source)
            return HUGE
        if bytes_read < LARGE_AFTER_BYTES or len(self.large_sources) >= MAX_LARGE_STREAMS:
            return SMALL
        self.large_sources.add(source)
        return LARGE


def _min_rtt(sock: socket.socket) -> int:
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT.size)
    return int(MIN_RTT.unpack(info)[0]) if len(info) == MIN_RTT.size else NEVER
