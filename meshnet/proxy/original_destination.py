"""Find the original destination of an intercepted connection, under either REDIRECT or TPROXY."""

from __future__ import annotations

import socket
import struct
from functools import lru_cache
from typing import NamedTuple

from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import InvalidValue

SO_ORIGINAL_DST = 80
"""linux/netfilter_ipv4.h; IP6T_SO_ORIGINAL_DST in linux/netfilter_ipv6/ip6_tables.h is the same number."""

LINK_LOCAL_PREFIXES = ("fe8", "fe9", "fea", "feb")  # fe80::/10
SOCKADDR_IN = struct.Struct("!2xH4s8x")
SOCKADDR_IN6 = struct.Struct("!2xH4x16s4s")


class Endpoint(NamedTuple):
    """An IP address and port. ``scope`` is the interface index of an IPv6 link-local address, otherwise 0.

    This is a NamedTuple for speed: every new connection creates and compares many endpoints.
    """

    host: str
    port: int
    scope: int = 0

    @property
    def family(self) -> Family:
        return 6 if ":" in self.host else 4

    @property
    def address_family(self) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in self.host else socket.AF_INET

    @property
    def packed(self) -> bytes:
        return socket.inet_pton(self.address_family, self.host)

    @property
    def is_loopback(self) -> bool:
        return self.host == "::1" or self.host.startswith("127.")

    @property
    def is_ipv6_link_local(self) -> bool:
        return self.host.startswith(LINK_LOCAL_PREFIXES) and self.host[4:5] == ":"

    @property
    def may_reach_loopback(self) -> bool:
        """Linux also connects to localhost for the unspecified address, and for its IPv4-mapped forms."""
        return self.is_loopback or self.host in ("0.0.0.0", "::") or self.host.startswith("::ffff:")  # noqa: S104

    @property
    def sockaddr(self) -> tuple[str, int] | tuple[str, int, int, int]:
        """The address tuple for ``socket.bind`` and ``socket.connect``."""
        return (self.host, self.port) if ":" not in self.host else (self.host, self.port, 0, self.scope)

    def __str__(self) -> str:
        return f"{self.host}:{self.port}" if self.family == 4 else f"[{self.host}]:{self.port}"


def endpoint_from_sockaddr(sockaddr: tuple[str, int] | tuple[str, int, int, int]) -> Endpoint:
    """Convert an IPv4 or IPv6 address tuple from the socket module to an endpoint."""
    # A NamedTuple's own constructor is Python code, and several times slower.
    return tuple.__new__(Endpoint, (sockaddr[0], sockaddr[1], 0 if len(sockaddr) == 2 else sockaddr[3]))


@lru_cache(maxsize=256)
def parse_sockaddr_in(raw: bytes) -> Endpoint:
    """Parse a ``struct sockaddr_in``."""
    port, address = SOCKADDR_IN.unpack(raw)
    return Endpoint(socket.inet_ntop(socket.AF_INET, address), port)


@lru_cache(maxsize=256)
def parse_sockaddr_in6(raw: bytes) -> Endpoint:
    """Parse a ``struct sockaddr_in6``. Unlike the port, the scope id is in host byte order."""
    port, address, scope = SOCKADDR_IN6.unpack(raw)
    return Endpoint(socket.inet_ntop(socket.AF_INET6, address), port, struct.unpack("=I", scope)[0])


def original_destination(accepted: socket.socket) -> Endpoint | None:
    """Return the connection's destination before NAT, or None if conntrack has no entry for it.

    Without NAT, this is the socket's local address (see getorigdst in net/netfilter/nf_conntrack_proto.c).
    """
    try:
        if accepted.family == socket.AF_INET:
            return parse_sockaddr_in(accepted.getsockopt(socket.IPPROTO_IP, SO_ORIGINAL_DST, SOCKADDR_IN.size))
        return parse_sockaddr_in6(accepted.getsockopt(socket.IPPROTO_IPV6, SO_ORIGINAL_DST, SOCKADDR_IN6.size))
    except OSError:
        return None  # no conntrack in this namespace, or no entry in the default zone


def choose_destination(
    conntrack_destination: Endpoint | None,
    local: Endpoint,
    listener_port: int,
    sidecar_ports: frozenset[int],
    *,
    inbound: bool,
) -> Endpoint | None:
    """Return where to forward an accepted connection, or None if the destination is the sidecar itself.

    With REDIRECT, the original destination comes from conntrack. With TPROXY, it is the socket's ``local`` address.
    """
    destination = conntrack_destination
    if destination is None:
        if local.port == listener_port:  # the client connected directly to the listener
            return None
        destination = local
    is_for_this_pod = inbound or destination.host == local.host
    if is_for_this_pod and destination.port in sidecar_ports:  # forwarding it would cause an endless loop
        return None
    return destination


def literal_endpoint(host: str, port: int) -> Endpoint | None:
    """Return the endpoint, or None if ``host`` is a name."""
    try:
        parse_address(host)
    except InvalidValue:
        return None
    return Endpoint(host, port)
