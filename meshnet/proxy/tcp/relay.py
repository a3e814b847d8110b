"""Copy data in both directions between each client and its upstream socket.

The relay forwards half-closes and buffers at most one chunk per direction. If a socket fails, the data that it had
already received is delivered before the connection ends, unless the receiver reads nothing for 10 seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import mmap
import os
import select
import socket
from collections.abc import Callable

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.poller import MAX_EVENTS, open_poller
from meshnet.proxy.tcp import buffers, tcp_socket
from meshnet.proxy.tcp.connections import ZERO_LINGER, Connection, reset_on_close
from meshnet.proxy.tcp.sides import Failure, Side
from meshnet.proxy.tcp.splice import Pipe, SparePipes
from meshnet.proxy.wire import ftp

CHUNK_BYTES = 512 * 1024
"""Size of one read. The next read waits until the other socket has accepted all of it."""

MAX_CHUNKS_PER_CALL = 4
"""Maximum number of chunks to forward in one direction before serving other connections."""

CHUNKS_OF_CALL = tuple(range(MAX_CHUNKS_PER_CALL))

PARSED_BYTES = 16 * 1024
"""How much a read takes beyond the payload that a filter expects."""

BULK_BYTES = 32 * 1024
"""After a read of this size, the stream is spliced. Smaller reads are cheaper to copy."""

READ_EVENTS = select.EPOLLIN | select.EPOLLPRI | select.EPOLLRDHUP | select.EPOLLET
"""Edge-triggered, so that a blocked or half-closed socket does not cause repeated wake-ups."""

BROKEN = select.EPOLLERR | select.EPOLLHUP
RESET_TEXT = os.strerror(errno.ECONNRESET).lower()


class Relay:
    """Forwards data for all open connections, and calls ``on_finished(connection, error)`` when one ends.

    ``on_resume`` is called when a connection's filter can resume, and no data is buffered.
    """

    def __init__(
        self,
        on_finished: Callable[[Connection, str | None], None],
        on_resume: Callable[[Connection], None] | None = None,
        log: LimitedLog | None = None,
    ) -> None:
        self._log = log
        self._on_resume = on_resume
        self._on_finished = on_finished
        self._loop = asyncio.get_running_loop()
        self.poller = open_poller()
        self._epoll = self.poller.epoll
        self._handlers = self.poller.handlers
        self._sides: dict[int, Side] = {}  # the client side and upstream side of each connection, by file descriptor
        self._backlog: dict[Side, None] = {}  # ordered set of sides that were paused and may have more data to read
        self._buffer = memoryview(mmap.mmap(-1, CHUNK_BYTES, mmap.MAP_PRIVATE))  # unused pages take no memory
        # A long first read would make the kernel offer a window that the small receive buffer can't hold.
        self._first_buffer = self._buffer[: buffers.SMALL_AFTER_BYTES]
        self._pipe = Pipe()
        self._spare_pipes = SparePipes()
        self._buffers = buffers.Buffers()

    def close(self) -> None:
        self.poller.close()
        for side in self._sides.values():
            self._take_unsent(side)
        self._spare_pipes.close()
        self._pipe.close()

    def add(self, connection: Connection) -> None:
        """Start relaying between the connection's two sockets. Raises OSError if they cannot be set up."""
        assert connection.upstream is not None
        configure_socket(connection.upstream, is_local=connection.direction == "inbound")
        client = Side(connection, connection.client_socket, self._first_buffer)
        upstream = Side(connection, connection.upstream, self._first_buffer)
        client.other = upstream
        upstream.other = client
        upstream.may_be_ftp = connection.host is not None  # only a synthetic address needs help
        self._sides[client.fd] = client
        self._sides[upstream.fd] = upstream
        self._handlers[client.fd] = self._handlers[upstream.fd] = self._handle_events
        self._epoll.register(client.fd, READ_EVENTS)
        self._epoll.register(upstream.fd, READ_EVENTS)
        if connection.filter is None:
            return
        client.is_filtered = True
        upstream.is_filtered = connection.filter.watches_server
        if upstream.is_filtered:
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
        unsent = self._take_unsent(client.other)
        self.remove(connection)
        return unsent

    def buffered_bytes(self, connection: Connection) -> int:
        """Return how many bytes were read from the client but not yet written to the server."""
        client = self._sides.get(connection.client_socket.fileno())
        return len(client.unsent) if client else 0

    def byte_counts(self, connection: Connection) -> tuple[int, int]:
        """Return how many bytes an open connection's client has sent and received so far."""
        client = self._sides.get(connection.client_socket.fileno())
        if client is None:
            return connection.sent, connection.received
        return connection.sent + client.bytes_read, connection.received + client.other.bytes_read

    def remove(self, connection: Connection) -> None:
        """Stop relaying a connection and update its byte counts.

        The caller must then close both sockets, which also unregisters them from epoll.
        """
        client = self._sides.pop(connection.client_socket.fileno(), None)
        if client is not None:
            if client.failure is not None and client.failure.flush_task is not None:
                client.failure.flush_task.cancel()
            upstream = client.other
            del self._sides[upstream.fd], self._handlers[client.fd], self._handlers[upstream.fd]
            if self._buffers.large_sources:
                self._buffers.large_sources -= {client.socket, upstream.socket}
                self._take_unsent(client)  # only large streams keep a pipe
                self._take_unsent(upstream)
            del client.other, upstream.other  # break the reference cycle
            connection.sent += client.bytes_read
            connection.received += upstream.bytes_read

    def _handle_events(self, fd: int, events: int) -> None:
        side = self._sides[fd]
        if events != select.EPOLLIN:
            if events & BROKEN == BROKEN and self._end_after_reset(side, events):
                return
            if events & ~(select.EPOLLIN | select.EPOLLOUT):  # EOF, urgent data or an error
                side.must_read_until_empty = True
                side.has_urgent_data |= bool(events & select.EPOLLPRI)
            if events & select.EPOLLOUT and side.other.unsent:  # writable again: send the buffered data
                self._forward(side.other)
        if events != select.EPOLLOUT and side not in self._backlog:
            self._forward(side)

    def _end_after_reset(self, side: Side, events: int) -> bool:
        """Handle a socket's error if nothing is left to deliver, and return whether that was so.

        Many clients end every connection with a reset, and an exception from ``recv`` costs much more than this.
        """
        needs_care = side.unsent or side.at_eof or side.failure or side.is_filtered or events & select.EPOLLPRI
        if needs_care or tcp_socket.unread_bytes(side.socket) or not tcp_socket.is_flushed(side.other.socket):
            return False
        code = side.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code in (0, errno.EPIPE):  # the event is stale, or an EOF came before the reset
            return False
        name = "client" if side.socket is side.connection.client_socket else "server"
        reason = RESET_TEXT if code == errno.ECONNRESET else os.strerror(code).lower()
        self._on_finished(side.connection, f"{name}: {reason}")
        return True

    def _postpone(self, side: Side) -> None:
        """Forward from ``side`` once the other connections have had their turn."""
        if not self._backlog:
            self._loop.call_soon(self._forward_backlog)
        self._backlog[side] = None

    def _forward_backlog(self) -> None:
        batch = list(itertools.islice(self._backlog, MAX_EVENTS))  # a longer turn would delay the liveness probe
        for side in batch:
            del self._backlog[side]
        if self._backlog:
            self._loop.call_soon(self._forward_backlog)
        for side in batch:
            self._forward(side)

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
                self._send_unsent(source)
                if source.unsent:
                    return
            for _ in CHUNKS_OF_CALL:
                current_side = source
                if source.bytes_read >= source.resize_at:
                    self._resize_buffers(source)
                if source.is_filtered and not self._review_filter(source):
                    return
                if source.is_bulk and not source.has_urgent_data and (size := self._pipe.fill(source.fd, CHUNK_BYTES)):
                    current_side = sink
                    source.bytes_read += size
                    unsent = self._drain_pipe(source)
                    is_empty = False
                else:
                    size = source.socket.recv_into(source.buffer)
                    data = source.buffer[:size]
                    if source.is_filtered:
                        data = self._apply_filter(source, data)
                    if not size:
                        self._handle_eof(source)
                        return
                    if source.may_be_ftp:
                        data = self._follow_ftp(source, data)
                    current_side = sink
                    source.bytes_read += len(data)
                    try:
                        sent = sink.socket.send(data)
                    except BlockingIOError:
                        sent = 0
                    unsent = bytes(data[sent:]) if sent < len(data) else b""
                    is_empty = size < len(source.buffer)
                connection.mark_active()
                source.is_bulk = size >= BULK_BYTES and not source.is_filtered
                if unsent:
                    self._buffer_until_writable(source, unsent)
                    return
                if is_empty and not source.must_read_until_empty and not (source.is_filtered and sink.is_filtered):
                    return  # a short read means that no more data is waiting
            self._postpone(source)
        except BlockingIOError:
            return
        except NotAllowed as refusal:
            self._refuse(connection, refusal)
        except OSError as error:
            self._handle_error(current_side, error)

    def _drain_pipe(self, source: Side) -> bytes | Pipe:
        """Send the shared pipe's data, and return what didn't fit. A large stream may get the pipe itself."""
        pipe = self._pipe
        if source.socket not in self._buffers.large_sources:
            return pipe.drain(source.other.fd)
        if not pipe.send(source.other.fd):
            return b""
        spare = self._spare_pipes.take()
        if spare is None:
            return pipe.read()
        self._pipe = spare
        return pipe

    def _send_unsent(self, source: Side) -> None:
        """Send as much of the buffered data as the other socket takes. Raises OSError."""
        unsent = source.unsent
        size = len(unsent)
        if not isinstance(unsent, Pipe):
            sent = source.other.socket.send(unsent)
            source.unsent = unsent[sent:]
        elif not unsent.send(source.other.fd):
            self._take_unsent(source)
        if len(source.unsent) < size:
            source.connection.mark_active()

    def _take_unsent(self, source: Side) -> bytes:
        """Remove and return the buffered data, and free any pipe that held it."""
        unsent = source.unsent
        source.unsent = b""
        if not isinstance(unsent, Pipe):
            return unsent
        data = unsent.read()
        self._spare_pipes.put(unsent)
        return data

    def _resize_buffers(self, source: Side) -> None:
        source.buffer = self._buffer
        is_local = source.connection.direction == "inbound" and source.socket is source.connection.upstream
        source.resize_at = self._buffers.resize(
            source.socket, source.other.socket, source.bytes_read, is_local=is_local
        )

    def _refuse(self, connection: Connection, refusal: NotAllowed) -> None:
        connection.refusal_reason = refusal.rule
        connection.rejected_by = refusal.label
        self._on_finished(connection, refusal.rule)

    def _apply_filter(self, source: Side, data: memoryview) -> memoryview:
        connection = source.connection
        assert connection.filter is not None
        if source.socket is connection.client_socket:
            return memoryview(connection.filter.from_client(bytes(data)))
        if not data and connection.filter.paused:  # the server's EOF ends the pause
            self._postpone(source.other)
        connection.filter.from_server(bytes(data))
        return data

    def _follow_ftp(self, source: Side, data: memoryview) -> memoryview:
        connection = source.connection
        if source.socket is connection.client_socket:
            if self._log and ftp.ACTIVE_COMMAND.fullmatch(data):
                self._log.warn(
                    "FTP", f"{connection.client.host} uses active FTP, which isn't relayed; use passive mode"
                )
            return ftp.rewrite_command(data)
        if not source.bytes_read:
            source.may_be_ftp = source.other.may_be_ftp = data[:3] == ftp.GREETING and not source.other.bytes_read
        # Without a command, this is no reply, but a download that starts like a greeting.
        return (
            ftp.rewrite_reply(data, connection.destination.host)
            if source.may_be_ftp and source.other.bytes_read
            else data
        )

    def _review_filter(self, source: Side) -> bool:
        """Act on the state of the connection's filter, and return whether ``source`` may be read."""
        connection = source.connection
        assert connection.filter is not None
        if source.buffer is not self._first_buffer and not connection.filter.watches_server:
            # Parsing a full buffer of short lines would keep the other clients waiting.
            size = CHUNK_BYTES if connection.filter.finished else PARSED_BYTES + connection.filter.payload_bytes()
            source.buffer = self._buffer[:size]
        if connection.filter.finished:
            connection.filter = None
            source.is_filtered = source.other.is_filtered = False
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
        self._take_unsent(side.other)
        self._forward(side)
        if self._sides.get(side.fd) is not side:
            return
        if failure.is_forwarded and tcp_socket.is_flushed(side.other.socket):
            self._on_finished(side.connection, failure.text)
        else:
            failure.flush_task = self._loop.create_task(self._finish_after_flush(side.other, failure))

    async def _finish_after_flush(self, sink: Side, failure: Failure) -> None:
        await tcp_socket.flush(sink.socket, lambda: failure.is_forwarded)
        failure.flush_task = None
        self._on_finished(sink.connection, failure.text)

    def _buffer_until_writable(self, source: Side, unsent: bytes | Pipe) -> None:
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
                tcp_socket.send_eof(source.other.socket)
        elif source.other.at_eof:
            self._on_finished(connection, None)
        elif source.at_eof:  # the EOF was already forwarded
            if code := source.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
        else:
            source.at_eof = connection.half_closed = True
            connection.upload_finished = source.socket is connection.client_socket
            connection.mark_active()
            tcp_socket.send_eof(source.other.socket)


def configure_socket(sock: socket.socket, *, is_local: bool = False) -> None:
    """Set the TCP options for a relayed socket. Accepted sockets inherit them from their listener.

    Keep-alive detects peers that vanish silently and would otherwise keep counting towards the connection limit. A
    peer on this host can't vanish.
    """
    if sock.timeout != 0:
        sock.setblocking(False)
    # Reset on close until the stream is complete, so that it doesn't look complete if the proxy is killed.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, ZERO_LINGER)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if is_local:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


def close_with_reset(sock: socket.socket) -> None:
    """Close the socket with a TCP reset, so that the peer does not wait for a reply."""
    reset_on_close(sock)
    sock.close()
