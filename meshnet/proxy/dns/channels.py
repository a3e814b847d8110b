"""Carry queries to one DNS server, over UDP or TCP, and match its replies to them."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import os
import select
import socket
import time
from typing import Protocol

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.poller import Poller
from meshnet.proxy.receive import receive_exactly
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire.dns_message import HEADER, NO_ERROR, NO_SUCH_NAME, RCODE_MASK, RESPONSE
from meshnet.proxy.wire.dns_records import Reply

MAX_MESSAGE_BYTES = 65535
ID_BYTES = LENGTH_BYTES = 2

# A UDP port takes queries only briefly, so that a forger has to guess it as well as the id (RFC 5452).
PORT_SECONDS = 0.1
PORT_QUERIES = 64

IDLE_SECONDS = 2.0
STALL_SECONDS = 0.5
"""Some servers, such as dnsmasq, answer a connection's queries in turn. One that is quiet for this long is avoided."""

STREAM_QUERIES = 4096


class Request(Protocol):
    """A query that waits on a channel. The channel chooses the id in ``message``."""

    message: bytes
    question: bytes

    def on_reply(self, channel: Channel, reply: Reply) -> None: ...

    def on_error(self, channel: Channel, error: Exception) -> None: ...


class Tunnel(Protocol):
    """A hashable value that connects through an upstream."""

    async def connect(self, server: Endpoint, way: WayOut) -> socket.socket: ...


class Channel(abc.ABC):
    """A socket to ``server``. ``pending`` has the requests by id, oldest first."""

    def __init__(self, server: Endpoint, now: float, capacity: int) -> None:
        self.server = server
        self.active_at = now
        self.capacity = capacity
        self.pending: dict[bytes, Request] = {}
        self.has_answered = False

    @abc.abstractmethod
    def send(self, query_id: bytes, message: bytes) -> None:
        """Send a message with another id. A failure goes to the pending requests."""

    @abc.abstractmethod
    def is_spent(self, now: float) -> bool:
        """Return whether it takes no more queries."""

    @abc.abstractmethod
    def close(self) -> None: ...

    def add(self, request: Request) -> bytes:
        """Return a random id under which the request now waits."""
        while (query_id := os.urandom(ID_BYTES)) in self.pending:
            pass
        self.pending[query_id] = request
        self.capacity -= 1
        return query_id

    def _deliver(self, message: bytes) -> None:
        request = self.pending.get(message[:ID_BYTES])
        if request is None or not _is_reply_to(message, request.question):
            return
        del self.pending[message[:ID_BYTES]]
        try:
            reply = Reply(message, len(request.question), time.monotonic())
        except ValueError as error:
            request.on_error(self, error)
            return
        self.has_answered = True
        request.on_reply(self, reply)

    def _fail(self, error: Exception) -> None:
        self.capacity = 0
        while self.pending:
            self.pending.pop(next(iter(self.pending))).on_error(self, error)


def _is_reply_to(message: bytes, question: bytes) -> bool:
    if len(message) < HEADER.size or not message[2] << 8 & RESPONSE:
        return False
    if message[4:6] == b"\0\0":  # a server that can't read the query may leave the question out
        return message[3] & RCODE_MASK not in (NO_ERROR, NO_SUCH_NAME)
    echo = message[HEADER.size : HEADER.size + len(question)]
    return message[4:6] == b"\0\1" and (echo == question or echo[:-4].lower() + echo[-4:] == question)


