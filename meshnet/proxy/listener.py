"""The proxy's listening sockets: one per family, port and direction."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from meshnet.core.model.cidr import Family
from meshnet.core.model.ports import Transport
from meshnet.proxy.ledger import Direction
from meshnet.proxy.settings import Settings

# From linux/in.h and linux/in6.h. The socket module lacks them before Python 3.14.
IP_FREEBIND = 15
IP_TRANSPARENT = 19
IPV6_TRANSPARENT = 75

BACKLOG = 4096

LOOPBACK: dict[Family, str] = {4: "127.0.0.1", 6: "::1"}


@dataclass(frozen=True, slots=True)
class Listener:
    """A listening socket, with its port and the direction of the traffic that it accepts."""

    direction: Direction
    port: int
    socket: socket.socket


class Binding(NamedTuple):
    """How a listener is set up. A reload keeps the sockets whose binding stays the same."""

    transport: Transport
    family: Family
    port: int
    direction: Direction
    host: str
    is_transparent: bool
    mark: int | None = None

    @property
    def port_key(self) -> tuple[Transport, Family, int]:
        return self.transport, self.family, self.port


def tcp_bindings(settings: Settings) -> Iterator[Binding]:
    """Yield the listeners that the settings need.

    An outbound listener binds only to loopback, so that other hosts cannot reach it, unless it is public.
    """
    for family in settings.families:
        first, last = settings.inbound_ports.first, settings.inbound_ports.last
        if settings.listens_inbound:
            for port in range(first, last + 1):
                yield Binding("tcp", family, port, "inbound", "", settings.transparent)
        elif settings.checks_passthrough:  # the rules redirect the test connection to this port in every mode
            yield Binding("tcp", family, first, "inbound", LOOPBACK[family], is_transparent=False)
        for outbound in settings.outbound_listeners("tcp"):
            host = "" if outbound.is_public else LOOPBACK[family]
            yield Binding("tcp", family, outbound.port, "outbound", host, settings.is_transparent(outbound))


def open_tcp_listener(settings: Settings, binding: Binding) -> socket.socket:
    mss = dict(zip(("inbound", "outbound"), settings.segment_sizes, strict=False)).get(binding.direction)
    try:
        return create_listener(binding.family, binding.port, binding.host, transparent=binding.is_transparent, mss=mss)
    except OSError as error:
        raise listen_error(settings, f"IPv{binding.family} port {binding.port}", error) from error


def open_listeners(settings: Settings, inherited: Mapping[Binding, socket.socket] | None = None) -> list[Listener]:
    """Return the sidecar's TCP listeners. If one can't be opened, close the others and raise OSError."""
    listeners: list[Listener] = []
    try:
        for binding in tcp_bindings(settings):
            sock = inherited.get(binding) if inherited else open_tcp_listener(settings, binding)
            if sock is not None:  # otherwise the supervisor is still waiting for its port
                listeners.append(Listener(binding.direction, binding.port, sock))
    except OSError:
        close_all(listeners)
        raise
    return listeners


def listen_error(settings: Settings, address: str, error: OSError) -> OSError:
    text = f"cannot listen on {address}: {error.strerror}"
    if error.errno == errno.EADDRINUSE and len({listener.port for listener in settings.host_listeners}) > 1:
        text += "; if another program serves that rule, list the other rules' ports with --port"
    return OSError(error.errno, text)


def close_all(listeners: Sequence[Listener]) -> None:
    for listener in listeners:
        listener.socket.close()


def create_listener(
    family: Family,
    port: int,
    host: str = "",
    *,
    transparent: bool = False,
    mss: int | None = None,
    free_bind: bool = False,
) -> socket.socket:
    """Return a non-blocking TCP listener on ``host``, or on all addresses if ``host`` is empty.

    ``transparent`` sets IP_TRANSPARENT, which TPROXY requires. ``mss`` is the maximum segment size to advertise.
    With ``free_bind``, the address may appear later.
    """
    sock = socket.socket(socket.AF_INET if family == 4 else socket.AF_INET6, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == 6:
            # A dual-stack socket would report IPv4 clients as ::ffff:a.b.c.d. The proxy needs plain IPv4 addresses.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if transparent:
            set_transparent(sock)
        if free_bind:
            sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        if mss is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, mss)
        sock.bind((host or ("0.0.0.0" if family == 4 else "::"), port))  # noqa: S104
        sock.listen(BACKLOG)
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock


def set_transparent(sock: socket.socket) -> None:
    """Allow the socket to use non-local addresses. Raises PermissionError without CAP_NET_ADMIN."""
    if sock.family == socket.AF_INET:
        sock.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_TRANSPARENT, 1)
