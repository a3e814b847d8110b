"""The open connections of a proxy, and the ways in which one starts, fails and ends."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Awaitable, Callable

from meshnet.proxy.connection_log import error_text
from meshnet.proxy.events.stream import Report, as_stream
from meshnet.proxy.ledger import Direction, Ledger
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import Listener
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import (
    Endpoint,
)
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.acceptor import RESOURCE_ERRNOS
from meshnet.proxy.tcp.connections import Connection, ConnectionPool, reset_on_close
from meshnet.proxy.tcp.connector import NotAllowed
from meshnet.proxy.tcp.relay import Relay

SHORTAGE_ERRNOS = (*RESOURCE_ERRNOS, errno.EADDRNOTAVAIL)
SHUTDOWN_TIMEOUT_SECONDS = 2.0
LIMIT_REACHED = "connection limit reached"


class OpenConnections:
    """The open connections of a proxy, with the operations that start and end them.

    ``relay`` exists while the proxy serves. An admitter may set ``on_failure`` and ``on_close``.
    """

    relay: Relay

    def __init__(self, settings: Settings, report: Report, log: LimitedLog) -> None:
        self.settings = settings
        self.log = log
        self.ledger = Ledger()
        self.events = as_stream(report, log)
        self.on_failure: Callable[[Connection, OSError], None] = lambda _connection, _error: None
        self.on_close: Callable[[Connection], None] | None = None
        # Each direction has a separate pool, so that one cannot starve the other. The outbound pool has no separate
        # per-client limit, because the application is usually its only client.
        self.pools: dict[Direction, ConnectionPool] = {
            "inbound": ConnectionPool(
                self.ledger,
                settings.max_connections,
                client_limit=settings.max_per_client,
                abort=self.abort,
                log=self.log,
            ),
            "outbound": ConnectionPool(
                self.ledger,
                settings.max_connections,
                client_limit=settings.max_connections,
                abort=self.abort,
                log=self.log,
            ),
        }
        self.pools["inbound"].share_limit(self.pools["outbound"], settings.max_total)
        self.closed_directions: set[Direction] = set()

    def connections(self) -> list[Connection]:
        return [connection for pool in self.pools.values() for connection in pool.all()]

    def add(
        self,
        listener: Listener,
        client_socket: socket.socket,
        client: Endpoint,
        local: Endpoint,
        destination: Endpoint | None,
    ) -> Connection:
        """Create an intercepted connection, and either add it to its pool or set its ``refusal_reason``."""
        connection = Connection(listener.direction, client, destination or local, client_socket)
        # Refuse connections to the proxy's own ports (``destination`` is None), and from other hosts to localhost.
        if destination is None or self._exposes_localhost(listener, client, destination):
            self.ledger.direct_refused += 1
            connection.refusal_reason = "direct connection to the proxy" if destination is None else "loopback address"
        elif listener.direction in self.closed_directions:
            connection.refusal_reason = "the proxy is shutting down"
        elif self.ledger.is_loop(listener.direction, connection.flow, client_socket):
            self.ledger.loops_refused += 1
            connection.refusal_reason = "redirect loop"
        elif not self.pools[listener.direction].add(connection):
            connection.refusal_reason = LIMIT_REACHED
        else:
            self.ledger.add(connection.flow)
        return connection

    def _exposes_localhost(self, listener: Listener, client: Endpoint, destination: Endpoint) -> bool:
        if listener.direction == "inbound":
            return destination.is_loopback and not client.is_loopback
        return self.settings.guests and destination.may_reach_loopback and not is_local(client.host)

    async def connect(self, connection: Connection, prepare: Callable[[Connection], Awaitable[None]]) -> None:
        """Let ``prepare`` connect upstream, and start relaying. On failure, reset the client's connection."""
        try:
            try:
                await prepare(connection)
            finally:
                connection.connect_task = None
            self.relay.add(connection)
            self.events.announce(connection)
        except NotAllowed as refusal:
            connection.refusal_reason = refusal.rule
            connection.rejected_by = refusal.label
            self._reset_after_responses(connection)
        except OSError as error:
            self.fail(connection, error)
        except Exception:
            connection.error = "internal error while connecting"
            self.close_with_reset(connection)
            raise

    def set_real_client(self, connection: Connection, client: Endpoint) -> None:
        """Assign the connection to the client that the load balancer reported.

        From now on it counts towards that client's connection limit. Raises NotAllowed if the limit is exceeded.
        """
        pool = self.pools[connection.direction]
        pool.remove(connection)
        connection.real_client = client
        if not pool.add(connection):
            raise NotAllowed(LIMIT_REACHED)

    def fail(self, connection: Connection, error: OSError) -> None:
        """Record that the destination is unreachable, and reset the client's connection."""
        connection.error = error_text(error)
        self.ledger.record_failure(f"{connection.client} -> {connection.destination}: {connection.error}")
        if error.errno in SHORTAGE_ERRNOS:
            self.log.warn("connect", f"cannot connect {self.ledger.last_failure}")
        self._reset_after_responses(connection)
        self.on_failure(connection, error)

    def _reset_after_responses(self, connection: Connection) -> None:
        """Reset the connection once a load balancer has the responses to its earlier requests."""
        client = connection.client_socket
        unsent = self.relay.detach(connection)
        if connection.direction != "inbound" or (not unsent and tcp_socket.is_flushed(client)):
            self.close_with_reset(connection)
            return

        async def deliver() -> None:
            with contextlib.suppress(OSError):  # including the timeout
                async with asyncio.timeout(tcp_socket.FLUSH_STALL_SECONDS):
                    await tcp_socket.send(client, unsent)
                await tcp_socket.flush(client, lambda: True)
            connection.connect_task = None
            self.close_with_reset(connection)

        connection.connect_task = asyncio.create_task(deliver())

    def close_with_reset(self, connection: Connection) -> None:
        """Close the connection and send the client a TCP reset, as a closed port would."""
        reset_on_close(connection.client_socket)
        self.close(connection)

    def finish(self, connection: Connection, error: str | None) -> None:
        """Close a connection that the relay has finished with. ``error`` is None if both sides closed normally."""
        if error is None:
            assert connection.upstream is not None
            tcp_socket.finish_on_close(connection.client_socket)
            tcp_socket.finish_on_close(connection.upstream)
            self.close(connection)
        elif connection.refusal_reason is not None:
            self.ledger.headers_refused += 1
            connection.refusal_summary = "invalid request"
            self._reset_after_responses(connection)
        else:
            self.ledger.broken += 1
            connection.error = error
            self.close(connection)  # relayed sockets are already set to reset

    def abort(self, connection: Connection, error: str) -> None:
        """Reset both sides. A normal close would make a partial transfer look complete."""
        connection.error = error
        if connection.upstream is not None:
            reset_on_close(connection.upstream)
        self.close_with_reset(connection)

    def close(self, connection: Connection) -> None:
        """Unregister the connection, close its sockets and report its log record."""
        if self.on_close is not None:
            self.on_close(connection)
        self.relay.remove(connection)
        self.pools[connection.direction].remove(connection)
        self.ledger.remove(connection.flow, connection.upstream_flow)
        if connection.connect_task is None:
            connection.close()
        else:  # the event loop may still be watching the sockets, so close them after the task finishes
            connection.connect_task.cancel()
            connection.connect_task.add_done_callback(lambda _: connection.close())
        self.report(connection)

    async def close_all(self) -> None:
        """Close every connection, and wait briefly for the cancelled connect tasks to finish."""
        connections = self.connections()
        connect_tasks = [connection.connect_task for connection in connections if connection.connect_task is not None]
        for connection in connections:
            connection.error = "the proxy shut down"
            if connection.half_closed and connection.upstream is not None:  # one direction is complete
                tcp_socket.finish_on_close(
                    connection.upstream if connection.upload_finished else connection.client_socket
                )
            self.close(connection)
        if connect_tasks:
            await asyncio.wait(connect_tasks, timeout=SHUTDOWN_TIMEOUT_SECONDS)

    def report(self, connection: Connection) -> None:
        self.ledger.finished[connection.direction].add(connection.sent, connection.received)
        if connection.kind != "lookup":  # its queries are the events
            self.events.publish(connection, connection.refusal_summary)
