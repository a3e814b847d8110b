"""Unwrap TCP: read each connection's header, and connect from the address in it."""

from __future__ import annotations

import errno
import random
import socket
import time

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.listener import Listener
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.admitter import ConnectorAdmitter
from meshnet.proxy.tcp.client_address import peek_and_parse
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.dial import MAX_BIND_ATTEMPTS, DirectConnector, try_connect
from meshnet.proxy.tcp.open_connections import LIMIT_REACHED, OpenConnections
from meshnet.proxy.unwrap.addresses import CLIENT_PORTS, UNTRUSTED, Addresses, reported_client
from meshnet.proxy.unwrap.health_checks import CHECKER, parse_header_or_check
from meshnet.proxy.unwrap.settings import WILDCARD
from meshnet.proxy.wire.proxy_header import MAX_V2_BYTES, has_signature

NO_HEADER_IN_TIME = "timed out waiting for the PROXY header"
NO_REPLY_HINT = "; check that the application has a route to that client, and that no firewall drops it on lo"


class HeaderAdmitter(ConnectorAdmitter):
    def __init__(self, addresses: Addresses, connections: OpenConnections) -> None:
        self._addresses = addresses
        self._direct = _Connector(connections.settings, connections.ledger, addresses)
        super().__init__(connections, self._direct)
        connections.on_failure = self._log_failure

    def admit(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> Connection:
        real_client = None
        refusal = None
        is_trusted = self._addresses.is_trusted(client.host)
        try:
            if not is_trusted:
                raise NotAllowed(UNTRUSTED)
            real_client = _read_early_header(client_socket, client)
        except NotAllowed as error:
            refusal = error.rule
            if is_trusted or _starts_with_header(client_socket):
                self.ledger.outcomes.refuse_header(client, refusal, is_trusted=is_trusted)
        if real_client not in (None, client, CHECKER):
            self.ledger.outcomes.accept_header(time.monotonic())
        target = self._addresses.target(real_client or client, listener.port)
        connection = Connection("inbound", client, target, client_socket)
        connection.real_client = real_client or client
        connection.has_header = real_client is not None
        if refusal is not None:
            self.ledger.headers_refused += 1
            connection.refusal_reason = refusal
        elif self._open.pools[listener.direction].add(connection):
            self.ledger.add(connection.flow)
        else:
            connection.refusal_reason = LIMIT_REACHED
        return connection

    def connect_at_once(self, connection: Connection) -> bool:
        return connection.has_header and self._direct.start_connect(connection)

    async def open_first_upstream(self, connection: Connection) -> None:
        if connection.upstream is None:
            client = await self._await_header(connection)
            self.record_header(None if client in (connection.client, CHECKER) else client)
            self._open.set_real_client(connection, client)
            connection.destination = self._addresses.target(client, connection.client_socket.getsockname()[1])
            connection.address = connection.destination.host
        await self.open_upstream(connection)

    async def _await_header(self, connection: Connection) -> Endpoint:
        try:
            try:
                header = await peek_and_parse(connection.client_socket, parse_header_or_check)
            except TimeoutError:
                raise NotAllowed(NO_HEADER_IN_TIME) from None
            if header is not None:  # otherwise it closed without sending anything, as a TCP health check does
                connection.client_socket.recv(header.length)
            return reported_client(header, connection.client)
        except NotAllowed as refusal:
            self.ledger.headers_refused += 1
            self.ledger.outcomes.refuse_header(connection.client, refusal.rule, is_trusted=True)
            raise

    def _log_failure(self, connection: Connection, error: OSError) -> None:
        hint = NO_REPLY_HINT if isinstance(error, TimeoutError) else ""
        route = f"{connection.real_client} -> {connection.destination}"
        self.log.warn("connect", f"cannot connect {route}: {connection.error}{hint}")


def _starts_with_header(sock: socket.socket) -> bool:
    """Return whether the data so far begins like a PROXY header, which a port scanner's doesn't."""
    try:
        return has_signature(sock.recv(MAX_V2_BYTES, socket.MSG_PEEK))
    except OSError:
        return False


def _read_early_header(sock: socket.socket, sender: Endpoint) -> Endpoint | None:
    """Return the client if the whole header has arrived. Waiting for it takes a task, which is much slower."""
    try:
        header = parse_header_or_check(sock.recv(MAX_V2_BYTES, socket.MSG_PEEK))
    except BlockingIOError:
        return None
    if header is None:
        return None
    sock.recv(header.length)
    return reported_client(header, sender)


class _Connector(DirectConnector):
    def __init__(self, settings: Settings, ledger: Ledger, addresses: Addresses) -> None:
        super().__init__(settings, ledger)
        self._addresses = addresses

    def start_connect(self, connection: Connection) -> bool:
        """Nothing can send this connection back to the proxy, so the ledger needn't know it."""
        target = connection.destination
        source = self._addresses.source(connection.real_client, target)
        upstream = None
        if source is None or source.port:
            upstream = try_connect(target, source, None, transparent=source is not None)
        if upstream is None:
            upstream = _connect_from_any_port(source, target)
        connection.upstream = upstream
        connection.upstream_flow = (connection.real_client, target)
        return tcp_socket.is_connected(upstream)


def _connect_from_any_port(source: Endpoint | None, target: Endpoint) -> socket.socket:
    host = source.host if source else WILDCARD[target.family]
    for _ in range(MAX_BIND_ATTEMPTS):
        port = random.choice(CLIENT_PORTS)  # noqa: S311
        if port != target.port and (upstream := try_connect(target, Endpoint(host, port), None, transparent=True)):
            return upstream
    raise OSError(errno.EADDRNOTAVAIL, f"no free source port for a connection to {target}")
