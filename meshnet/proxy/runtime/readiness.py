"""Answer probes, both ``tcpSocket`` and ``httpGet``, and serve /metrics.

The answers come from the relay's own event loop, so a stuck relay gives none. They count towards no connection limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
from collections.abc import Callable

from meshnet.proxy.listener import create_listener
from meshnet.proxy.runtime import metrics
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import tcp_socket

REQUEST_SECONDS = 5
MAX_REQUEST_BYTES = 16384
MAX_WAITING = 16
"""Clients whose request is incomplete. They use the proxy's spare files."""

ACCEPT_BATCH_SIZE = 64
RETRY_SECONDS = 0.1
POLL_SECONDS = 1.0
END_OF_HEAD = re.compile(rb"\n\r?\n")
METRICS_REQUEST = re.compile(rb"GET /metrics[ ?]")
LIVENESS_REQUEST = re.compile(rb"GET /healthz[ ?]")


class Readiness:
    """The server for readiness probes and /metrics.

    Listens on ``settings.ready_port``, if there is one. ``problem`` returns why the proxy isn't ready, or "".
    """

    def __init__(self, settings: Settings, metrics_page: Callable[[], str], problem: Callable[[], str]) -> None:
        self._settings = settings
        self._problem = problem
        self._metrics_page = metrics.RationedPage(metrics_page)
        self._sockets: list[socket.socket] = []
        self._waiting: dict[socket.socket, bytes] = {}  # the requests so far, oldest first
        if settings.check_port is None:
            self.listen()

    def listen(self) -> None:
        """Open the port, which a proxy that checks its rules does only after that. Raises OSError."""
        settings = self._settings
        if settings.ready_port is None:
            return
        # The kubelet probes the pod's first address, even if the spec leaves that family alone.
        for family in (4, 6):
            try:
                sock = create_listener(family, settings.ready_port)
            except OSError as error:
                if family not in settings.families:
                    continue
                text = f"cannot listen on IPv{family} port {settings.ready_port} (--ready-port): {error.strerror}"
                raise OSError(error.errno, text) from error
            # The kernel waits for the request, so a silent client occupies nothing here.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, REQUEST_SECONDS)
            self._sockets.append(sock)

    def start(self) -> None:
        self._watch()
        asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)

    def _poll(self) -> None:
        """In epoll's queue, a probe waits for every busy connection. A timer waits for only one batch of them."""
        for sock in self._sockets:
            self._accept(sock)
        if self._sockets:
            asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)

    def _watch(self) -> None:
        for sock in self._sockets:
            asyncio.get_running_loop().add_reader(sock, self._accept, sock)

    def close(self) -> None:
        while self._sockets:
            with self._sockets.pop() as sock:
                asyncio.get_running_loop().remove_reader(sock)
        for client in list(self._waiting):
            self._forget(client)

    def serve(self, client: socket.socket) -> None:
        """Answer a client of this port, and close its socket, which must be non-blocking."""
        if not self._sockets:
            client.close()
            return
        tcp_socket.finish_on_close(client)
        self._waiting[client] = b""
        asyncio.get_running_loop().add_reader(client.fileno(), self._read, client)
        self._read(client)
        if len(self._waiting) > MAX_WAITING:
            self._forget(next(iter(self._waiting)))

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH_SIZE):  # in a busy proxy, the next turn may be far off
            try:
                client, _ = tcp_socket.accept(listener)
            except BlockingIOError:
                return
            except OSError:  # out of file descriptors, retrying at once would busy-loop
                asyncio.get_running_loop().remove_reader(listener)
                asyncio.get_running_loop().call_later(RETRY_SECONDS, self._watch)
                return
            self.serve(client)

    def _read(self, client: socket.socket) -> None:
        try:
            data = client.recv(MAX_REQUEST_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        request = self._waiting[client] = self._waiting[client] + data
        is_complete = not data or END_OF_HEAD.search(request) or len(request) >= MAX_REQUEST_BYTES
        if not is_complete:
            return
        if request:
            with contextlib.suppress(OSError):
                client.send(self._response(request))  # it fits in a new socket's send buffer
        self._forget(client)

    def _response(self, request: bytes) -> bytes:
        status = "200 OK"
        kind = "text/plain"
        body = "ready\n"
        if METRICS_REQUEST.match(request):
            kind = metrics.CONTENT_TYPE
            body = self._metrics_page()
        elif not LIVENESS_REQUEST.match(request) and (problem := self._problem()):
            status = "503 Service Unavailable"
            body = f"not ready: {problem}\n"
        head = f"HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
        return f"{head}\r\n{body}".encode()

    def _forget(self, client: socket.socket) -> None:
        del self._waiting[client]
        asyncio.get_running_loop().remove_reader(client.fileno())
        client.close()
