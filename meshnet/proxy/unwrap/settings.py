"""The settings of ``meshnet unwrap``, and the sockets that it listens on."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable
from dataclasses import dataclass

from meshnet.core.model.cidr import LOCALHOST, Cidr, parse_address
from meshnet.core.model.errors import InvalidValue, PermissionMissing, ToolError
from meshnet.core.model.own_proxy import SocketRange, UnwrapEntry
from meshnet.core.model.own_proxy import UdpHeaders as UdpHeaders
from meshnet.core.model.ports import MAX_PORT, Transport, parse_decimal
from meshnet.core.model.text import printable
from meshnet.proxy.listener import create_listener
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.runtime.workers import default_worker_count
from meshnet.proxy.settings import DEFAULT_FLOWS, MAX_CONNECTIONS, Settings
from meshnet.proxy.udp import sockets

WILDCARD = {4: "0.0.0.0", 6: "::"}  # noqa: S104
DEFER_ACCEPT_SECONDS = 1


@dataclass(frozen=True, slots=True)
class Unwrap:
    """The settings of ``meshnet unwrap``.

    ``targets`` has the application's address in one family or in both.

    A target's port 0 stands for the listener's plus ``port_shift``. ``log`` is as in ``Settings``.
    """

    listen: tuple[Endpoint, ...]
    targets: tuple[Endpoint, ...]
    trusted: tuple[Cidr, ...]
    transport: Transport = "tcp"
    udp_headers: UdpHeaders = "auto"
    max_connections: int | None = None
    drain_seconds: float = 0.0
    log: str | None = None
    workers: int = 1
    port_shift: int = 0

    @staticmethod
    def from_entry(entry: UnwrapEntry, transport: Transport, drain_seconds: float) -> Unwrap:
        """Return the settings for one transport of an entry in a spec."""
        default_workers = 1 if entry.max_connections else default_worker_count()
        return Unwrap(
            listen_endpoints(entry.listen),
            target_endpoints(entry.to),
            entry.trust,
            transport,
            entry.udp_headers or "auto",
            entry.max_connections,
            drain_seconds,
            workers=1 if transport == "udp" else entry.workers or default_workers,
            port_shift=entry.port_shift(),
        )

    def target_port(self, target: Endpoint, listener_port: int) -> int:
        return target.port or listener_port + self.port_shift

    def first_destination(self, target: Endpoint) -> Endpoint:
        """Return a target with the port that the first listener leads to."""
        return target._replace(port=self.target_port(target, self.listen[0].port))

    def proxy_settings(self) -> Settings:
        is_udp = self.transport == "udp"
        return Settings(
            inbound_mode="none" if is_udp else "redirect",
            outbound_mode="none",
            udp_mode="redirect" if is_udp else "none",
            udp_listeners=((self.listen[0].port, self.targets[0].port),) if is_udp else (),
            max_connections=self.max_connections or MAX_CONNECTIONS,
            max_flows=self.max_connections or DEFAULT_FLOWS,
        )


def parse_endpoint(text: str) -> Endpoint:
    """Parse ``192.0.2.1:25`` or ``[2001:db8::1]:25``. Raises InvalidValue."""
    host, _, port_text = text.rpartition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    port = parse_decimal(port_text)
    error = InvalidValue(
        f"invalid address and port ({printable(text)})", "use an IP address and a port: 127.0.0.1:25 or [::1]:25"
    )
    try:
        family, address = parse_address(host[1:-1] if has_brackets else host)
    except InvalidValue:
        raise error from None
    if port is None or not 1 <= port <= MAX_PORT or has_brackets != (family == 6):
        raise error
    return to_endpoint(family, address, port)


def listen_endpoints(ranges: Iterable[SocketRange]) -> tuple[Endpoint, ...]:
    """Return an endpoint for each port of each range."""
    endpoints = []
    for listen_range in ranges:
        address, ports = listen_range.address, listen_range.ports
        if not ports:
            continue
        endpoints += [to_endpoint(address.family, address.network, port) for port in range(ports.first, ports.last + 1)]
    return tuple(dict.fromkeys(endpoints))


def target_endpoints(targets: Iterable[SocketRange]) -> tuple[Endpoint, ...]:
    """Return the endpoints, with localhost for the wildcard address, as Linux would connect."""
    endpoints = []
    for target in targets:
        family = target.address.family
        address = target.address.network or LOCALHOST[family].network
        port = target.ports.first if target.ports and target.ports.is_single else 0
        endpoints.append(to_endpoint(family, address, port))
    return tuple(endpoints)


def to_endpoint(family: int, address: int, port: int) -> Endpoint:
    """Return an endpoint as the socket module would report it, with an IPv4-mapped address as IPv4."""
    if family == 4 or address >> 32 == 0xFFFF:
        host = socket.inet_ntoa((address & 0xFFFFFFFF).to_bytes(4))
    else:
        host = socket.inet_ntop(socket.AF_INET6, address.to_bytes(16))
    return tuple.__new__(Endpoint, (host, port, 0))  # see endpoint_from_sockaddr


def listen(endpoint: Endpoint, transport: Transport) -> socket.socket:
    """Return a non-blocking listener. Raises PermissionMissing or ToolError."""
    try:
        return _listen_for_datagrams(endpoint) if transport == "udp" else _listen_for_connections(endpoint)
    except OSError as error:
        message = f"cannot listen on {endpoint} ({transport.upper()}): {error.strerror}"
        if error.errno == errno.EACCES:
            hint = "run meshnet as root, or use a port from 1024"
            raise PermissionMissing(f"{message}; this port needs CAP_NET_BIND_SERVICE", hint=hint) from error
        hint = "--listen needs an address of this host, and a port that no program uses or publishes; see `ss -lntup`"
        raise ToolError(message, hint=hint) from error


def _listen_for_connections(endpoint: Endpoint) -> socket.socket:
    sock = create_listener(endpoint.family, endpoint.port, endpoint.host)
    # The header is then there when the connection is accepted, which saves waiting for it.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFER_ACCEPT_SECONDS)
    return sock


def _listen_for_datagrams(endpoint: Endpoint) -> socket.socket:
    sock = sockets.create_socket(endpoint.family, None)
    try:
        sockets.enlarge_buffers(sock)
        sockets.report_destinations(sock)
        sock.bind(endpoint.sockaddr)
    except OSError:
        sock.close()
        raise
    return sock
