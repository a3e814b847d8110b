"""Look up a UDP flow and its timeout in conntrack."""

from __future__ import annotations

import errno
import functools
import os
import socket
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from meshnet.core.kernel.netlink import conntrack as ct
from meshnet.core.kernel.netlink.client import (
    ACK,
    ERROR,
    HEADER_SIZE,
    NESTED,
    NETFILTER,
    NFGENMSG_SIZE,
    REQUEST,
    attribute,
    message,
    nfgenmsg,
    parse_errno,
)
from meshnet.proxy.original_destination import Endpoint

MAX_REPLY_BYTES = 8192
FIRST_TUPLE_BYTES = 128
MESSAGE_TYPE = slice(4, 6)
ERROR_TYPE = struct.pack("=H", ERROR)

# A request ends with the attributes for the two ports.
SOURCE_PORT = slice(-12, -10)
DESTINATION_PORT = slice(-4, -2)

ORIGINAL_TUPLE = [struct.Struct(f"!{NFGENMSG_SIZE}x 12x{size}s 4x{size}s 16xH 6xH") for size in (4, 16)]
"""The addresses and ports with which a reply starts (see ctnetlink_fill_info). Walking the attributes is far slower."""


class Timeouts(NamedTuple):
    """Seconds without a datagram until conntrack forgets a short exchange, or a stream."""

    exchange: float = 30.0
    stream: float = 120.0


def read_timeouts() -> Timeouts:
    """Return the current namespace's timeouts, or the kernel's defaults if conntrack isn't loaded yet."""
    prefix = "/proc/sys/net/netfilter/nf_conntrack_udp_timeout"
    try:
        return Timeouts(int(Path(prefix).read_text()), int(Path(f"{prefix}_stream").read_text()))
    except OSError:
        return Timeouts()


class Original(NamedTuple):
    """The addresses of a flow's first datagram, before NAT."""

    source: Endpoint
    destination: Endpoint


class Conntrack:
    """Looks up single flows, in the namespace of ``sock`` or the current one. Methods raise OSError."""

    def __init__(self, sock: socket.socket | None = None) -> None:
        self._socket = sock or socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETFILTER)
        self._socket.setblocking(False)

    def find(self, source: Endpoint, destination: Endpoint, zone: int = 0) -> Original | None:
        """Return the flow that a datagram with these addresses would belong to, in either direction."""
        body = self._request(ct.GET, source, destination, zone)
        if not body:
            return None
        client, server, client_port, server_port = ORIGINAL_TUPLE[":" in source.host].unpack_from(body)
        scope = source.scope or destination.scope
        return tuple.__new__(Original, (_endpoint(client, client_port, scope), _endpoint(server, server_port, scope)))

    def port_finder(self, local: Endpoint, sender: Endpoint, original: Original) -> Callable[[int], int | None]:
        """Return a quicker ``find`` for flows that differ from a known one only in the client's port.

        It takes the port after NAT, and returns the port before it, or None for any other flow.
        """
        request = bytearray(_request_without_ports(ct.GET, local.host, sender.host, 0))
        request[SOURCE_PORT] = local.port.to_bytes(2)
        send = self._socket.send
        receive = self._socket.recv
        unpack = ORIGINAL_TUPLE[":" in local.host].unpack_from
        expected = original.source.packed, original.destination.packed, original.destination.port

        def find_port(port: int) -> int | None:
            request[DESTINATION_PORT] = port.to_bytes(2)
            send(request)
            reply = receive(FIRST_TUPLE_BYTES)
            if reply[MESSAGE_TYPE] == ERROR_TYPE:
                return None
            client, server, client_port, server_port = unpack(reply, HEADER_SIZE)
            return client_port if (client, server, server_port) == expected else None

        return find_port

    def zone_of(self, source: Endpoint, destination: Endpoint, zones: Iterable[int]) -> int | None:
        """Return the first of ``zones`` that tracks a flow with these addresses."""
        return next((zone for zone in zones if self._request(ct.GET, source, destination, zone)), None)

    def delete(self, source: Endpoint, destination: Endpoint, zone: int = 0) -> None:
        self._request(ct.DELETE, source, destination, zone)

    def _request(self, message_type: int, source: Endpoint, destination: Endpoint, zone: int) -> bytes:
        request = bytearray(_request_without_ports(message_type, source.host, destination.host, zone))
        request[SOURCE_PORT] = source.port.to_bytes(2)
        request[DESTINATION_PORT] = destination.port.to_bytes(2)
        # This runs for every new flow. ``Netlink.request`` would make six system calls instead of two.
        self._socket.send(request)
        reply = self._socket.recv(MAX_REPLY_BYTES)  # the kernel has answered before send returns
        if struct.unpack_from("=4xH", reply)[0] != ERROR:
            return reply[HEADER_SIZE:]
        if (code := parse_errno(reply[HEADER_SIZE:])) not in (0, errno.ENOENT):
            raise OSError(f"conntrack: {os.strerror(code).lower()}")
        return b""


@functools.lru_cache(maxsize=1024)
def _request_without_ports(message_type: int, source_host: str, destination_host: str, zone: int) -> bytes:
    source = Endpoint(source_host, 0)
    destination = Endpoint(destination_host, 0)
    hosts = attribute(ct.IP_SOURCE[source.family], source.packed)
    hosts += attribute(ct.IP_DESTINATION[source.family], destination.packed)
    ports = attribute(ct.PROTO_NUMBER, bytes((ct.UDP,)))
    ports += attribute(ct.PROTO_SOURCE, bytes(2)) + attribute(ct.PROTO_DESTINATION, bytes(2))
    flow = attribute(ct.TUPLE_IP | NESTED, hosts) + attribute(ct.TUPLE_PROTO | NESTED, ports)
    query = nfgenmsg(source.address_family) + (attribute(ct.ZONE, struct.pack("!H", zone)) if zone else b"")
    query += attribute(ct.TUPLE_ORIG | NESTED, flow)
    return message(message_type, REQUEST | (ACK if message_type == ct.DELETE else 0), body=query)


def _endpoint(address: bytes, port: int, scope: int) -> Endpoint:
    host = _host(address)
    return tuple.__new__(Endpoint, (host, port, scope if scope and host.startswith("fe80:") else 0))


@functools.lru_cache(maxsize=1024)
def _host(address: bytes) -> str:
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)
