"""The transparent proxy, which accepts intercepted connections and forwards them to their original destinations."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import time
from collections.abc import Awaitable, Callable, Sequence

from meshnet.proxy.connection_log import ConnectionRecord, build_record, error_text
from meshnet.proxy.health.reasons import note_reason
from meshnet.proxy.ledger import Direction, Ledger, Usage
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import Listener
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import (
    Endpoint,
    choose_destination,
    endpoint_from_sockaddr,
    original_destination,
)
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.acceptor import RESOURCE_ERRNOS, Acceptor
from meshnet.proxy.tcp.client_address import ClientAddressReader
from meshnet.proxy.tcp.connections import Connection, ConnectionPool, reset_on_close
from meshnet.proxy.tcp.connector import Connector, NotAllowed
from meshnet.proxy.tcp.dial import DirectConnector
from meshnet.proxy.tcp.liveness import drop_vanished_peers
from meshnet.proxy.tcp.relay import Relay, close_with_reset

SHORTAGE_ERRNOS = (*RESOURCE_ERRNOS, errno.EADDRNOTAVAIL)
SHUTDOWN_TIMEOUT_SECONDS = 2.0
MAX_IDLE_CHECK_SECONDS = 30.0
CHECKS_PER_TIMEOUT = 4
DRAIN_POLL_SECONDS = 0.05
DRAIN_QUIET_SECONDS = 1.0
LIMIT_REACHED = "connection limit reached"


class Proxy:
    """A transparent TCP proxy. Its statistics are in ``ledger``.

    ``connector`` opens the upstream connections, by default directly to the original destination. ``report`` is called
    with a log record whenever a connection closes or is refused. ``log`` gets refusals, evictions and failures.
    """

    def __init__(
        self,
        settings: Settings,
        connector: Connector | None = None,
        report: Callable[[ConnectionRecord], None] | None = None,
        log: LimitedLog | None = None,
    ) -> None:
        self.log = log or LimitedLog(lambda _: None)
        self.settings = settings
        self.ledger = Ledger()
        self._connector = connector or DirectConnector(settings, self.ledger)
        self._report = report
        self._address_reader = ClientAddressReader(settings, self.ledger)
        self._listener_ports = settings.listener_ports
        self._outbound = {listener.port: listener for listener in settings.outbound_listeners("tcp")}
        # Each direction has a separate pool, so that one cannot starve the other. The outbound pool has no separate
        # per-client limit, because the application is usually its only client.
        self._pools: dict[Direction, ConnectionPool] = {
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
        self._pools["inbound"].share_limit(self._pools["outbound"], settings.max_total)
        self._closed_directions: set[Direction] = set()
        self.serve_probe: Callable[[socket.socket], None] = close_with_reset
        """Takes intercepted connections to ``ready_port``, which no limit or missing header may fail."""
        self.is_test: Callable[[Endpoint], bool] | None = None
        """Recognises the proxy's own test connections by their source. They are neither counted nor forwarded."""
        self._relay: Relay
        self._acceptor: Acceptor

    async def serve(self, listeners: Sequence[Listener]) -> None:
        """Serve until cancelled, then close all connections. The listeners stay open."""
        self._relay = Relay(self._finish, self._resume, self.log)
        self._acceptor = Acceptor(self._relay.poller, listeners, self._handle_client, self.log)
        try:
            await asyncio.gather(
                self._close_idle_periodically(),
                drop_vanished_peers(self.connections, self._finish, self.settings.silence_seconds),
            )
        finally:
            self._acceptor.stop()
            await self._close_all()
            self._relay.close()

    def connections(self) -> list[Connection]:
        return [connection for pool in self._pools.values() for connection in pool.all()]

    def buffered_bytes(self, connection: Connection) -> int:
        return self._relay.buffered_bytes(connection)

    def usage(self) -> dict[Direction, Usage]:
        return {
            direction: self.ledger.finished[direction].with_open(
                [self._relay.byte_counts(connection) for connection in pool.all()]
            )
            for direction, pool in self._pools.items()
        }

    def stop_accepting(self) -> None:
        """Accept the connections that are already waiting, and no more."""
        self._acceptor.accept_waiting()
        self._acceptor.stop()

    async def drain(self) -> None:
        """Refuse new connections, and wait for the open ones to finish.

        Outbound connections are refused last, because the application may need them to answer a request.
        """
        has_tproxy = {
            "inbound": self.settings.inbound_mode == "tproxy",
            "outbound": any(listener.is_tproxy for listener in self._outbound.values()),
        }
        for direction, pool in self._pools.items():
            self._acceptor.accept_waiting(direction)
            self._closed_directions.add(direction)
            if not has_tproxy[direction]:  # without a listener, TPROXY drops the SYN and the client hangs
                for listener in self._acceptor.stop(direction):
                    listener.socket.close()
            while any(map(_is_unfinished, pool.all())):
                await asyncio.sleep(DRAIN_POLL_SECONDS)

    async def _close_idle_periodically(self) -> None:
        """Close idle connections periodically, until cancelled."""
        idle_timeout = self.settings.idle_seconds
        half_closed_timeout = self.settings.half_closed_seconds
        interval = min(idle_timeout, half_closed_timeout) / CHECKS_PER_TIMEOUT
        while True:
            await asyncio.sleep(min(interval, MAX_IDLE_CHECK_SECONDS))
            for pool in self._pools.values():
                pool.expire_idle(idle_timeout, half_closed_timeout)

    async def _close_all(self) -> None:
        """Close every connection, and wait briefly for the cancelled connect tasks to finish."""
        connections = self.connections()
        connect_tasks = [connection.connect_task for connection in connections if connection.connect_task is not None]
        for connection in connections:
            connection.error = "the proxy shut down"
            if connection.half_closed and connection.upstream is not None:  # one direction is complete
                tcp_socket.finish_on_close(
                    connection.upstream if connection.upload_finished else connection.client_socket
                )
            self._close(connection)
        if connect_tasks:
            await asyncio.wait(connect_tasks, timeout=SHUTDOWN_TIMEOUT_SECONDS)

    def _handle_client(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> None:
        """Start or refuse a connection that was just accepted."""
        if self.is_test and self.is_test(client):
            tcp_socket.finish_on_close(client_socket)  # a reset could fail the connect that is still returning
            client_socket.close()
            return
        try:
            connection = self._admit(listener, client_socket, client)
        except OSError:  # the client has already disconnected
            self.ledger.accepted[listener.direction] += 1
            client_socket.close()
            return
        if connection is None:
            self.serve_probe(client_socket)
            return
        self.ledger.accepted[listener.direction] += 1
        if connection.refusal_reason is None:
            self._start_forwarding(connection)
        else:
            close_with_reset(client_socket)
            self._log_refusal(connection, connection.refusal_reason)
            self._report_connection(connection)

    def _log_refusal(self, connection: Connection, reason: str) -> None:
        self.log.warn(reason, f"refused {connection.real_client} -> {connection.destination}: {reason}")

    def _admit(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> Connection | None:
        """Create the Connection for an accepted socket, and either add it to the pool or set its ``refusal_reason``.

        Returns None for a probe of the proxy itself. Raises OSError if the client has disconnected.
        """
        local = endpoint_from_sockaddr(client_socket.getsockname())
        destination = self._find_destination(listener, client_socket, client, local)
        if destination and destination.port == self.settings.ready_port and listener.direction == "inbound":
            return None
        connection = Connection(listener.direction, client, destination or local, client_socket)
        # Refuse connections to the proxy's own ports (``destination`` is None), and from other hosts to localhost.
        if destination is None or self._exposes_localhost(listener, client, destination):
            self.ledger.direct_refused += 1
            connection.refusal_reason = "direct connection to the proxy" if destination is None else "loopback address"
        elif listener.direction in self._closed_directions:
            connection.refusal_reason = "the proxy is shutting down"
        elif self.ledger.is_loop(listener.direction, connection.flow, client_socket):
            self.ledger.loops_refused += 1
            connection.refusal_reason = "redirect loop"
        elif not self._pools[listener.direction].add(connection):
            connection.refusal_reason = LIMIT_REACHED
        else:
            self.ledger.add(connection.flow)
        return connection

    def _find_destination(
        self, listener: Listener, client_socket: socket.socket, client: Endpoint, local: Endpoint
    ) -> Endpoint | None:
        """Return where the client wanted to connect, or None if that is the proxy itself."""
        inbound = listener.direction == "inbound"
        outbound = None if inbound else self._outbound.get(listener.port)
        if outbound is not None and outbound.is_tproxy and not local.is_loopback:
            may_be_redirected = outbound.is_public and local.port == listener.port and is_local(local.host)
            if not may_be_redirected:
                return local  # a server may use the same port numbers as the proxy
        # Under TPROXY too, because NAT changes the destination port of a connection that would clash.
        original = original_destination(client_socket)
        if original == client:  # the entry of a connection in the opposite direction
            original = None
        return choose_destination(original, local, listener.port, self._listener_ports, inbound=inbound)

    def _exposes_localhost(self, listener: Listener, client: Endpoint, destination: Endpoint) -> bool:
        if listener.direction == "inbound":
            return destination.is_loopback and not client.is_loopback
        return self.settings.guests and destination.may_reach_loopback and not is_local(client.host)

    def _start_forwarding(self, connection: Connection) -> None:
        """Open the upstream connection and start relaying, in a background task if any step has to wait."""
        is_connected = False
        try:
            if is_connected := self._connect_at_once(connection):
                self._record_attempt(connection, None)
                self._relay.add(connection)
                return
        except OSError as error:
            if not is_connected:
                self._record_attempt(connection, error)
            self._fail(connection, error)
        else:
            connection.connect_task = asyncio.create_task(self._connect(connection, self._open_first_upstream))

    def _record_attempt(self, connection: Connection, error: OSError | None) -> None:
        """Record whether the application could be reached. Remote servers say nothing about the proxy's health."""
        if connection.direction != "inbound":
            return
        target = connection.upstream_flow[1] if connection.upstream_flow else connection.destination
        if error is None:
            self.ledger.outcomes.reach(target, time.monotonic())
        else:
            self.ledger.outcomes.fail_to_reach(target, error)

    def _connect_at_once(self, connection: Connection) -> bool:
        """The fast path: there is no header to wait for, and the connect completes immediately."""
        return (
            not self._address_reader.needs_inspection(connection)
            and isinstance(self._connector, DirectConnector)
            and self._connector.start_connect(connection)
        )

    def _resume(self, connection: Connection) -> None:
        self._relay.detach(connection)
        connection.connect_task = asyncio.create_task(self._connect(connection, self._change_client))

    async def _open_first_upstream(self, connection: Connection) -> None:
        """Connect upstream. If a load balancer sent the real client's address in a header, read that first."""
        if client := await self._address_reader.read_real_client(connection):
            self._set_real_client(connection, client)
        try:
            await self._open_upstream(connection)
        except OSError:
            self._record_header(client)
            raise
        # A client could send a PROXY header of its own to fake its address.
        await self._address_reader.reject_forged_header(connection)
        self._record_header(client)
        self._address_reader.follow_requests(connection)

    def _record_header(self, reported_client: Endpoint | None) -> None:
        if reported_client is not None:
            self.ledger.outcomes.accept_header(time.monotonic())

    async def _change_client(self, connection: Connection) -> None:
        """Give the next request's client its own log record and its own connection to the application."""
        assert connection.filter is not None and connection.upstream is not None
        client = connection.filter.next_client
        if client is None or client == connection.real_client:
            return
        self._report_connection(connection)
        connection.started = time.monotonic()
        connection.sent = connection.received = 0
        self._set_real_client(connection, client)
        if self.settings.original_source:
            tcp_socket.finish_on_close(connection.upstream)
            connection.upstream.close()
            self.ledger.remove_upstream(connection.upstream_flow)
            connection.upstream = connection.upstream_flow = None
            await self._open_upstream(connection)

    async def _open_upstream(self, connection: Connection) -> None:
        try:
            async with asyncio.timeout(self.settings.connect_seconds):
                connection.upstream = await self._connector.connect(connection)
        except OSError as error:
            self._record_attempt(connection, error)
            raise
        self._record_attempt(connection, None)

    async def _connect(self, connection: Connection, prepare: Callable[[Connection], Awaitable[None]]) -> None:
        """Let ``prepare`` connect upstream, and start relaying. On failure, reset the client's connection."""
        try:
            try:
                await prepare(connection)
            finally:
                connection.connect_task = None
            self._relay.add(connection)
        except NotAllowed as refusal:
            connection.refusal_reason = refusal.rule
            if connection.direction == "inbound":  # a connector reports its own refusals
                self._log_refusal(connection, refusal.rule)
            self._reset_after_responses(connection)
        except OSError as error:
            self._fail(connection, error)
        except Exception:
            connection.error = "internal error while connecting"
            self._close_with_reset(connection)
            raise

    def _set_real_client(self, connection: Connection, client: Endpoint) -> None:
        """Assign the connection to the client that the load balancer reported.

        From now on it counts towards that client's connection limit. Raises NotAllowed if the limit is exceeded.
        """
        pool = self._pools[connection.direction]
        pool.remove(connection)
        connection.real_client = client
        if not pool.add(connection):
            raise NotAllowed(LIMIT_REACHED)

    def _fail(self, connection: Connection, error: OSError) -> None:
        """Record that the destination is unreachable, and reset the client's connection."""
        connection.error = error_text(error)
        self.ledger.record_failure(f"{connection.client} -> {connection.destination}: {connection.error}")
        if error.errno in SHORTAGE_ERRNOS:
            self.log.warn("connect", f"cannot connect {self.ledger.last_failure}")
        self._reset_after_responses(connection)

    def _reset_after_responses(self, connection: Connection) -> None:
        """Reset the connection once a load balancer has the responses to its earlier requests."""
        client = connection.client_socket
        unsent = self._relay.detach(connection)
        if connection.direction != "inbound" or (not unsent and tcp_socket.is_flushed(client)):
            self._close_with_reset(connection)
            return

        async def deliver() -> None:
            with contextlib.suppress(OSError):  # including the timeout
                async with asyncio.timeout(tcp_socket.FLUSH_STALL_SECONDS):
                    await tcp_socket.send(client, unsent)
                await tcp_socket.flush(client, lambda: True)
            connection.connect_task = None
            self._close_with_reset(connection)

        connection.connect_task = asyncio.create_task(deliver())

    def _close_with_reset(self, connection: Connection) -> None:
        """Close the connection and send the client a TCP reset, as a closed port would."""
        reset_on_close(connection.client_socket)
        self._close(connection)

    def _finish(self, connection: Connection, error: str | None) -> None:
        """Close a connection that the relay has finished with. ``error`` is None if both sides closed normally."""
        if error is None:
            assert connection.upstream is not None
            tcp_socket.finish_on_close(connection.client_socket)
            tcp_socket.finish_on_close(connection.upstream)
            self._close(connection)
        elif connection.refusal_reason is not None:
            self.ledger.headers_refused += 1
            self._log_refusal(connection, "invalid request")  # the exact reason may quote the client
            self._reset_after_responses(connection)
        else:
            self.ledger.broken += 1
            connection.error = error
            self._close(connection)  # relayed sockets are already set to reset

    def abort(self, connection: Connection, error: str) -> None:
        """Reset both sides. A normal close would make a partial transfer look complete."""
        connection.error = error
        if connection.upstream is not None:
            reset_on_close(connection.upstream)
        self._close_with_reset(connection)

    def _close(self, connection: Connection) -> None:
        """Unregister the connection, close its sockets and report its log record."""
        self._relay.remove(connection)
        self._pools[connection.direction].remove(connection)
        self.ledger.remove(connection.flow, connection.upstream_flow)
        if connection.connect_task is None:
            connection.close()
        else:  # the event loop may still be watching the sockets, so close them after the task finishes
            connection.connect_task.cancel()
            connection.connect_task.add_done_callback(lambda _: connection.close())
        self._report_connection(connection)

    def _report_connection(self, connection: Connection) -> None:
        if reason := connection.refusal_reason or connection.error:
            note_reason("tcp", connection.client, reason)
        self.ledger.finished[connection.direction].add(connection.sent, connection.received)
        if self._report is not None:
            self._report(build_record(connection))


def _is_unfinished(connection: Connection) -> bool:
    """A client's pool may keep its end open long after the server has closed. That must not delay the exit."""
    server_has_closed = connection.half_closed and not connection.upload_finished
    return not server_has_closed or time.monotonic() - connection.last_used < DRAIN_QUIET_SECONDS
