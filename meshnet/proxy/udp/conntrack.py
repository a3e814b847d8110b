"""Look up a UDP flow and its timeout in conntrack."""

from __future__ import annotations

import errno
import functools
import os
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from meshnet.kernel.netlink import conntrack as ct
from meshnet.kernel.netlink.client import (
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
from meshnet.model.cidr import Family
from meshnet.proxy.original_destination import Endpoint

MAX_REPLY_BYTES = 8192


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
        layout, scope = _LAYOUTS[":" in source.host], source.scope or destination.scope
        client, server, client_port, server_port = layout.original.unpack_from(body)
        return Original(_endpoint(client, client_port, scope), _endpoint(server, server_port, scope))

    def zone_of(self, source: Endpoint, destination: Endpoint, zones: Iterable[int]) -> int | None:
        """Return the first of ``zones`` that tracks a flow with these addresses."""
        return next((zone for zone in zones if self._request(ct.GET, source, destination, zone)), None)

    def delete(self, source: Endpoint, destination: Endpoint, zone: int = 0) -> None:
        self._request(ct.DELETE, source, destination, zone)

    def _request(self, message_type: int, source: Endpoint, destination: Endpoint, zone: int) -> bytes:
        layout = _LAYOUTS[":" in source.host]
        request = bytearray(_blank_request(message_type, layout.family, zone))
        request[layout.source] = socket.inet_pton(layout.address_family, source.host)
        request[layout.destination] = socket.inet_pton(layout.address_family, destination.host)
        request[layout.source_port] = source.port.to_bytes(2)
        request[layout.destination_port] = destination.port.to_bytes(2)
        # This runs for every new flow. ``Netlink.request`` would make six system calls instead of two.
        self._socket.send(request)
        reply = self._socket.recv(MAX_REPLY_BYTES)  # the kernel has answered before send returns
        if struct.unpack_from("=4xH", reply)[0] != ERROR:
            return reply[HEADER_SIZE:]
        if (code := parse_errno(reply[HEADER_SIZE:])) not in (0, errno.ENOENT):
            raise OSError(f"conntrack: {os.strerror(code).lower()}")
        return b""


class _Layout:
    """The places of a flow's addresses and ports in a message. Walking the attributes costs more than a DNS answer.

    A reply starts with the original direction, in the form of ``_blank_request`` (see ctnetlink_fill_info).
    """

    def __init__(self, family: Family) -> None:
        self.family = family
        self.address_family, size = (socket.AF_INET, 4) if family == 4 else (socket.AF_INET6, 16)
        self.original = struct.Struct(f"!{NFGENMSG_SIZE}x 12x{size}s 4x{size}s 16xH 6xH")
        start = HEADER_SIZE + NFGENMSG_SIZE + 12
        self.source = slice(start, start + size)
        self.destination = slice(self.source.stop + 4, self.source.stop + 4 + size)
        self.source_port = slice(self.destination.stop + 16, self.destination.stop + 18)
        self.destination_port = slice(self.source_port.stop + 6, self.source_port.stop + 8)


_LAYOUTS = (_Layout(4), _Layout(6))


@functools.cache
def _blank_request(message_type: int, family: Family, zone: int) -> bytes:
    address, port = bytes(4 if family == 4 else 16), bytes(2)
    hosts = attribute(ct.IP_SOURCE[family], address) + attribute(ct.IP_DESTINATION[family], address)
    ports = attribute(ct.PROTO_NUMBER, bytes((ct.UDP,)))
    ports += attribute(ct.PROTO_SOURCE, port) + attribute(ct.PROTO_DESTINATION, port)
    flow = attribute(ct.TUPLE_IP | NESTED, hosts) + attribute(ct.TUPLE_PROTO | NESTED, ports)
    query = nfgenmsg(socket.AF_INET if family == 4 else socket.AF_INET6) + attribute(ct.TUPLE_ORIG | NESTED, flow)
    if zone:
        query += attribute(ct.ZONE, struct.pack("!H", zone))
    return message(message_type, REQUEST | (ACK if message_type == ct.DELETE else 0), body=query)


def _endpoint(address: bytes, port: int, scope: int) -> Endpoint:
    host = socket.inet_ntoa(address) if len(address) == 4 else socket.inet_ntop(socket.AF_INET6, address)
    return tuple.__new__(Endpoint, (host, port, scope if scope and host.startswith("fe80:") else 0))
