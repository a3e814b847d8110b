"""What a proxy is given to decide where each accepted connection goes, and to open its upstream side."""

from __future__ import annotations

import abc
import asyncio
import socket
import time

from meshnet.proxy.listener import Listener
from meshnet.proxy.original_destination import (
    Endpoint,
)
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.connector import Connector
from meshnet.proxy.tcp.open_connections import OpenConnections


class Admitter(abc.ABC):
    """Decides where each accepted connection goes, and opens its upstream side.

    ``sidecar``, ``unwrap`` and ``up`` each have one.
    """

    def __init__(self, connections: OpenConnections) -> None:
        self._open = connections
        self.settings = connections.settings
        self.ledger = connections.ledger
        self.log = connections.log

    @abc.abstractmethod
    def admit(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> Connection | None:
        """Create the Connection for an accepted socket, and either add it to the pool or set its ``refusal_reason``.

        Returns None for a probe of the proxy itself. Raises OSError if the client has disconnected.
        """

    @abc.abstractmethod
    def start(self, listener: Listener, connection: Connection, /) -> None:
        """Open the upstream side of an admitted connection and start relaying, now or later."""

    def resume(self, connection: Connection) -> None:
        """Continue a connection whose filter has paused it. Only an admitter that sets such a filter needs this."""
        self._open.abort(connection, "internal error while relaying")

    def finish(self, connection: Connection, error: str | None) -> None:
        """Close a connection that the relay has finished with."""
        self._open.finish(connection, error)

    async def run(self) -> None:
        """Do any periodic work. This is cancelled when the proxy stops."""
        return


class ConnectorAdmitter(Admitter):
    """Opens the upstream side with a connector, and records whether the application could be reached."""

    def __init__(self, connections: OpenConnections, connector: Connector) -> None:
        super().__init__(connections)
        self._connector = connector

    @abc.abstractmethod
    def connect_at_once(self, connection: Connection) -> bool:
        """Start to connect if there is no header to wait for, and return whether that has completed."""

    @abc.abstractmethod
    async def open_first_upstream(self, connection: Connection) -> None:
        """Read any header, and call ``open_upstream``."""

    def start(self, _listener: Listener, connection: Connection, /) -> None:
        """Open the upstream connection and start relaying, in a background task if any step has to wait."""
        is_connected = False
        try:
            if is_connected := self.connect_at_once(connection):
                self._record_attempt(connection, None)
                self._open.relay.add(connection)
                return
        except OSError as error:
            if not is_connected:
                self._record_attempt(connection, error)
            self._open.fail(connection, error)
        else:
            connection.connect_task = asyncio.create_task(self._open.connect(connection, self.open_first_upstream))

    async def open_upstream(self, connection: Connection) -> None:
        try:
            async with asyncio.timeout(self.settings.connect_seconds):
                connection.upstream = await self._connector.connect(connection)
        except OSError as error:
            self._record_attempt(connection, error)
            raise
        self._record_attempt(connection, None)

    def record_header(self, reported_client: Endpoint | None) -> None:
        if reported_client is not None:
            self.ledger.outcomes.accept_header(time.monotonic())

    def _record_attempt(self, connection: Connection, error: OSError | None) -> None:
        """Record whether the application could be reached. Remote servers say nothing about the proxy's health."""
        if connection.direction != "inbound":
            return
        target = connection.upstream_flow[1] if connection.upstream_flow else connection.destination
        if error is None:
            self.ledger.outcomes.reach(target, time.monotonic())
        else:
            self.ledger.outcomes.fail_to_reach(target, error)
