"""Accept connections on the proxy's listeners."""

from __future__ import annotations

import asyncio
import errno
import select
import socket
from collections.abc import Callable, Sequence

from meshnet.proxy.connection_log import error_text
from meshnet.proxy.ledger import Direction
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import BACKLOG, Listener
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.poller import Poller
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.relay import configure_socket

EPOLLEXCLUSIVE = 1 << 28
"""From linux/eventpoll.h. conda-forge's Python lacks the name."""

RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""accept(2) errors that leave the connection queued. Retrying immediately would busy-loop."""

ACCEPT_RETRY_SECONDS = 0.1
ACCEPT_BATCH_SIZE = 16
"""Maximum number of connections to accept before yielding to the event loop."""


class Acceptor:
    """Calls ``on_accept(listener, socket, client)`` for each new connection, until it is stopped."""

    def __init__(
        self,
        poller: Poller,
        listeners: Sequence[Listener],
        on_accept: Callable[[Listener, socket.socket, Endpoint], None],
        log: LimitedLog,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._poller = poller
        self._listeners: dict[int, Listener] = {}
        self._on_accept = on_accept
        self._log = log
        self.replace(listeners)

    def replace(self, listeners: Sequence[Listener]) -> None:
        """Accept from these listeners, and from no others."""
        self.stop()
        self._listeners = {listener.socket.fileno(): listener for listener in listeners}
        # Connections that are already waiting have not inherited the listener's options.
        self._with_early_clients = set(self._listeners)
        for listener in listeners:
            configure_socket(listener.socket)
            self._watch(listener.socket.fileno())

    def accept_waiting(self, direction: Direction | None = None) -> None:
        for fd in self._select(direction):
            for _ in range(BACKLOG + 1):
                if not self._accept(fd):
                    break

    def stop(self, direction: Direction | None = None) -> list[Listener]:
        """Stop accepting in one direction, or in both. Return the listeners, which are still open."""
        stopped = self._select(direction)
        for fd in stopped:
            self._unwatch(fd)
        return [self._listeners.pop(fd) for fd in stopped]

    def _select(self, direction: Direction | None) -> list[int]:
        return [fd for fd, listener in self._listeners.items() if direction in (None, listener.direction)]

    def _watch(self, fd: int) -> None:
        if fd in self._listeners and fd not in self._poller.handlers:
            self._poller.epoll.register(fd, select.EPOLLIN | EPOLLEXCLUSIVE)  # unwrap's workers share it
            self._poller.handlers[fd] = self._handle_events

    def _unwatch(self, fd: int) -> None:
        if self._poller.handlers.pop(fd, None):
            self._poller.epoll.unregister(fd)

    def _handle_events(self, fd: int, _events: int) -> None:
        # A quiet proxy saves the accept that would find the queue empty. A busy one must keep up with the queue.
        count = self._poller.batch_size // 2
        if count > ACCEPT_BATCH_SIZE or fd in self._with_early_clients:
            count = ACCEPT_BATCH_SIZE
        while self._accept(fd) and count > 1:
            count -= 1

    def _accept(self, fd: int) -> bool:
        """Accept one connection, and return whether to try for another."""
        listener = self._listeners[fd]
        try:
            sock, sockaddr = tcp_socket.accept(listener.socket)
        except BlockingIOError:
            self._with_early_clients.discard(fd)
            return False
        except OSError as error:
            if error.errno not in RESOURCE_ERRNOS:  # it affects only one connection (accept(2))
                return True
            self._log.warn("accept", f"cannot accept connections on port {listener.port}: {error_text(error)}")
            self._unwatch(fd)
            self._loop.call_later(ACCEPT_RETRY_SECONDS, self._watch, fd)
            return False
        if fd in self._with_early_clients:
            configure_socket(sock)
        self._on_accept(listener, sock, endpoint_from_sockaddr(sockaddr))
        return True
