"""The sandbox's gateway: resolve names, enforce the access rules, and connect directly or via an upstream proxy.

Programs in the sandbox get a synthetic address for each name (see ``names``), which the gateway maps back to the name.
"""

from __future__ import annotations

import asyncio
import socket
import time
from typing import TYPE_CHECKING

from meshnet.model.cidr import LOOPBACK, parse_address
from meshnet.model.errors import AmbiguousHello, IncompleteHello
from meshnet.sandbox.lookup import look_up
from meshnet.sandbox.names import UNASSIGNED_ADDRESS, NameTable, is_synthetic
from meshnet.sandbox.tls import parse_server_name, receive_first_bytes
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
CONNECT_TIMEOUT_SECONDS = 30.0
CACHE_TTL_SECONDS = 30.0
"""A fixed cache lifetime, because getaddrinfo does not report the TTL."""

MAX_CACHE_ENTRIES = 10_000


class CachingResolver:
    """A cache in front of the host's resolver."""

    def __init__(self) -> None:
        self._cache: dict[str, tuple[float, tuple[str, ...]]] = {}

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the real addresses of ``host``. Raises ConnectionError if the lookup fails."""
        expires, addresses = self._cache.get(host, (0.0, ()))
        if expires > time.monotonic():
            return addresses
        addresses = await look_up(host)
        if len(self._cache) >= MAX_CACHE_ENTRIES:
            self._cache.clear()
        self._cache[host] = (time.monotonic() + CACHE_TTL_SECONDS, addresses)
        return addresses


class Gateway:
    """Opens connections on behalf of a sandbox, if the access rules allow them.

    ``rules`` returns the active rules, which can change at any time. ``processes`` finds the process that owns a
    connection. ``host_ports`` are forwarded from the sandbox's 127.0.0.1 to the host's.
    """

    def __init__(
        self,
        rules: Callable[[], AccessRules],
        proxy: ProxyAddress | None,
        processes: ClientProcesses,
        host_ports: Collection[int] = (),
    ) -> None:
        self.names = NameTable()
        self._resolver = CachingResolver()
        self._rules = rules
        self._proxy = proxy
        self._processes = processes
        self._host_ports = host_ports

    async def resolve(self, name: str) -> tuple[str, ...] | None:
        """Return the synthetic addresses for a name, or None if the name does not exist.

        A name that resolves to loopback gets the sandbox's own loopback addresses. Otherwise any domain owner could
        point a name at the host's local services.

        The real lookup is skipped if no rule could allow the name, since a lookup can leak data. It is also skipped if
        an upstream proxy resolves names. In both cases any error is reported later, when the program connects.
        """
        if self._proxy is None and self._rules().may_allow(name):
            try:
                addresses = await self._resolver.resolve(name)
            except ConnectionError:
                return None
            if all(LOOPBACK[family].contains(family, address) for family, address in map(parse_address, addresses)):
                return LOOPBACK_ADDRESSES
        return self.names.assign_addresses(name)

    async def connect(self, connection: Connection) -> socket.socket:
        """Connect to the original destination, forward the client's first bytes and return the socket.

        Raises NotAllowed if the rules refuse the host or its TLS server name, and OSError if connecting fails.
        """
        destination = connection.destination
        connection.process = self._processes.find_process(_as_tuple(connection.client), _as_tuple(destination))
        connection.host = self.names.find_name(destination.host)
        # Check the port too: a program can trick conntrack into reporting any loopback port as the destination.
        if destination.is_loopback and destination.port in self._host_ports:
            return await connect(None, LOOPBACK_NAME, destination.port, LOOPBACK_ADDRESSES, CONNECT_TIMEOUT_SECONDS)
        if connection.host is None and is_synthetic(destination.host):
            raise ConnectionRefusedError(UNASSIGNED_ADDRESS)
        host = connection.host or destination.host
        if connection.host is not None:
            connection.address = None  # do not log the synthetic address
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            addresses = await self.allowed_addresses(host, destination.port)
        if self._proxy is not None and addresses:  # send the checked address, as the proxy might resolve differently
            connection.address = host = addresses[0]
        upstream = await connect(self._proxy, host, destination.port, addresses, CONNECT_TIMEOUT_SECONDS)
        try:
            if self._proxy is None:
                connection.address = str(upstream.getpeername()[0])
            first_bytes = await receive_first_bytes(connection.client_socket, upstream)
            self._check_server_name(connection, first_bytes)
            await asyncio.get_running_loop().sock_sendall(upstream, first_bytes)
        except BaseException:
            upstream.close()
            raise
        connection.sent = len(first_bytes)
        return upstream

    async def allowed_addresses(self, host: str, port: int) -> tuple[str, ...]:
        """Return the addresses of ``host`` that the rules allow, or () if the upstream proxy should resolve the name.

        Raises NotAllowed if the host is refused, and OSError if the lookup fails.
        """
        rules = self._rules()
        decision = rules.check_host(host, port)
        if decision.verdict == "refused":
            raise NotAllowed(decision.rule)
        if decision.addresses or (self._proxy is not None and decision.verdict == "allowed"):
            return decision.addresses
        decision = rules.check_addresses(await self._resolver.resolve(host), port, host)
        if decision.verdict == "refused":
            raise NotAllowed(decision.rule)
        return decision.addresses

    def _check_server_name(self, connection: Connection, first_bytes: bytes) -> None:
        """Raise NotAllowed if the TLS server name (SNI) is not allowed. Many hosts can share one allowed address."""
        rules, port = self._rules(), connection.destination.port
        try:
            connection.server_name = name = parse_server_name(first_bytes)
        except (IncompleteHello, AmbiguousHello):
            if rules.allow.is_empty() and rules.deny.is_empty():
                return
            raise NotAllowed("cannot check the TLS server name: incomplete or malformed ClientHello") from None
        if name is None or name == connection.host:
            return
        decision = rules.check_host(name, port)
        if decision.verdict == "needs lookup":
            decision = rules.check_addresses((connection.address or "",), port, name)
        if decision.verdict == "refused":
            raise NotAllowed(f"{decision.rule} (TLS server name {name})")


def _as_tuple(endpoint: Endpoint) -> tuple[str, int, int]:
    return endpoint.host, endpoint.port, endpoint.scope
