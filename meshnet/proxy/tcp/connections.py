"""Track the proxy's open connections and enforce the connection limits."""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections import OrderedDict
from collections.abc import Callable

from meshnet.core.model.observed.sockets import Process
from meshnet.proxy.events.event import Kind
from meshnet.proxy.ledger import Direction, Flow, Ledger
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.stream_filter import StreamFilter

EVICTION_IDLE_SECONDS = 60.0
"""A client at its limit may evict one of its connections that has been idle for this long."""

ZERO_LINGER = struct.pack("ii", 1, 0)

NO_CONNECTIONS: OrderedDict[Connection, None] = OrderedDict()


class Connection:
    """An intercepted connection, with its two sockets and the fields of an ``Event``.

    Attributes:
        client_socket: The socket that the proxy accepted.
        upstream: The socket that the proxy opened to the destination.
        upstream_flow: The source and destination of ``upstream``.
        destination: The original destination, before interception.
        client: The remote end of ``client_socket``, which may be a load balancer.
        real_client: The client that the load balancer reported. Defaults to ``client``.
        address, host, server_name: The destination's IP address, host name and TLS server name, for the log.
        sent, received: The number of bytes that the client sent and received.
        refusal_reason: Why the proxy refused the connection, or None if it is allowed.
        refusal_summary: What a warning says instead, if the reason may quote the client.
        places: How many connections it counts as, because it needs more than two sockets.
    """

    protocol = "tcp"

    __slots__ = (
        "_client_queue",
        "address",
        "client",
        "client_socket",
        "connect_task",
        "destination",
        "direction",
        "error",
        "filter",
        "flow",
        "half_closed",
        "has_header",
        "host",
        "kind",
        "last_used",
        "places",
        "process",
        "real_client",
        "received",
        "refusal_reason",
        "refusal_summary",
        "rejected_by",
        "rule",
        "sent",
        "server_name",
        "started",
        "uid",
        "upload_finished",
        "upstream",
        "upstream_flow",
        "via",
    )

    def __init__(
        self, direction: Direction, client: Endpoint, destination: Endpoint, client_socket: socket.socket
    ) -> None:
        self.direction: Direction = direction
        self.client = client
        self.real_client = client
        self.destination = destination
        self.flow: Flow = (client, destination)
        self.client_socket = client_socket
        self.upstream: socket.socket | None = None
        self.upstream_flow: Flow | None = None
        self.filter: StreamFilter | None = None
        self.connect_task: asyncio.Task[None] | None = None

        self.address: str | None = destination.host
        self.host: str | None = None
        self.server_name: str | None = None
        self.process: Process | None = None
        self.kind: Kind = "connection"
        self.uid: int | None = None
        self.rule = self.via = self.rejected_by = self.refusal_summary = ""

        self.started = self.last_used = time.monotonic()
        self.places = 1
        self.has_header = False  # whether its PROXY header was read when it was accepted
        self.half_closed = False
        self.upload_finished = False  # whether the client's EOF has been forwarded
        self.sent = self.received = 0
        self.refusal_reason: str | None = None
        self.error: str | None = None
        # All open connections from the same client, least recently used first.
        self._client_queue: OrderedDict[Connection, None] = NO_CONNECTIONS

    def enqueue(self, client_queue: OrderedDict[Connection, None]) -> None:
        """Append this connection to its client's open connections, which are ordered least recently used first."""
        client_queue[self] = None
        self._client_queue = client_queue

    def mark_active(self) -> None:
        """Record activity: restart the idle timer and make this the client's most recently used connection."""
        self.last_used = time.monotonic()
        if len(self._client_queue) > 1 and self in self._client_queue:
            self._client_queue.move_to_end(self)

    def close(self) -> None:
        self.client_socket.close()
        if self.upstream is not None:
            self.upstream.close()


