"""Open the proxy's onward connections, with the right source address, packet mark and destination."""

from __future__ import annotations

import errno
import os
import random
import socket
import sys
import time
from functools import lru_cache
from typing import NamedTuple

from meshnet.proxy.ledger import Direction, Ledger
from meshnet.proxy.listener import set_transparent
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.connections import Connection

SOURCE_PORTS = range(1024, 32768)
"""Below the ephemeral ports, which start at 32768 on Linux (ip_local_port_range) and 49152 elsewhere (RFC 6335)."""

PREFERRED_PORT_COUNT = 2768
"""30000 to 32767. Kubernetes reserves them for node ports, so applications rarely listen there."""

NON_BLOCKING_STREAM = socket.SOCK_STREAM | socket.SOCK_NONBLOCK

LOOPBACK_INDEX = 1
"""The interface index of lo, in every network namespace."""

MAX_BIND_ATTEMPTS = 100
ATTEMPTS_PER_RANGE = 3
TIME_WAIT_SECONDS = 60

PORT_ERRNOS = (errno.EADDRINUSE, errno.EACCES)
"""bind(2) errors that another port avoids. EACCES means that the port is below 1024."""


class UpstreamParams(NamedTuple):
    """The parameters of one upstream connection.

    The kernel chooses the source address if ``source`` is None. A free port is chosen if the source port is 0 or is in
    use.
    """

    direction: Direction
    destination: Endpoint
    source: Endpoint | None = None
    mark: int | None = None
    transparent: bool = False
    """Whether ``source`` is the client's address rather than a local one."""


def upstream_params(
    settings: Settings, direction: Direction, client: Endpoint, destination: Endpoint
) -> UpstreamParams:
    """Return the upstream destination, source address and mark for a connection from ``client`` to ``destination``."""
    if direction == "outbound":
        if keeps_forwarded_address(settings, client):
            # Towards this host, the client's port would lead to the socket that the proxy has just accepted.
            keeps_port = settings.outbound_original_port and not is_local(destination.host)
            source = client if keeps_port else client._replace(port=0)
            return UpstreamParams(direction, destination, source, settings.outbound_mark, transparent=True)
        return UpstreamParams(direction, destination, mark=settings.outbound_mark)
    to_loopback = settings.connects_to_loopback(destination.port)
    target = destination
    if to_loopback:
        target = Endpoint("127.0.0.1" if destination.family == 4 else "::1", destination.port)
    if target.is_ipv6_link_local:
        return _to_link_local(settings, client, target)
    if _keeps_client_address(settings, client, target):
        # The client's port can be reused only if the destination changes to loopback. With the original destination,
        # this connection would have the same 4-tuple as the client's.
        source = Endpoint(client.host, client.port if to_loopback else 0, client.scope)
        return UpstreamParams(direction, target, source, settings.inbound_mark, transparent=True)
    if to_loopback and not settings.original_source:  # the mark prevents this connection from being intercepted
        return UpstreamParams(direction, target, mark=settings.outbound_mark)
    # The client's address is either not wanted or not usable (link-local, or IPv6 behind an IPv4 load balancer).
    # Connect from the passthrough address instead, which is 127.0.0.6 or ::6 by default.
    return UpstreamParams(direction, target, source=Endpoint(settings.passthrough_address(destination.family), port=0))


def keeps_forwarded_address(settings: Settings, client: Endpoint) -> bool:
    """Return whether to send outbound traffic from the client's address. An IPv6 link-local one can't be routed."""
    return settings.outbound_original_source and not client.is_ipv6_link_local and not is_local(client.host)


def _keeps_client_address(settings: Settings, client: Endpoint, target: Endpoint) -> bool:
    """A reply to an IPv6 link-local address leaves by its interface whatever its mark, so it would miss the proxy."""
    return settings.original_source and client.family == target.family and not client.is_ipv6_link_local


def _to_link_local(settings: Settings, client: Endpoint, target: Endpoint) -> UpstreamParams:
    """Return the parameters for an inbound connection to the pod's IPv6 link-local address.

    Connecting there binds the socket to the address's interface, where it would miss the replies, which arrive on lo.
    """
    passthrough = Endpoint(settings.passthrough_address(6), port=0)
    if not settings.original_source:
        # Unlike ::1, the passthrough address leads to no server that listens only on localhost.
        return UpstreamParams("inbound", passthrough._replace(port=target.port), passthrough)
    on_lo = target._replace(scope=LOOPBACK_INDEX)  # only the inbound mark provides a route for this
    if _keeps_client_address(settings, client, target):
        return UpstreamParams("inbound", on_lo, client._replace(port=0), settings.inbound_mark, transparent=True)
    return UpstreamParams("inbound", on_lo, passthrough, settings.inbound_mark)


