"""Admit intercepted connections, and forward each to its original destination."""

from __future__ import annotations

import asyncio
import socket
import time

from meshnet.proxy.listener import Listener
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import (
    Endpoint,
    choose_destination,
    endpoint_from_sockaddr,
    original_destination,
)
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.admitter import ConnectorAdmitter
from meshnet.proxy.tcp.client_address import ClientAddressReader
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.connector import Connector
from meshnet.proxy.tcp.dial import DirectConnector
from meshnet.proxy.tcp.open_connections import OpenConnections


class InterceptedAdmitter(ConnectorAdmitter):
    """Forwards each intercepted connection to its original destination.

    Without a ``connector``, it connects directly.
    """

    def __init__(self, connections: OpenConnections, connector: Connector | None = None) -> None:
        settings = connections.settings
        super().__init__(connections, connector or DirectConnector(settings, connections.ledger))
        self._address_reader = ClientAddressReader(settings, self.ledger)
        self._listener_ports = settings.listener_ports
        self._outbound = {listener.port: listener for listener in settings.outbound_listeners("tcp")}

    def admit(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> Connection | None:
        local = endpoint_from_sockaddr(client_socket.getsockname())
        destination = self._find_destination(listener, client_socket, client, local)
        if destination and destination.port == self.settings.ready_port and listener.direction == "inbound":
            return None
        connection = self._open.add(listener, client_socket, client, local, destination)
        if self._open.events.find_owner is not None and listener.direction == "outbound":
            self._open.events.identify(connection)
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

    def connect_at_once(self, connection: Connection) -> bool:
        """The fast path: there is no header to wait for, and the connect completes immediately."""
        return (
            not self._address_reader.needs_inspection(connection)
            and isinstance(self._connector, DirectConnector)
            and self._connector.start_connect(connection)
        )

    async def open_first_upstream(self, connection: Connection) -> None:
        """Connect upstream. If a load balancer sent the real client's address in a header, read that first."""
        if client := await self._address_reader.read_real_client(connection):
            self._open.set_real_client(connection, client)
        try:
            await self.open_upstream(connection)
        except OSError:
            self.record_header(client)
            raise
        # A client could send a PROXY header of its own to fake its address.
        await self._address_reader.reject_forged_header(connection)
        self.record_header(client)
        self._address_reader.follow_requests(connection)

    def resume(self, connection: Connection) -> None:
        self._open.relay.detach(connection)
        connection.connect_task = asyncio.create_task(self._open.connect(connection, self._change_client))

    async def _change_client(self, connection: Connection) -> None:
        """Give the next request's client its own log record and its own connection to the application."""
        assert connection.filter is not None and connection.upstream is not None
        client = connection.filter.next_client
        if client is None or client == connection.real_client:
            return
        self._open.report(connection)
        connection.started = time.monotonic()
        connection.sent = connection.received = 0
        self._open.set_real_client(connection, client)
        if self.settings.original_source:
            tcp_socket.finish_on_close(connection.upstream)
            connection.upstream.close()
            self.ledger.remove_upstream(connection.upstream_flow)
            connection.upstream = connection.upstream_flow = None
            await self.open_upstream(connection)
