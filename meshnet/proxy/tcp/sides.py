"""What the relay keeps for each of a connection's two sockets."""

from __future__ import annotations

import asyncio
import socket

from meshnet.proxy.connection_log import error_text
from meshnet.proxy.tcp import buffers
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.splice import Pipe


class Side:
    """One of a connection's two sockets. ``unsent`` is data read from it that the ``other`` side has yet to accept."""

    __slots__ = (
        "at_eof",
        "buffer",
        "bytes_read",
        "connection",
        "failure",
        "fd",
        "has_urgent_data",
        "is_bulk",
        "is_filtered",
        "may_be_ftp",
        "must_read_until_empty",
        "other",
        "resize_at",
        "socket",
        "unsent",
        "watching_writable",
    )

    other: Side

    def __init__(self, connection: Connection, socket: socket.socket, buffer: memoryview) -> None:
        self.connection = connection
        self.buffer = buffer
        self.socket = socket
        self.fd = socket.fileno()
        self.bytes_read = 0
        self.unsent: bytes | Pipe = b""
        self.at_eof = False
        self.failure: Failure | None = None  # shared by both sides
        self.must_read_until_empty = False
        """Whether to keep reading after a short read. Set when epoll reports EOF, urgent data or an error."""
        self.watching_writable = self.is_bulk = self.has_urgent_data = self.is_filtered = self.may_be_ftp = False
        self.resize_at = buffers.SMALL_AFTER_BYTES


class Failure:
    """The state of a connection between an error on ``side`` and the delivery of that side's last bytes."""

    def __init__(self, side: Side, error: OSError) -> None:
        self.fd = side.fd
        name = "client" if side.socket is side.connection.client_socket else "server"
        # After EOF it is not an error: peers often close without reading the last bytes, such as a TLS close_notify.
        self.text = None if side.at_eof else f"{name}: {error_text(error)}"
        self.follows_eof = isinstance(error, BrokenPipeError)
        self.is_forwarded = side.at_eof
        self.flush_task: asyncio.Task[None] | None = None
