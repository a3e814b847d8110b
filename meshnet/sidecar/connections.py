"""Track the proxy's open connections and enforce the connection limits."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.model.sockets import Process
    from meshnet.sidecar.ledger import Direction, Flow, Ledger
    from meshnet.sidecar.origin import Endpoint

EVICTION_IDLE_SECONDS = 60.0
"""A client at its limit may evict one of its connections that has been idle for this long."""

NO_CONNECTIONS: OrderedDict[Connection, None] = OrderedDict()


class Connection:
    """An intercepted connection, with its two sockets and the details for the connection log.

    Attributes:
        accepted: The socket connected to the client.
        upstream: The socket that the proxy opened to the destination.
        upstream_flow: The source and destination of ``upstream``.
        destination: The original destination, before interception.
        source: The real client. It differs from ``client`` if that is a load balancer.
        address, host, server_name, process: Details for the log, which a connector may fill in.
        sent, received: Byte counts, as the client sees them. A connector adds any bytes that it forwards to ``sent``.
        rule: The reason why the connection was refused, or None if it is allowed.
    """

    __slots__ = (
        "_client_queue",
        "accepted",
        "address",
        "client",
        "destination",
        "direction",
        "error",
        "half_closed",
        "host",
        "last_used",
        "process",
        "received",
        "rule",
        "sent",
        "server_name",
        "source",
        "started",
        "task",
        "upstream",
        "upstream_flow",
    )

    def __init__(self, direction: Direction, client: Endpoint, destination: Endpoint, accepted: socket.socket) -> None:
        self.direction: Direction = direction
        self.client = self.source = client
        self.destination = destination
        self.accepted = accepted
        self.upstream: socket.socket | None = None
        self.upstream_flow: Flow | None = None
        self.task: asyncio.Task[None] | None = None

        self.address: str | None = destination.host
        self.host: str | None = None
        self.server_name: str | None = None
        self.process: Process | None = None

        self.started = self.last_used = time.monotonic()
        self.half_closed = False
        self.sent = self.received = 0
        self.rule: str | None = None
        self.error: str | None = None
        self._client_queue: OrderedDict[Connection, None] = NO_CONNECTIONS

    @property
    def flow(self) -> Flow:
        return (self.client, self.destination)

    def enqueue(self, client_queue: OrderedDict[Connection, None]) -> None:
        """Append this connection to its client's queue of open connections, which is in least recently used order."""
        client_queue[self] = None
        self._client_queue = client_queue

    def mark_active(self) -> None:
        """Record activity: restart the idle timer and make this the client's most recently used connection."""
        self.last_used = time.monotonic()
        if self in self._client_queue:
            self._client_queue.move_to_end(self)

    def close(self) -> None:
        self.accepted.close()
        if self.upstream is not None:
            self.upstream.close()


class ConnectionPool:
    """The open connections in one direction, limited to ``limit`` in total and ``client_limit`` per client.

    ``abort(connection, reason)`` is called to close a connection that is evicted or times out.
    """

    def __init__(self, ledger: Ledger, limit: int, client_limit: int, abort: Callable[[Connection, str], None]) -> None:
        self._ledger = ledger
        self.limit = limit
        self.client_limit = client_limit
        self._abort = abort
        self._by_client: dict[str, OrderedDict[Connection, None]] = {}  # least recently used first
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, connection: Connection) -> bool:
        """Add a connection, evicting another if a limit is reached. Return False if the new one must be refused.

        When the pool is full, the client with the most connections loses its least recently used one. This stops a
        single client from locking out the others.
        """
        client = client_key(connection.source.host)
        client_connections = self._by_client.get(client, NO_CONNECTIONS)
        if len(client_connections) >= self.client_limit:
            eviction_candidates = client_connections
        elif self._count >= self.limit:
            eviction_candidates = max(self._by_client.values(), key=len)
        else:
            eviction_candidates = NO_CONNECTIONS
        if eviction_candidates:
            oldest = next(iter(eviction_candidates))
            # Evict an active connection only from a client that has more connections than the new client will have.
            is_fair_to_evict = len(eviction_candidates) > len(client_connections) + 1
            if not is_fair_to_evict and time.monotonic() - oldest.last_used < EVICTION_IDLE_SECONDS:
                self._ledger.full_refused += 1
                return False
            self._ledger.replaced += 1
            self.remove(oldest)
            self._abort(oldest, "replaced by a new connection")
        connection.enqueue(self._by_client.setdefault(client, OrderedDict()))
        self._count += 1
        return True

    def remove(self, connection: Connection) -> None:
        """Remove a connection from the pool, if it is present."""
        client = client_key(connection.source.host)
        client_connections = self._by_client.get(client, NO_CONNECTIONS)
        if connection in client_connections:
            del client_connections[connection]
            self._count -= 1
            if not client_connections:
                del self._by_client[client]

    def expire_idle(self, idle_seconds: float, half_closed_seconds: float) -> None:
        """Abort connections that have been idle for ``idle_seconds``, or for ``half_closed_seconds`` if half-closed."""
        now = time.monotonic()
        for connection in self.all():
            timeout = half_closed_seconds if connection.half_closed else idle_seconds
            if now - connection.last_used >= timeout:
                self._ledger.expired += 1
                self.remove(connection)
                self._abort(connection, "idle timeout")

    def all(self) -> list[Connection]:
        return [connection for client_connections in self._by_client.values() for connection in client_connections]


def client_key(host: str) -> str:
    """Return the key for per-client limits: the IPv4 address, or the IPv6 /64 prefix, since one host can own a /64."""
    return socket.inet_pton(socket.AF_INET6, host)[:8].hex() if ":" in host else host


def reset_on_close(sock: socket.socket) -> None:
    """Make the socket send a TCP reset when it is closed, by setting SO_LINGER to zero."""
    if sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
