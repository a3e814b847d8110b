"""The way out of a sandbox: look names up, ask the rules, and connect directly or through another proxy."""

from __future__ import annotations

import asyncio
import socket
import time
from typing import TYPE_CHECKING

from meshnet.model.cidr import LOOPBACK, parse_address
from meshnet.model.errors import AmbiguousHello, IncompleteHello
from meshnet.sandbox.lookup import look_up
from meshnet.sandbox.names import NameTable, is_reserved
from meshnet.sandbox.tls import receive_start, server_name
from meshnet.sandbox.upstream import connect
from meshnet.sidecar.connector import NotAllowed

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from meshnet.kernel.sockets import ClientProcesses
    from meshnet.sandbox.access import AccessRules
    from meshnet.sandbox.proxy_address import ProxyAddress
    from meshnet.sidecar.connections import Connection
    from meshnet.sidecar.origin import Endpoint

LOOPBACK_NAME, LOOPBACK_ADDRESSES = "localhost", ("127.0.0.1", "::1")
CONNECT_SECONDS = 30.0
LOOKUP_SECONDS = 30.0
"""How long an answer is used, because the system's resolver doesn't tell its time to live."""

MOST_LOOKUPS = 10_000


class Lookups:
    """The addresses of host names, as this host knows them."""

    def __init__(self) -> None:
        self._answers: dict[str, tuple[float, tuple[str, ...]]] = {}

    async def addresses_of(self, host: str) -> tuple[str, ...]:
        """Errors: ConnectionError."""
        expires, addresses = self._answers.get(host, (0.0, ()))
        if expires > time.monotonic():
            return addresses
        addresses = await look_up(host)
        if len(self._answers) >= MOST_LOOKUPS:
            self._answers.clear()
        self._answers[host] = (time.monotonic() + LOOKUP_SECONDS, addresses)
        return addresses


class Gateway:
    """Opens the connections that a sandbox asks for, if the rules allow them.

    ``rules`` returns those in force, which can change at any time. ``processes`` are those in the sandbox.
    ``host_ports`` are the ports of 127.0.0.1 that are the same outside.
    """

    def __init__(
        self,
        rules: Callable[[], AccessRules],
        proxy: ProxyAddress | None,
        processes: ClientProcesses,
        host_ports: Collection[int] = (),
    ) -> None:
        self.names = NameTable()
        self._lookups = Lookups()
        self._rules = rules
        self._proxy = proxy
        self._processes = processes
        self._host_ports = host_ports

    async def resolve(self, name: str) -> tuple[str, ...] | None:
        """Return the addresses that stand for a name in the sandbox; None if the name doesn't exist.

        127.0.0.1 is the sandbox's own, also under another name. Or everybody with a domain could have it lead to
        services on this host.

        A name is looked up outside only if a connection to it could be allowed: a look-up can carry data. With another
        proxy it's that one's business. In both cases the sandbox gets addresses, and a connection shows the rest.
        """
        if self._proxy is None and self._rules().may_allow(name):
            try:
                addresses = await self._lookups.addresses_of(name)
            except ConnectionError:
                return None
            if all(LOOPBACK[parse_address(item)[0]].contains(*parse_address(item)) for item in addresses):
                return LOOPBACK_ADDRESSES
        return self.names.addresses_of(name)

    async def connect(self, connection: Connection) -> socket.socket:
        """Return a connection to the host that a program in the sandbox asked for. NotAllowed, OSError."""
        destination = connection.destination
        connection.process = self._processes.find_process(_tuple(connection.client), _tuple(destination))
        connection.host = self.names.name_of(destination.host)
        # A program can have conntrack take a connection to the proxy itself for one to any port of 127.0.0.1.
        if destination.is_loopback and destination.port in self._host_ports:
            return await connect(None, LOOPBACK_NAME, destination.port, LOOPBACK_ADDRESSES, CONNECT_SECONDS)
        if connection.host is None and is_reserved(destination.host):
            raise ConnectionRefusedError("no host has this address")
        host = connection.host or destination.host
        if connection.host is not None:
            connection.address = None  # until it is known
        async with asyncio.timeout(CONNECT_SECONDS):
            addresses = await self.allowed_addresses(host, destination.port)
        if self._proxy is not None and addresses:  # the proxy could choose another one
            connection.address = host = addresses[0]
        upstream = await connect(self._proxy, host, destination.port, addresses, CONNECT_SECONDS)
        try:
            if self._proxy is None:
                connection.address = str(upstream.getpeername()[0])
            start = await receive_start(connection.accepted, upstream)
            self._check_server_name(connection, start)
            await asyncio.get_running_loop().sock_sendall(upstream, start)
        except BaseException:
            upstream.close()
            raise
        connection.sent = len(start)
        return upstream

    async def allowed_addresses(self, host: str, port: int) -> tuple[str, ...]:
        """Return the addresses at which a host is allowed; none if another proxy looks it up. NotAllowed, OSError."""
        rules = self._rules()
        decision = rules.check_host(host, port)
        if decision.answer == "refused":
            raise NotAllowed(decision.rule)
        if decision.addresses or (self._proxy is not None and decision.answer == "allowed"):
            return decision.addresses
        decision = rules.check_addresses(await self._lookups.addresses_of(host), port, host)
        if decision.answer == "refused":
            raise NotAllowed(decision.rule)
        return decision.addresses

    def _check_server_name(self, connection: Connection, start: bytes) -> None:
        """Refuse a TLS connection that asks an allowed host for another one: many hosts can share an address."""
        rules, port = self._rules(), connection.destination.port
        try:
            connection.server_name = name = server_name(start)
        except (IncompleteHello, AmbiguousHello):
            if rules.allow.is_empty() and rules.deny.is_empty():
                return
            raise NotAllowed("no clear server name in TLS") from None
        if name is None or name == connection.host:
            return
        decision = rules.check_host(name, port)
        if decision.answer == "by address":
            decision = rules.check_addresses((connection.address or "",), port, name)
        if decision.answer == "refused":
            raise NotAllowed(f"{decision.rule} (server name {name} in TLS)")


def _tuple(endpoint: Endpoint) -> tuple[str, int, int]:
    return endpoint.host, endpoint.port, endpoint.scope
