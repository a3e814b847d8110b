"""Open the upstream socket of a UDP flow, on a source port that no other flow can be mistaken for.

A client may send from a port that the proxy already uses with that client's address. The rules keep the two flows
apart, but need some kernel modules for that. Without the modules, they do so only for listed ``udpPorts`` and on a
``redirect`` gateway.

A UDP socket keeps others from binding its port on all addresses, unless both set ``SO_REUSEADDR``. The proxy sets that
for inbound flows, and avoids the ports of servers:

- From the client's address: 61000 to 65535, then from 32768 as those fill up, and lower ones last.
- The same, if the rules can't keep the flows apart: 1024 to 32767, which clients without NAT don't use.
- From the client's address to ``connectTo: loopback``: The client's own.
- From a local address: An ephemeral port. Keep ``--max-flows`` of both directions below their number, 28,232 by
  default, if both can be full.
"""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Callable, Iterator
from typing import NamedTuple

from meshnet.proxy.listener import LOOPBACK, set_transparent
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.dial import MAX_BIND_ATTEMPTS, SOURCE_PORTS, keeps_forwarded_address
from meshnet.proxy.udp.flows import Flow, Send
from meshnet.proxy.udp.sockets import create_socket

EPHEMERAL_ATTEMPTS = 3

BELOW_CLIENTS = ((SOURCE_PORTS, MAX_BIND_ATTEMPTS),)
ABOVE_SERVERS = ((range(61000, 65536), 8), (range(32768, 61000), MAX_BIND_ATTEMPTS), *BELOW_CLIENTS)
"""Ranges of source ports, each with its number of attempts. A UDP socket on any address keeps an application from
binding its port on all addresses, so use those above the ephemeral range first, and a server's last."""


class Path(NamedTuple):
    """Where to send a flow, and from where. An empty source address and port 0 leave the choice open."""

    source: Endpoint
    target: Endpoint
    is_transparent: bool = False
    is_connected: bool = True


def choose_path(settings: Settings, flow: Flow) -> Path:
    client, target = flow.client, flow.destination
    if flow.direction == "outbound":
        if keeps_forwarded_address(settings, client):
            return Path(client._replace(port=0), target, is_transparent=True)
        return Path(Endpoint("", 0), target)
    to_loopback = settings.connect_to == "loopback" and any(ports.covers(target.port) for ports in settings.udp_ports)
    if to_loopback:
        target = Endpoint(LOOPBACK[target.family], target.port)
    # An answer to a link-local address would leave by its interface, whatever its mark.
    if settings.original_source and not client.is_ipv6_link_local:
        return Path(client if to_loopback else client._replace(port=0), target, is_transparent=True)
    if to_loopback and not settings.original_source:
        return Path(Endpoint("", 0), target)
    # An application on all addresses answers the passthrough address from loopback, not from ``target``.
    return Path(Endpoint(settings.passthrough_address(target.family), 0), target, is_connected=False)


def open_upstream(
    settings: Settings, path: Path, is_free: Callable[[Endpoint], bool], *, may_clash: bool
) -> tuple[socket.socket, Endpoint]:
    """Return a socket and its source, which ``is_free`` has accepted. Raises OSError.

    ``may_clash`` says that the rules can't separate this flow from a client's flow with the same port.
    """
    ports = _candidate_ports(settings, path, may_clash=may_clash)
    while True:
        sock = connect_from(path, ports, settings.outbound_mark)
        try:
            source = endpoint_from_sockaddr(sock.getsockname())
            if is_free(source):
                return sock, source
        except OSError:
            sock.close()
            raise
        sock.close()


def connect_from(path: Path, ports: Iterator[int], mark: int | None) -> socket.socket:
    """Return a socket on the first of ``ports`` that is free. Raises OSError."""
    sock = create_socket(path.target.family, mark)
    try:
        if path.is_transparent:
            set_transparent(sock)
        _bind(sock, path.source, ports)
        if path.is_connected:
            sock.connect(path.target.sockaddr)
    except OSError:
        sock.close()
        raise
    return sock


def _bind(sock: socket.socket, source: Endpoint, ports: Iterator[int]) -> None:
    for port in ports:
        try:
            sock.bind((source.host, port, 0, source.scope) if source.scope else (source.host, port))
            return
        except OSError as error:
            if error.errno != errno.EADDRINUSE and not (error.errno == errno.EACCES and port == source.port != 0):
                raise
    raise OSError("no free source port")


def _candidate_ports(settings: Settings, path: Path, *, may_clash: bool) -> Iterator[int]:
    if path.source.port:
        yield path.source.port
    if not path.is_transparent:
        yield from (0,) * EPHEMERAL_ATTEMPTS
    port_ranges = BELOW_CLIENTS if may_clash else ABOVE_SERVERS
    for choices, attempts in port_ranges:
        for _ in range(attempts):
            port = secrets.choice(choices)
            if not any(ports.covers(port) for ports in settings.udp_ports):  # the application may want to bind those
                yield port


def unconnected_calls(sock: socket.socket, path: Path) -> tuple[Send, Send]:
    """Return the functions that send to the target and receive its answers."""
    address, port = path.target.sockaddr, path.target.port
    hosts = (path.target.host, path.source.host, LOOPBACK[path.target.family])

    def receive(buffer: memoryview) -> int:
        size, sender = sock.recvfrom_into(buffer)
        if sender[1] != port or sender[0] not in hosts:
            raise BlockingIOError
        return size

    return lambda data: sock.sendto(data, address), receive
