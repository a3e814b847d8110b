"""Accept connections on the proxy's listeners."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Sequence

from meshnet.sidecar.ledger import Direction
from meshnet.sidecar.limited_log import LimitedLog
from meshnet.sidecar.listener import BACKLOG, Listener
from meshnet.sidecar.origin import Endpoint, endpoint_from_sockaddr
from meshnet.sidecar.record import error_text
from meshnet.sidecar.relay import configure_socket

RESOURCE_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""accept(2) errors that leave the connection queued. Retrying immediately would busy-loop."""

ACCEPT_RETRY_SECONDS = 0.1
ACCEPT_BATCH_SIZE = 16
"""Maximum number of connections to accept before yielding to the event loop."""


class Acceptor:
    """Calls ``on_accept(listener, socket, client)`` for each new connection, until it is stopped."""

    def __init__(
        self,
        listeners: Sequence[Listener],
        on_accept: Callable[[Listener, socket.socket, Endpoint], None],
        log: LimitedLog,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._listeners = list(listeners)
        self._on_accept = on_accept
        self._log = log
        for listener in listeners:
            configure_socket(listener.socket)
            self._watch(listener)

    def accept_waiting(self, direction: Direction | None = None) -> None:
        for listener in self._select(direction):
            self._accept(listener, BACKLOG + 1)

    def stop(self, direction: Direction | None = None) -> list[Listener]:
        """Stop accepting in one direction, or in both. Return the listeners, which are still open."""
        stopped = self._select(direction)
        for listener in stopped:
            self._loop.remove_reader(listener.socket)
            self._listeners.remove(listener)
        return stopped

    def _select(self, direction: Direction | None) -> list[Listener]:
        return [listener for listener in self._listeners if direction in (None, listener.direction)]

    def _watch(self, listener: Listener) -> None:
        if listener in self._listeners:
            self._loop.add_reader(listener.socket, self._accept, listener)

    def _accept(self, listener: Listener, limit: int = ACCEPT_BATCH_SIZE) -> None:
        for _ in range(limit):
            try:
                sock, sockaddr = listener.socket.accept()
            except BlockingIOError:
                return
            except OSError as error:
                # Pause when out of memory or file descriptors. Other errors affect only one connection (accept(2)).
                if error.errno in RESOURCE_ERRNOS:
                    self._log.warn("accept", f"cannot accept connections on port {listener.port}: {error_text(error)}")
                    self._loop.remove_reader(listener.socket)
                    self._loop.call_later(ACCEPT_RETRY_SECONDS, self._watch, listener)
                    return
                continue
            sock.setblocking(False)
            if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
                configure_socket(sock)  # it connected before the listener had these options
            self._on_accept(listener, sock, endpoint_from_sockaddr(sockaddr))
