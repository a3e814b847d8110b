"""Find peers that vanished while data was waiting for them.

TCP keep-alive covers only idle connections, and the kernel retransmits for 15 minutes. TCP_USER_TIMEOUT would be
shorter, but it also drops a live peer that has stopped reading.

A peer that vanishes is dropped within 90 seconds. If it had stopped reading, kernels before Linux 6.15 need up to six
minutes.

A host's conntrack forgets a half-closed connection after a quiet minute, along with its NAT. Such connections therefore
get more frequent keep-alives. Most close before the next check, and so cost no system call.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import Callable

from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.connections import Connection

TCP_INFO = struct.Struct("=2xBB48xII")
"""tcpi_retransmits, tcpi_probes, tcpi_last_data_recv and tcpi_last_ack_recv of struct tcp_info."""

MIN_UNANSWERED = 3
CHECKS_PER_TIMEOUT = 16
BATCH_SIZE = 256

HALF_CLOSED_KEEPALIVE_SECONDS = 20

TCP_RTO_MAX_MS = 44
PROBE_INTERVAL_MS = 15_000
"""Linux 6.15 and later can probe a full window this often. Otherwise the interval grows to two minutes."""


async def drop_vanished_peers(
    connections: Callable[[], list[Connection]], drop: Callable[[Connection, str], None], silence_seconds: float
) -> None:
    """Until cancelled, call ``drop(connection, error)`` if a peer has not answered for ``silence_seconds``."""
    waiting: set[Connection] = set()
    checked_at = time.monotonic()
    while True:
        await asyncio.sleep(silence_seconds / CHECKS_PER_TIMEOUT)
        candidates = [item for item in connections() if item.last_used >= checked_at or item in waiting]
        waiting = set()
        checked_at = time.monotonic()
        for number, connection in enumerate(candidates, start=1):
            if number % BATCH_SIZE == 0:
                await asyncio.sleep(0)
            if connection.connect_task is not None or connection.upstream is None:
                waiting.add(connection)
                continue
            for name, sock in (("client", connection.client_socket), ("server", connection.upstream)):
                if sock.fileno() < 0 or tcp_socket.is_flushed(sock):
                    continue
                waiting.add(connection)
                if _is_silent(sock, silence_seconds):
                    drop(connection, f"{name}: connection timed out")
            # While one side doesn't read, the other side's EOF may be waiting behind its data.
            if connection.half_closed or connection in waiting:
                _stay_in_conntrack(connection)


def _stay_in_conntrack(connection: Connection) -> None:
    for sock in filter(None, (connection.client_socket, connection.upstream)):
        with contextlib.suppress(OSError):  # it is closed, or is the local end of a TLS tunnel
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, HALF_CLOSED_KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, HALF_CLOSED_KEEPALIVE_SECONDS)


def _is_silent(sock: socket.socket, seconds: float) -> bool:
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, PROBE_INTERVAL_MS)
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size)
    retransmits, probes, ms_since_data, ms_since_ack = TCP_INFO.unpack(info)
    return bool(max(retransmits, probes) >= MIN_UNANSWERED and min(ms_since_data, ms_since_ack) >= seconds * 1000)
