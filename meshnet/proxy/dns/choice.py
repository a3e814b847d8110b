"""Choose the resolver for a client's lookup. meshnet never picks one that neither the client nor this host names."""

from __future__ import annotations

import functools
import socket
from dataclasses import dataclass

from meshnet.core.model.cidr import LOOPBACK, PRIVATE_CIDRS
from meshnet.core.model.decision import TRANSPORTS, Decision, Verdict, decide
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import Transport
from meshnet.proxy.dns.failures import NoResolver
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.resolver import ServerGroup, running_resolver
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.sender_routing import Sender
from meshnet.proxy.way_out import OWN_WAY, WayOut

Servers = tuple[Endpoint, ...]

MAX_ADJACENT_RESOLVERS = 3
ANY_REMOTE = Endpoint("192.0.0.8", DNS_PORT)
"""An address that no host has (RFC 7600), for asking the kernel about the default route."""

ONLY_LOCAL_RESOLVERS = (
    "this host's resolver would not use the client's route; add a `direct` rule for the address of its resolver"
)


@dataclass(frozen=True, slots=True, eq=False)
class Asker:
    """A client and the ``resolver`` that it asked, which is None in a sandbox. Methods raise OSError."""

    group: SenderGroup
    client: str
    resolver: Endpoint | None
    transport: Transport
    sender: Sender | None = None

    def direct_resolver(self) -> Endpoint | None:
        """Return the resolver if the client may reach it directly. Otherwise a query must not carry data there."""
        return self.resolver if self.may_use(self.transport) else None

    def may_use(self, transport: Transport) -> bool:
        decision = self._decide(transport)
        return decision.verdict is not Verdict.REJECT and not decision.via

    def public_resolver(self) -> Endpoint | None:
        """Return the resolver if the client may reach it, and if it is the same one when seen from an upstream."""
        is_public = self.resolver is not None and not is_near(self.resolver.host)
        return self.resolver if is_public and self._decide("tcp").verdict is not Verdict.REJECT else None

    def proxied_resolver(self) -> Endpoint | None:
        """Return the resolver if the rules send it through an upstream."""
        return self.resolver if self._decide("tcp").via else None

    def chose_resolver(self, configured: Endpoint | None) -> bool:
        """Return whether the client reaches a resolver that neither this host nor a rule names. It may be its own."""
        resolver = self.direct_resolver()
        if resolver is None or resolver in (configured, *host_files().servers) or is_on_this_host(resolver.host):
            return False
        rule = self._decide(self.transport).rule
        family, number, _ = locate(resolver.host)
        ranges = rule.destinations.listed.ranges(family) if rule else ()
        return not any(first <= number <= last < first + MAX_ADJACENT_RESOLVERS for first, last in ranges)

    def _decide(self, transport: Transport) -> Decision:
        if self.resolver is None or (self.resolver.may_reach_loopback and not self.group.is_local):
            return Decision(Verdict.REJECT)
        return decide(self.group, None, locate(self.resolver.host), DNS_PORT, transport)


def direct_source(asker: Asker, way: WayOut) -> ServerGroup:
    """Return where to look up a name that the proxy connects to directly. Raises OSError."""
    transports = [transport for transport in TRANSPORTS if way != OWN_WAY and asker.may_use(transport)]
    if asker.resolver is None or not transports:
        return running_resolver().source(_host_servers(way), way, host_files().transport)
    transport: Transport = "udp" if "udp" in transports else "tcp"
    return running_resolver().source((asker.resolver,), way, transport, may_use_tcp="tcp" in transports)


def _host_servers(way: WayOut) -> Servers:
    """Return this host's servers, without a local one that would pass names on by another route than the sender's."""
    servers = host_files().servers
    if way == OWN_WAY:
        return servers
    if remote := tuple(server for server in servers if not is_on_this_host(server.host)):
        return remote
    target = socket.SOCK_DGRAM, ANY_REMOTE
    if way.confinement is None and way.route_key(*target) == OWN_WAY.route_key(*target):
        return servers
    raise NoResolver(ONLY_LOCAL_RESOLVERS)


def upstream_servers(asked: Endpoint | None, configured: Endpoint | None) -> Servers:
    """Return the servers to ask through an upstream, which may be none. Raises OSError."""
    if chosen := configured or asked:
        return (chosen,)
    return tuple(server for server in host_files().servers if not is_near(server.host))


@functools.lru_cache(maxsize=256)
def forwarding_source(asker: Asker, way: WayOut, _second: int) -> ServerGroup:
    """Return where to pass a query on to. Raises OSError."""
    asked = asker.direct_resolver()
    return running_resolver().source((asked,) if asked else _host_servers(way), way, asker.transport)


@functools.lru_cache(maxsize=256)
def lookup_source(asker: Asker, way: WayOut, _second: int) -> ServerGroup:
    return direct_source(asker, way)


@functools.lru_cache(maxsize=256)
def servers_for_query(asker: Asker, configured: Endpoint | None, is_for_address: bool, _second: int) -> Servers:
    """Return the ``upstream_servers``. As a last resort for other records, a private one may be behind the upstream."""
    servers = upstream_servers(asker.public_resolver(), configured)
    proxied = None if servers or is_for_address else asker.proxied_resolver()
    return (proxied,) if proxied else servers


def forget() -> None:
    for choose in (forwarding_source, lookup_source, servers_for_query):
        choose.cache_clear()


def is_on_this_host(host: str) -> bool:
    return Endpoint(host, 0).may_reach_loopback or locate(host).place == "own"


def is_near(host: str) -> bool:
    """Return whether an address is this host's, on its links, or private."""
    family, number, place = locate(host)
    return place != "remote" or any(cidr.contains(family, number) for cidr in (*PRIVATE_CIDRS, LOOPBACK[family]))
