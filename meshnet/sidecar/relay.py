"""Copy data in both directions between each client and its upstream socket.

The relay forwards half-closes and buffers at most one chunk per direction. If a socket fails, the data that it had
already received is delivered before the connection ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import socket
from collections.abc import Callable

from meshnet.model.errors import NotAllowed
from meshnet.sidecar import tcp
from meshnet.sidecar.connections import Connection, reset_on_close
from meshnet.sidecar.record import error_text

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
        "failure",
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
        self.failure: Failure | None = None  # shared by both sides
        self.must_read_until_empty = False
        """Whether to keep reading after a short read. Set when epoll reports EOF, urgent data or an error."""
        self.watching_writable = False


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


class Relay:
    """Forwards data for all open connections, and calls ``on_finished(connection, error)`` when one ends.

    The relay uses a dedicated epoll instance, because per-socket asyncio callbacks are several times slower.
    ``on_resume`` is called when a connection's filter can resume, and no data is buffered.
    """

    def __init__(
        self,
        on_finished: Callable[[Connection, str | None], None],
        on_resume: Callable[[Connection], None] | None = None,
    ) -> None:
        self._on_resume = on_resume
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
        if connection.filter is not None:
            try:
                data = connection.filter.resume()
            except NotAllowed as refusal:
                self._refuse(connection, refusal)
                return
            if data:
                client.bytes_read += len(data)
                self._buffer_until_writable(client, data)
            self._review_filter(client)

    def detach(self, connection: Connection) -> bytes:
        """Stop relaying a connection whose sockets stay open. Return the data that was buffered for the client."""
        client = self._sides.get(connection.client_socket.fileno())
        if client is None:
            return b""
        for side in (client, client.other):
            with contextlib.suppress(FileNotFoundError):  # ``add`` may have failed halfway
                self._epoll.unregister(side.fd)
        unsent = client.other.unsent
        self.remove(connection)
        return unsent

    def buffered_bytes(self, connection: Connection) -> int:
        """Return how many bytes were read from the client but not yet written to the server."""
        client = self._sides.get(connection.client_socket.fileno())
        return len(client.unsent) if client else 0

    def remove(self, connection: Connection) -> None:
        """Stop relaying a connection and update its byte counts.

        The caller must then close both sockets, which also unregisters them from epoll.
        """
        client = self._sides.pop(connection.client_socket.fileno(), None)
        if client is not None:
            if client.failure is not None and client.failure.flush_task is not None:
                client.failure.flush_task.cancel()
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

    def _forward(self, source: Side) -> None:  # noqa: C901 (the hot path, where extra calls are costly)
        """Forward data from ``source`` until there is no more to read or the other socket is full.

        After ``MAX_CHUNKS_PER_CALL`` chunks, put ``source`` in the backlog so that other connections are not starved.
        """
        if self._sides.get(source.fd) is not source:
            return  # closed after the event was reported
        if source.failure is not None and source.failure.fd != source.fd:
            return  # the other socket is broken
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
                if connection.filter is not None and not self._review_filter(source):
                    return
                size = source.socket.recv_into(self._buffer)
                data = self._buffer[:size]
                if connection.filter is not None:
                    data = self._apply_filter(source, data)
                if not size:
                    self._handle_eof(source)
                    return
                current_side = sink
                connection.mark_active()
                source.bytes_read += len(data)
                try:
                    sent = sink.socket.send(data)
                except BlockingIOError:
                    sent = 0
                if sent < len(data):
                    self._buffer_until_writable(source, bytes(data[sent:]))
                    return
                if size < CHUNK_BYTES and not source.must_read_until_empty and connection.filter is None:
                    return  # a short read means that no more data is waiting
            self._backlog[source] = None  # the dict is used as an ordered set
        except BlockingIOError:
            return
        except NotAllowed as refusal:
            self._refuse(connection, refusal)
        except OSError as error:
            self._handle_error(current_side, error)

    def _refuse(self, connection: Connection, refusal: NotAllowed) -> None:
        connection.refusal_reason = refusal.rule
        self._on_finished(connection, refusal.rule)

    def _apply_filter(self, source: Side, data: memoryview) -> memoryview:
        connection = source.connection
        assert connection.filter is not None
        if source.socket is connection.client_socket:
            return memoryview(connection.filter.from_client(bytes(data)))
        if not data and connection.filter.paused:  # the server's EOF ends the pause
            self._backlog[source.other] = None
        connection.filter.from_server(bytes(data))
        return data

    def _review_filter(self, source: Side) -> bool:
        """Act on the state of the connection's filter, and return whether ``source`` may be read."""
        connection = source.connection
        assert connection.filter is not None
        if connection.filter.finished:
            connection.filter = None
            return True
        if connection.filter.can_resume and not (source.unsent or source.other.unsent or source.failure):
            assert self._on_resume is not None
            self._on_resume(connection)
            return False
        if connection.filter.paused and source.socket is connection.client_socket:
            if source.failure is not None:
                source.failure.is_forwarded = True  # the client is gone, so its later requests are dropped
            return False
        return True

    def _handle_error(self, side: Side, error: OSError) -> None:
        """Forward what a broken socket still holds, such as an early HTTP response, then finish the connection."""
        if side.failure is not None:  # both sockets are broken
            self._on_finished(side.connection, side.failure.text)
            return
        failure = side.failure = side.other.failure = Failure(side, error)
        side.must_read_until_empty = True
        side.other.unsent = b""
        self._forward(side)
        if self._sides.get(side.fd) is not side:
            return
        if failure.is_forwarded and tcp.is_flushed(side.other.socket):
            self._on_finished(side.connection, failure.text)
        else:
            failure.flush_task = self._loop.create_task(self._finish_after_flush(side.other, failure))

    async def _finish_after_flush(self, sink: Side, failure: Failure) -> None:
        await tcp.flush(sink.socket, lambda: failure.is_forwarded)
        failure.flush_task = None
        self._on_finished(sink.connection, failure.text)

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
        if source.failure is not None:
            source.failure.is_forwarded = True
            if source.failure.follows_eof:
                with contextlib.suppress(OSError):
                    source.other.socket.shutdown(socket.SHUT_WR)
        elif source.other.at_eof:
            self._on_finished(connection, None)
        elif source.at_eof:  # the EOF was already forwarded
            if code := source.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
        else:
            source.at_eof = connection.half_closed = True
            connection.upload_finished = source.socket is connection.client_socket
            connection.mark_active()
            with contextlib.suppress(OSError):  # if the other socket has failed, epoll will report it
                source.other.socket.shutdown(socket.SHUT_WR)


def configure_socket(sock: socket.socket) -> None:
    """Set the TCP options for a relayed socket. Accepted sockets inherit them from their listener.

    Keep-alive detects peers that vanish silently and would otherwise keep counting towards the connection limit.
    """
    sock.setblocking(False)
    reset_on_close(sock)  # until the stream is complete, so that it doesn't look complete if the proxy is killed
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