class DirectConnector:
    """Connects directly to the destination, and registers each connection in the ledger for loop detection."""

    def __init__(self, settings: Settings, ledger: Ledger) -> None:
        self._settings = settings
        self._ledger = ledger
        self._ephemeral_ports_free_at = 0.0
        self._inbound_params = lru_cache(maxsize=1024)(self._params_for_any_port)

    async def connect(self, connection: Connection) -> socket.socket:
        """Return the upstream socket once it is connected. Raises OSError on failure."""
        connected = False
        if connection.upstream is None:  # start_connect has not been called yet
            connected = self.start_connect(connection)
        assert connection.upstream is not None and connection.upstream_flow is not None
        if not connected:
            await tcp_socket.wait_connected(connection.upstream)
        return connection.upstream

    def start_connect(self, connection: Connection) -> bool:
        """Create ``connection.upstream`` and start a non-blocking connect. Raises OSError on failure.

        Returns True if the socket is already connected, which is usual for a server on this host.
        """
        client, destination = connection.real_client, connection.destination
        if connection.direction == "inbound" and self._settings.connect_to != "loopback":
            params = self._inbound_params(client.host, client.scope, destination)
        else:
            params = upstream_params(self._settings, connection.direction, client, destination)
        direction, target, source, _, _ = params
        has_preference = source is None or source.port
        upstream, bound = (has_preference and self._from_preferred_port(params)) or self._from_random_port(params)
        connection.upstream = upstream
        if bound is None or source is None:
            bound = endpoint_from_sockaddr(upstream.getsockname())
        # Register the connection right away, so that the proxy recognises it if the rules redirect it back.
        connection.upstream_flow = flow = (bound, target)
        self._ledger.add_upstream(direction, flow, upstream)
        return tcp_socket.is_connected(upstream)

    def _params_for_any_port(self, host: str, scope: int, destination: Endpoint) -> UpstreamParams:
        return upstream_params(self._settings, "inbound", Endpoint(host, 0, scope), destination)

    def _from_preferred_port(self, params: UpstreamParams) -> tuple[socket.socket, Endpoint | None] | None:
        """Connect from the source's port, or without a source from the kernel's choice. Return None if it is taken."""
        direction, destination, source, mark, transparent = params
        if source is None:
            is_worth_trying = time.monotonic() >= self._ephemeral_ports_free_at
        else:
            has_own_zone = direction == "outbound"  # outbound.originalPort
            is_worth_trying = has_own_zone or not self._ledger.in_use((source, destination))
        if not is_worth_trying:
            return None
        if upstream := try_connect(destination, source, mark, transparent=transparent):
            return upstream, source
        if source is None:  # each failed search reads the whole ephemeral range, so don't repeat it every time
            self._ephemeral_ports_free_at = time.monotonic() + TIME_WAIT_SECONDS
        return None

    def _from_random_port(self, params: UpstreamParams) -> tuple[socket.socket, Endpoint | None]:
        """Connect from one of ``SOURCE_PORTS``. Raises OSError.

        The kernel skips a port in TIME-WAIT when it chooses, but reuses it for a socket that is bound to that port.
        """
        direction, destination, source, mark, transparent = params
        host, _, scope = source or Endpoint("0.0.0.0" if destination.family == 4 else "::", 0)  # noqa: S104
        for attempt in range(MAX_BIND_ATTEMPTS):
            port = _random_port(direction, attempt)
            candidate = endpoint_from_sockaddr((host, port, 0, scope))
            # From the destination's own port, a socket can connect to itself.
            is_free = port != destination.port and not self._ledger.in_use((candidate, destination))
            if is_free and (upstream := try_connect(destination, candidate, mark, transparent=transparent)):
                return upstream, candidate
        raise OSError(errno.EADDRNOTAVAIL, f"no free source port for a connection to {destination}")


def _random_port(direction: Direction, attempt: int) -> int:
    """Return one of ``SOURCE_PORTS``.

    A port in use is closed to applications that bind without SO_REUSEADDR. So connections inside the pod keep to the
    top of the range, and spread only when that is crowded. Those that cross a network are as hard to guess as possible.
    """
    if direction == "outbound":
        return SOURCE_PORTS[int.from_bytes(os.urandom(4)) % len(SOURCE_PORTS)]
    count = PREFERRED_PORT_COUNT
    if attempt:
        count = min(len(SOURCE_PORTS), count << attempt // ATTEMPTS_PER_RANGE)
    return SOURCE_PORTS.stop - 1 - random.getrandbits(30) % count


def try_connect(
    destination: Endpoint, source: Endpoint | None, mark: int | None, *, transparent: bool
) -> socket.socket | None:
    """Return a non-blocking socket that has started to connect, or None if the source port is taken."""
    sock: socket.socket = tcp_socket.Socket(destination.address_family, NON_BLOCKING_STREAM)
    try:
        # Lets an application listen on this port, and the proxy use it again, even during TIME-WAIT.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if mark is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark.to_bytes(4, sys.byteorder))
        if transparent:
            set_transparent(sock)
        if source is None or _try_bind(sock, source):
            code = sock.connect_ex(destination.sockaddr)
            if code in (0, errno.EINPROGRESS):
                return sock
            if code != errno.EADDRNOTAVAIL:
                raise OSError(code, os.strerror(code))
    except OSError:
        sock.close()
        raise
    sock.close()
    return None


def _try_bind(sock: socket.socket, source: Endpoint) -> bool:
    try:
        sock.bind(source.sockaddr)
    except OSError as error:
        if error.errno not in PORT_ERRNOS:
            raise
        return False
    return True