class ConnectionPool:
    """The open connections in one direction, limited to ``limit`` in total and ``client_limit`` per client.

    ``abort(connection, reason)`` is called to close a connection that is evicted or times out.
    """

    def __init__(
        self,
        ledger: Ledger,
        limit: int,
        client_limit: int,
        abort: Callable[[Connection, str], None],
        log: LimitedLog | None = None,
    ) -> None:
        self._log = log or LimitedLog(lambda _: None)
        self._opposite: ConnectionPool | None = None
        self._shared_limit = limit
        self._ledger = ledger
        self.limit = limit
        self.client_limit = client_limit
        self._abort = abort
        self._by_client: dict[str, OrderedDict[Connection, None]] = {}  # least recently used first
        self._count = 0
        self.on_limit: Callable[[Endpoint], None] = lambda _: None
        """Gets each client that is refused a connection, or loses one to another."""

    def __len__(self) -> int:
        return self._count

    def share_limit(self, opposite: ConnectionPool, limit: int) -> None:
        """Limit this pool and that of the other direction together. Each can claim half from the other."""
        self._opposite = opposite
        opposite._opposite = self
        self._shared_limit = opposite._shared_limit = limit

    def add(self, connection: Connection) -> bool:
        """Add a connection, evicting another if a limit is reached. Return False if the new one must be refused.

        When the pool is full, the client with the most connections loses its least recently used one. This stops a
        single client from locking out the others.
        """
        client = client_key(connection.real_client.host, connection.direction)
        client_connections = self._by_client.get(client, NO_CONNECTIONS)
        opposite_count = 0 if self._opposite is None else self._opposite._count
        is_full = self._count >= self.limit or self._count + opposite_count >= self._shared_limit
        if (is_full or len(client_connections) >= self.client_limit) and not self._make_room(client_connections):
            self._ledger.limit_refused += 1
            self.on_limit(connection.real_client)
            return False
        if client not in self._by_client:
            self._by_client[client] = OrderedDict()
        connection.enqueue(self._by_client[client])
        self._count += connection.places
        return True

    def resize(self, connection: Connection, sockets: int) -> bool:
        """Count a connection by the sockets that it needs. Return False if it must be refused for lack of room."""
        places = (sockets + 1) // 2
        queue = connection._client_queue
        connection.mark_active()  # so that it isn't evicted for its own sake
        while self._count + places - connection.places > self.limit:
            if not self._make_room(queue):
                self._ledger.limit_refused += 1
                self.on_limit(connection.real_client)
                return False
        self._count += places - connection.places
        connection.places = places
        return True

    def _make_room(self, client_connections: OrderedDict[Connection, None]) -> bool:
        """Evict a connection in favour of the client that has ``client_connections``, if that is fair."""
        pool = self
        if len(client_connections) >= self.client_limit:
            candidates = client_connections
        else:
            if self._opposite and self._count < min(self.limit, len(self._opposite) - 1):
                pool = self._opposite
            candidates = max(pool._by_client.values(), key=len, default=NO_CONNECTIONS)
        if not candidates:
            return False
        oldest = next(iter(candidates))
        # An idle connection can always be evicted. A busy one is evicted only for fairness: its direction or its client
        # must have at least two more connections than the one that is connecting now.
        has_larger_share = pool is not self or len(candidates) > len(client_connections) + 1
        is_idle = time.monotonic() - oldest.last_used >= EVICTION_IDLE_SECONDS
        if not (is_idle or has_larger_share):
            return False
        self._ledger.evicted += 1
        pool.remove(oldest)
        self.on_limit(oldest.real_client)
        self._log.warn("eviction", f"evicted {oldest.real_client} -> {oldest.destination}: connection limit reached")
        self._abort(oldest, "closed to make room for a new connection")
        return True

    def remove(self, connection: Connection) -> None:
        """Remove a connection from the pool, if it is present."""
        client = client_key(connection.real_client.host, connection.direction)
        client_connections = self._by_client.get(client, NO_CONNECTIONS)
        if connection in client_connections:
            del client_connections[connection]
            self._count -= connection.places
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


def client_key(host: str, direction: Direction = "inbound") -> str:
    """Return the key that identifies a client for the per-client limit.

    For IPv4 this is the address. For IPv6 it is the /64 prefix, because one host often owns a whole /64. A gateway's
    clients all share one, so outbound clients are always told apart by address.
    """
    return socket.inet_pton(socket.AF_INET6, host)[:8].hex() if ":" in host and direction == "inbound" else host


def reset_on_close(sock: socket.socket) -> None:
    """Make the socket send a TCP reset when it is closed, by setting SO_LINGER to zero."""
    if sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, ZERO_LINGER)
