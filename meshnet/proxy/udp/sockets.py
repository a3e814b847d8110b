"""UDP listeners, and the two ways to send a datagram from a chosen address."""

from __future__ import annotations

import socket
import struct
import sys

from meshnet.core.model.cidr import Family
from meshnet.proxy.listener import LOOPBACK, set_transparent
from meshnet.proxy.original_destination import SOCKADDR_IN, Endpoint, parse_sockaddr_in, parse_sockaddr_in6
from meshnet.proxy.udp.flows import Send

# From linux/in.h, linux/in6.h and asm-generic/socket.h.
IP_PKTINFO = 8
IP_MTU_DISCOVER = 10
IP_RECVORIGDSTADDR = 20
IPV6_RECVORIGDSTADDR = 74
SO_SNDBUFFORCE = 32
SO_RCVBUFFORCE = 33

SHARED_BUFFER_BYTES = 4 << 20
"""For sockets that all clients share. The default holds three large datagrams, or one unreachable neighbour's queue."""

UDP_HEADER = struct.Struct("!HHHH")
CHECKSUM_OFFSET = 6

Ancillary = list[tuple[int, int, bytes]]


def create_socket(family: Family, mark: int | None, kind: int = socket.SOCK_DGRAM) -> socket.socket:
    address_family = socket.AF_INET if family == 4 else socket.AF_INET6
    sock = socket.socket(address_family, kind | socket.SOCK_NONBLOCK, socket.IPPROTO_UDP)
    try:
        if family == 6 and kind == socket.SOCK_DGRAM:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if mark is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark.to_bytes(4, sys.byteorder))
    except OSError:
        sock.close()
        raise
    return sock


def enlarge_buffers(sock: socket.socket) -> None:
    for forced, capped in ((SO_SNDBUFFORCE, socket.SO_SNDBUF), (SO_RCVBUFFORCE, socket.SO_RCVBUF)):
        try:
            sock.setsockopt(socket.SOL_SOCKET, forced, SHARED_BUFFER_BYTES)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, capped, SHARED_BUFFER_BYTES)


def report_destinations(listener: socket.socket) -> None:
    """Make ``recvmsg`` return each datagram's destination: the original one with TPROXY, the listener's with NAT."""
    if listener.family == socket.AF_INET:
        listener.setsockopt(socket.IPPROTO_IP, IP_RECVORIGDSTADDR, 1)
    else:
        listener.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVORIGDSTADDR, 1)


def parse_destination(raw: bytes) -> Endpoint:
    return parse_sockaddr_in(raw) if len(raw) == SOCKADDR_IN.size else parse_sockaddr_in6(raw)


def sender_from_listener(listener: socket.socket, source: Endpoint, destination: Endpoint) -> Send:
    """Return a function that answers a redirected client. Conntrack restores the address only if ``source`` matches."""
    ancillary = with_source(source)
    address = destination.sockaddr
    return lambda data: listener.sendmsg((data,), ancillary, 0, address)


def create_raw_socket(family: Family, mark: int | None) -> socket.socket:
    """Return a socket that can send from any address and port, even a port that the application holds."""
    sock = create_socket(family, mark, socket.SOCK_RAW)
    try:
        set_transparent(sock)
        enlarge_buffers(sock)
        # It is never read, but would get a copy of every datagram to the address that it is bound to.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        sock.bind((LOOPBACK[family], 0))
        if family == 4:  # "fragmentation needed" would go to the address's real owner, so let routers fragment
            sock.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, 0)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_CHECKSUM, CHECKSUM_OFFSET)
    except OSError:
        sock.close()
        raise
    return sock


def sender_from_raw(raw: socket.socket, source: Endpoint, destination: Endpoint) -> Send:
    ancillary = with_source(source)
    address = destination._replace(port=0).sockaddr
    source_port = source.port
    destination_port = destination.port
    is_ipv4 = source.family == 4  # the kernel computes only the IPv6 checksum
    fixed_sum = int.from_bytes(source.packed + destination.packed) + socket.IPPROTO_UDP + source_port + destination_port

    def send(data: memoryview) -> int:
        length = UDP_HEADER.size + len(data)
        checksum = 0
        if is_ipv4:  # a number's remainder by 0xffff is the ones' complement sum of its 16-bit words
            checksum = 0xFFFF - (fixed_sum + 2 * length + (int.from_bytes(data) << 8 * (length & 1))) % 0xFFFF
        raw.sendmsg((UDP_HEADER.pack(source_port, destination_port, length, checksum), data), ancillary, 0, address)
        return len(data)

    return send


def with_source(source: Endpoint) -> Ancillary:
    """Return the ancillary data that makes ``sendmsg`` use an address."""
    if source.family == 4:
        return [(socket.IPPROTO_IP, IP_PKTINFO, struct.pack("=I4s4x", 0, source.packed))]
    return [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, struct.pack("=16sI", source.packed, source.scope))]
