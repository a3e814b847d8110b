"""Connect to an IP address and run a SOCKS handshake straight from epoll, without an asyncio task."""

from __future__ import annotations

import asyncio
import errno
import functools
import os
import select
import socket
import time
from collections.abc import Callable

from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.original_destination import literal_endpoint as literal_endpoint
from meshnet.proxy.poller import Poller
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.way_out import OWN_WAY, WayOut
from meshnet.proxy.wire.socks import Handshake

Done = Callable[[Connection, OSError | EOFError | None], None]
SWEEP_SECONDS = 1.0


@functools.lru_cache(maxsize=64)
class QuickConnects:
    """The attempts that are under way. Each sets ``connection.upstream``, and ends with one call of its ``done``."""

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._attempts: dict[Connection, _Attempt] = {}

    def start(
        self,
        poller: Poller,
        connection: Connection,
        target: Endpoint,
        steps: Handshake | None,
        done: Done,
        way: WayOut = OWN_WAY,
    ) -> None:
        """Start an attempt. If ``way`` raises NotAllowed, so does this, and ``done`` is not called."""
        try:
            sock = connection.upstream = way.socket(socket.SOCK_STREAM, target)
            if (code := sock.connect_ex(target.sockaddr)) not in (0, errno.EINPROGRESS):
                raise OSError(code, os.strerror(code))
        except OSError as error:
            done(connection, error)
            return
        attempt = self._attempts[connection] = _Attempt(poller, connection, sock, steps, done, self._attempts)
        attempt.advance(attempt.fd, 0)

    def cancel(self, connection: Connection) -> None:
        if attempt := self._attempts.get(connection):
            attempt.stop()

    async def expire_periodically(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            oldest = time.monotonic() - self._timeout
            for attempt in [attempt for connection, attempt in self._attempts.items() if connection.started < oldest]:
                attempt.finish(TimeoutError())


class _Attempt:
    __slots__ = (
        "_all",
        "_connection",
        "_done",
        "_events",
        "_needed",
        "_poller",
        "_received",
        "_socket",
        "_steps",
        "fd",
    )

    def __init__(
        self,
        poller: Poller,
        connection: Connection,
        sock: socket.socket,
        steps: Handshake | None,
        done: Done,
        attempts: dict[Connection, _Attempt],
    ) -> None:
        self._poller = poller
        self._connection = connection
        self._socket = sock
        self._steps = steps
        self._done = done
        self._all = attempts
        self.fd = sock.fileno()
        self._events = self._needed = 0  # nothing is needed until the socket is connected
        self._received = b""

    def advance(self, _fd: int, _events: int) -> None:
        try:
            events = self._read_replies() if self._needed else self._begin()
        except StopIteration:
            events = 0
        except BlockingIOError:
            events = select.EPOLLIN
        except (OSError, EOFError) as error:
            self.finish(error)
            return
        if not events:
            self.finish(None)
        elif events != self._events:
            (self._poller.epoll.modify if self._events else self._poller.epoll.register)(self.fd, events)
            self._poller.handlers[self.fd] = self.advance
            self._events = events

    def _begin(self) -> int:
        """Return the events to wait for, or 0 if the attempt is over."""
        if not tcp_socket.is_connected(self._socket):
            return select.EPOLLOUT
        if self._steps is None:
            return 0
        message, self._needed = next(self._steps)
        self._socket.send(message)  # an empty buffer has room for a whole message
        return select.EPOLLIN

    def _read_replies(self) -> int:
        assert self._steps is not None
        while True:
            data = self._socket.recv(self._needed - len(self._received))  # the server's own data may follow
            if not data:
                raise EOFError("the proxy closed the connection during the handshake")
            self._received += data
            if len(self._received) == self._needed:
                reply = self._received
                self._received = b""
                message, self._needed = self._steps.send(reply)
                if message:
                    self._socket.send(message)
                    return select.EPOLLIN

    def stop(self) -> None:
        del self._all[self._connection]
        if self._events:
            del self._poller.handlers[self.fd]
            self._poller.epoll.unregister(self.fd)

    def finish(self, error: OSError | EOFError | None) -> None:
        self.stop()
        self._done(self._connection, error)
