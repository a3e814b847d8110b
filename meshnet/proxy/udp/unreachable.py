"""Tell a redirected UDP client that its destination is closed, so that it doesn't wait for a reply."""

from __future__ import annotations

import contextlib
import socket
import struct

from meshnet.core.model.cidr import Family
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.udp.flows import Send, discard
from meshnet.proxy.udp.sockets import UDP_HEADER, with_source

PROTOCOLS: dict[Family, tuple[socket.AddressFamily, int]] = {
    4: (socket.AF_INET, socket.IPPROTO_ICMP),
    6: (socket.AF_INET6, socket.IPPROTO_ICMPV6),
}
PORT_UNREACHABLE = {4: bytes((3, 3)), 6: bytes((1, 4))}
"""The type and the code. Unlike "prohibited", every system reports this one to a connected socket."""

IPV4_HEADER = struct.Struct("!BxH4xBB2x4s4s")
IPV6_HEADER = struct.Struct("!B3xHBB16s16s")
HOP_LIMIT = 64


class Unreachable:
    """Sends ICMP errors that tell redirected UDP clients that their destination is closed.

    Opens its raw sockets at once, because that needs CAP_NET_RAW. Without them, it sends nothing.
    """

    def __init__(self) -> None:
        self._sockets: dict[Family, socket.socket] = {}
        for family, (address_family, protocol) in PROTOCOLS.items():
            with contextlib.suppress(OSError):
                sock = socket.socket(address_family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)  # it is never read
                self._sockets[family] = sock

    def sender(self, listener: Endpoint, client: Endpoint) -> Send:
        """Return a function that answers a datagram. Conntrack restores the addresses that the client used."""
        sock = self._sockets.get(client.family)
        if sock is None:
            return discard
        message = _message(client, listener)
        ancillary = with_source(listener)
        address = client._replace(port=0)

        def send(_data: memoryview) -> int:
            with contextlib.suppress(OSError):
                sock.sendmsg((message,), ancillary, 0, address.sockaddr)
            return 0

        return send


def _message(source: Endpoint, destination: Endpoint) -> bytes:
    """Return the error for an empty datagram between two sockets."""
    datagram = UDP_HEADER.pack(source.port, destination.port, UDP_HEADER.size, 0)
    fields = (source.packed, destination.packed)
    if source.family == 6:  # the kernel computes this checksum
        header = IPV6_HEADER.pack(0x60, len(datagram), socket.IPPROTO_UDP, HOP_LIMIT, *fields)
        return PORT_UNREACHABLE[6] + bytes(6) + header + datagram
    header = IPV4_HEADER.pack(0x45, IPV4_HEADER.size + len(datagram), HOP_LIMIT, socket.IPPROTO_UDP, *fields)
    return _with_checksum(PORT_UNREACHABLE[4] + bytes(6) + _with_checksum(header, 10) + datagram, 2)


def _with_checksum(data: bytes, position: int) -> bytes:
    """A number's remainder by 0xffff is the ones' complement sum of its 16-bit words."""
    checksum = -int.from_bytes(data) % 0xFFFF
    return data[:position] + checksum.to_bytes(2) + data[position + 2 :]