class DatagramChannel(Channel):
    """A channel over UDP. Raises OSError or NotAllowed if there is no way to the server."""

    def __init__(self, server: Endpoint, way: WayOut, poller: Poller, now: float) -> None:
        super().__init__(server, now, PORT_QUERIES)
        self._poller = poller
        self._socket = way.socket(socket.SOCK_DGRAM, server)
        try:
            self._socket.connect(server.sockaddr)
            poller.epoll.register(self._socket, select.EPOLLIN)
        except OSError:
            self._socket.close()
            raise
        poller.handlers[self._socket.fileno()] = self._read

    def send(self, query_id: bytes, message: bytes) -> None:
        try:
            self._socket.send(query_id + message[ID_BYTES:])
        except BlockingIOError:
            pass  # it is repeated like a lost one
        except OSError as error:
            self._fail(error)

    def is_spent(self, now: float) -> bool:
        return self.capacity <= 0 or now - self.active_at > PORT_SECONDS

    def close(self) -> None:
        self.capacity = 0
        del self._poller.handlers[self._socket.fileno()]
        self._socket.close()

    def _read(self, _fd: int, _events: int) -> None:
        while True:
            try:
                message = self._socket.recv(MAX_MESSAGE_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                self._fail(error)
                return
            waiting = len(self.pending)
            self._deliver(message)
            if not 0 < len(self.pending) < waiting:
                return


class StreamChannel(Channel):
    """A connection on which queries don't wait for each other's replies (RFC 7766 section 6.2.1)."""

    def __init__(self, server: Endpoint, way: WayOut, tunnel: Tunnel | None, now: float) -> None:
        super().__init__(server, now, STREAM_QUERIES)
        self.query_count = 0
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()
        self._task = asyncio.create_task(self._run(way, tunnel))

    def send(self, query_id: bytes, message: bytes) -> None:
        self.query_count += 1
        if len(self.pending) == 1:
            self.active_at = time.monotonic()
        self._unsent.put_nowait(framed(query_id + message[ID_BYTES:]))

    def is_spent(self, now: float) -> bool:
        return self.capacity <= 0 or (not self.pending and now - self.active_at > IDLE_SECONDS)

    def is_stalled(self, now: float) -> bool:
        return bool(self.pending) and now - self.active_at > STALL_SECONDS

    def close(self) -> None:
        self.capacity = 0
        self._task.cancel()

    async def _run(self, way: WayOut, tunnel: Tunnel | None) -> None:
        try:
            with await (tunnel.connect if tunnel else connect_stream)(self.server, way) as sock:
                writer = asyncio.create_task(self._write(sock))
                try:
                    await self._read(sock)
                finally:
                    writer.cancel()
                    await asyncio.wait((writer,))
        except (OSError, EOFError, NotAllowed) as error:
            self._fail(error)

    async def _read(self, sock: socket.socket) -> None:
        while True:
            message = await receive_message(sock)
            self.active_at = time.monotonic()
            self._deliver(message)
            with contextlib.suppress(OSError):  # a server or an upstream may hold the next reply back until the ACK
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            await asyncio.sleep(0)  # a server that never pauses must not starve the proxy

    async def _write(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):  # the reader reports it, after the replies that have arrived
            while True:
                await asyncio.get_running_loop().sock_sendall(sock, await self._unsent.get())


def is_hang_up(error: BaseException | None) -> bool:
    """Return whether an error means that the server has ended an open connection."""
    return isinstance(error, EOFError | ConnectionResetError | BrokenPipeError)


async def connect_stream(server: Endpoint, way: WayOut) -> socket.socket:
    """Return a direct connection. Raises OSError or NotAllowed."""
    sock = way.socket(socket.SOCK_STREAM, server)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await tcp_socket.connect(sock, server.sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock


def framed(message: bytes) -> bytes:
    """Return a message as it is sent over TCP (RFC 1035 section 4.2.2)."""
    return len(message).to_bytes(LENGTH_BYTES) + message


async def receive_message(sock: socket.socket, limit: int = MAX_MESSAGE_BYTES) -> bytes:
    """Return the next message of a connection. Raises OSError or EOFError."""
    length = int.from_bytes(await receive_exactly(sock, LENGTH_BYTES))
    if length > limit:
        raise ConnectionError(f"a DNS message has more than {limit} bytes")
    return await receive_exactly(sock, length)
