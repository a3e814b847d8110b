"""Copy data in both directions between each client and its upstream socket.

The relay forwards half-closes and buffers at most one chunk per direction. An error on either socket ends the whole
connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
from typing import TYPE_CHECKING

from meshnet.sidecar.connections import reset_on_close
from meshnet.sidecar.record import error_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.sidecar.connections import Connection

CHUNK_BYTES = 256 * 1024
"""Size of one read. The next read waits until the other socket has accepted all of it."""

MAX_CHUNKS_PER_CALL = 4
"""Maximum number of chunks to forward in one direction before serving other connections."""

MAX_EVENTS = 256
"""Maximum number of sockets to serve before yielding to the event loop."""

TCP_NOTSENT_LOWAT = 25  # some builds of Python lack this constant
MAX_UNSENT_BYTES = 256 * 1024
"""Limit on the data that the kernel queues for a slow reader. The default is up to 4 MiB (tcp_wmem in tcp(7))."""

READ_EVENTS = select.EPOLLIN | select.EPOLLPRI | select.EPOLLRDHUP | select.EPOLLET
"""Edge-triggered, so that a blocked or half-closed socket does not cause repeated wake-ups."""


class Side:
    """One of a connection's two sockets. ``unsent`` is data read from it that the ``other`` side has yet to accept."""

    __slots__ = (
        "at_eof",
        "bytes_read",
        "connection",
        "fd",
        "must_read_until_empty",
        "other",
        "socket",
        "unsent",
        "watching_writable",
    )

    other: Side

    def __init__(self, connection: Connection, socket: socket.socket) -> None:
        self.connection = connection
        self.socket = socket
        self.fd = socket.fileno()
        self.bytes_read = 0
        self.unsent = b""
        self.at_eof = False
        self.must_read_until_empty = False
        """Whether to keep reading after a short read. Set when epoll reports EOF, urgent data or an error."""
        self.watching_writable = False


class Relay:
    """Forwards data for all open connections, and calls ``on_finished(connection, error)`` when one ends.

    The relay uses a dedicated epoll instance, because per-socket asyncio callbacks are several times slower.
    """

    def __init__(self, on_finished: Callable[[Connection, str | None], None]) -> None:
        self._on_finished = on_finished
        self._loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), self._handle_events)
        self._sides: dict[int, Side] = {}  # the client side and upstream side of each connection, by file descriptor
        self._backlog: dict[Side, None] = {}  # ordered set of sides that were paused and may have more data to read
        self._buffer = memoryview(bytearray(CHUNK_BYTES))

    def close(self) -> None:
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()

    def add(self, connection: Connection) -> None:
        """Start relaying between the connection's two sockets. Raises OSError if they cannot be set up."""
        assert connection.upstream is not None
        configure_socket(connection.upstream)
        client = Side(connection, connection.client_socket)
        upstream = Side(connection, connection.upstream)
        client.other = upstream
        upstream.other = client
        self._sides |= {client.fd: client, upstream.fd: upstream}
        for side in (client, upstream):
            self._epoll.register(side.fd, READ_EVENTS)

    def remove(self, connection: Connection) -> None:
        """Stop relaying a connection and update its byte counts.

        The caller must then close both sockets, which also unregisters them from epoll.
        """
        client = self._sides.pop(connection.client_socket.fileno(), None)
        if client is not None:
            upstream = client.other
            del self._sides[upstream.fd]
            del client.other, upstream.other  # break the reference cycle
            connection.sent += client.bytes_read
            connection.received += upstream.bytes_read

    def _handle_events(self) -> None:
        """Forward data for the sockets that the previous call left unfinished, then for those with new epoll events."""
        if self._epoll.closed:
            return
        backlog, self._backlog = self._backlog, {}
        for side in backlog:
            self._forward(side)
        for fd, events in self._epoll.poll(timeout=0, maxevents=MAX_EVENTS):
            if fd not in self._sides:
                continue  # closed while handling an earlier event
            side = self._sides[fd]
            if events & ~(select.EPOLLIN | select.EPOLLOUT):  # EOF, urgent data or an error
                side.must_read_until_empty = True
            if events & select.EPOLLOUT and side.other.unsent:  # writable again: send the buffered data
                self._forward(side.other)
            is_readable = events != select.EPOLLOUT
            if is_readable and side not in self._backlog:
                self._forward(side)
        if self._backlog:
            self._loop.call_soon(self._handle_events)

    def _forward(self, source: Side) -> None:
        """Forward data from ``source`` until there is no more to read or the other socket is full.

        After ``MAX_CHUNKS_PER_CALL`` chunks, put ``source`` in the backlog so that other connections are not starved.
        """
        if self._sides.get(source.fd) is not source:
            return  # closed after the event was reported
        sink = source.other
        connection = source.connection
        current_side = sink  # the side to blame if a socket call fails
        try:
            if source.unsent:
                sent = sink.socket.send(source.unsent)
                source.unsent = source.unsent[sent:]
                connection.mark_active()
                if source.unsent:
                    return
            for _ in range(MAX_CHUNKS_PER_CALL):
                current_side = source
                size = source.socket.recv_into(self._buffer)
                if not size:
                    self._handle_eof(source)
                    return
                current_side = sink
                connection.mark_active()
                source.bytes_read += size
                try:
                    sent = sink.socket.send(self._buffer[:size])
                except BlockingIOError:
                    sent = 0
                if sent < size:
                    self._buffer_until_writable(source, bytes(self._buffer[sent:size]))
                    return
                if size < CHUNK_BYTES and not source.must_read_until_empty:
                    return  # a short read means that no more data is waiting
            self._backlog[source] = None  # the dict is used as an ordered set
        except BlockingIOError:
            return
        except OSError as error:
            if current_side.at_eof:
                # Not an error: peers often close without reading the last bytes, such as a TLS close_notify.
                self._on_finished(connection, None)
                return
            side_name = "client" if current_side.socket is connection.client_socket else "server"
            self._on_finished(connection, f"{side_name}: {error_text(error)}")

    def _buffer_until_writable(self, source: Side, unsent: bytes) -> None:
        """Buffer data that the other socket could not accept, and watch for that socket to become writable."""
        source.unsent = unsent
        if not source.other.watching_writable:
            source.other.watching_writable = True
            self._epoll.modify(source.other.fd, READ_EVENTS | select.EPOLLOUT)

    def _handle_eof(self, source: Side) -> None:
        """Handle EOF on ``source``: half-close the other socket, or finish the connection if both are at EOF.

        Raises OSError if ``source`` was already at EOF and now has a socket error.
        """
        connection = source.connection
        if source.other.at_eof:
            self._on_finished(connection, None)
        elif source.at_eof:  # the EOF was already forwarded
            if code := source.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
        else:
            source.at_eof = connection.half_closed = True
            connection.mark_active()
            with contextlib.suppress(OSError):  # if the other socket has failed, epoll will report it
                source.other.socket.shutdown(socket.SHUT_WR)


def configure_socket(sock: socket.socket) -> None:
    """Set the TCP options for a relayed socket. Accepted sockets inherit them from their listener.

    Keep-alive detects peers that vanish silently and would otherwise keep counting towards the connection limit.
    """
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_UNSENT_BYTES)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def close_with_reset(sock: socket.socket) -> None:
    """Close the socket with a TCP reset, so that the peer does not wait for a reply."""
    reset_on_close(sock)
    sock.close()
