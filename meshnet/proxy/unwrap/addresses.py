"""Decide who may report a client, and from which address the application sees that client."""

from __future__ import annotations

import functools
import socket
import zlib

from meshnet.core.compiler.passes.inbound_udp import EPHEMERAL_PORTS
from meshnet.core.model.cidr import Cidr, parse_address
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.ports import MAX_PORT
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.client_address import INVALID_CLIENT_CIDRS
from meshnet.proxy.unwrap.reachability import Reachability
from meshnet.proxy.unwrap.settings import Unwrap, to_endpoint
from meshnet.proxy.wire.proxy_header import ProxyHeader

UNTRUSTED = "the sender is not in --trust"
RESERVED_CLIENT = "the header names a loopback, multicast or reserved client address"

# 240.0.0.0/5, which no host has. It leaves out the broadcast address.
PSEUDO_IPV4 = 240 << 24
PSEUDO_IPV4_MASK = (1 << 27) - 1

NAT64_PREFIX = socket.inet_pton(socket.AF_INET6, "64:ff9b::")[:12]

CLIENT_PORTS = range(EPHEMERAL_PORTS.first, MAX_PORT)
"""An application on 127.0.0.1 can reply to these from any port. See ``core/compiler/passes/routes.py``."""

INVALID_CLIENTS = {
    family: tuple((cidr.network, cidr.last) for cidr in INVALID_CLIENT_CIDRS if cidr.family == family)
    for family in (4, 6)
}


class Addresses:
    def __init__(self, unwrap: Unwrap, log: LimitedLog) -> None:
        self._trusted = unwrap.trusted
        self._log = log
        by_family = {target.family: target for target in unwrap.targets}
        self._targets = {family: by_family.get(family, unwrap.targets[0]) for family in (4, 6)}
        self._has_both_families = len(by_family) > 1
        self._reachability = Reachability(unwrap.transport)
        self._keeps_port = any(not target.port for target in unwrap.targets)
        self._target_port = unwrap.target_port
        self.is_trusted = functools.lru_cache(maxsize=1024)(self._is_trusted)

    def trust(self, cidrs: tuple[Cidr, ...]) -> None:
        """Believe these senders from now on, and no others."""
        self._trusted = cidrs
        self.is_trusted.cache_clear()

    def _is_trusted(self, host: str) -> bool:
        family, address = parse_address(host.partition("%")[0])
        return any(cidr.contains(family, address) for cidr in self._trusted)

    def target(self, client: Endpoint, listener_port: int = 0) -> Endpoint:
        """Return the target of the client's family, or the other one if the namespace has only that family."""
        family = 6 if ":" in client.host else 4
        own, other = self._targets[family], self._targets[10 - family]
        if self._keeps_port:
            own = Endpoint(own.host, self._target_port(own, listener_port))
            other = Endpoint(other.host, self._target_port(other, listener_port))
        return other if self._has_both_families and self._reachability.needs_other_family(client, own, other) else own

    def source(self, client: Endpoint, target: Endpoint) -> Endpoint | None:
        """Return the address to connect from, or None for any. Its port is 0 if the client's can't be used."""
        if client.is_loopback:  # the sender's own connection
            return None
        host = client.host
        if (":" in host) != (":" in target.host) or client.scope:
            host = stand_in(client, target)
            self._log.warn("family", f"the application sees {client.host} as {host}{self._stand_in_hint(client)}")
        cannot_reply = client.port not in CLIENT_PORTS and target.is_loopback and _looks_forwarded(target.port)
        if client.port == target.port or cannot_reply:
            return Endpoint(host, 0)
        return client if host is client.host else Endpoint(host, client.port)

    def _stand_in_hint(self, client: Endpoint) -> str:
        family = client.family
        if client.scope:
            return ", because that address is link-local"
        if self._reachability.has_default_route(family):
            return f"; add an IPv{family} address with --to, or to `to` in a spec"
        return f"; to keep such addresses, give its network IPv{family}, and let it listen on an IPv{family} --to"


def _looks_forwarded(port: int) -> bool:
    """Return whether a server on 127.0.0.1 and this port may be able to reply only to ``CLIENT_PORTS``."""
    return EPHEMERAL_PORTS.covers(port) or port == MAX_PORT


def reported_client(header: ProxyHeader | None, sender: Endpoint) -> Endpoint:
    """Return the client in a header, or the sender if it has none. Raises NotAllowed if it would look local."""
    if header is None or header.client is None:
        return sender
    family, address, port = header.client
    if address >> 32 == 0xFFFF:
        family = 4
        address = address & 0xFFFFFFFF
    client = to_endpoint(family, address, port)
    for first, last in INVALID_CLIENTS[family]:
        if first <= address <= last:
            if client[:2] == sender[:2]:  # a health check, in version 1
                return sender
            raise NotAllowed(RESERVED_CLIENT)
    return client


def stand_in(client: Endpoint, target: Endpoint) -> str:
    """Return an address of the target's family that is never local, and differs between clients.

    With one shared address, an application that bans a client would ban them all.
    """
    packed = client.packed
    if client.family == 6:  # one host often owns a whole /64
        packed = (PSEUDO_IPV4 | zlib.crc32(packed[:8]) & PSEUDO_IPV4_MASK).to_bytes(4)
    return socket.inet_ntop(target.address_family, packed if target.family == 4 else NAT64_PREFIX + packed)
