"""Ask a resolver through an upstream, over TCP, and tell a failed lookup from an upstream that doesn't carry DNS.

The difference matters, because names go unchecked in the second case. So a name whose own servers are silent must
never look like it.

Once the resolver has answered, lookups fail closed. If any rule rejects a CIDR, that lasts across reloads and restarts,
until the host reboots.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

from meshnet.core.model.errors import TunnelRefused
from meshnet.core.model.name_policy import LOCAL_ZONES, SenderGroup
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.cache import ENTRY_BYTES, Cache
from meshnet.proxy.dns.channels import is_hang_up
from meshnet.proxy.dns.choice import Servers
from meshnet.proxy.dns.failures import (
    LookupFailed,
    NoAnswer,
    NoSuchName,
    NotCarried,
    TooManyLookups,
    UpstreamDown,
    is_forbidden,
)
from meshnet.proxy.dns.fake_addresses import CONTROL_NAME, FakePools, upstream_addresses
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.dns.lookup import ask_both_families, required_addresses
from meshnet.proxy.dns.resolver import TIMEOUT_SECONDS, Done, Result, ServerGroup, running_resolver
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.upstream.connect import connect
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire import dns_message as wire

PROBE_SECONDS = 1.0
"""When to send ``PROBE`` to test a route that has never answered."""
SILENCE_SECONDS = 3.5
"""When to give up a route that has never answered. Clients wait for 5 seconds."""

PROBE = wire.HEADER.pack(0, 0, 1, 0, 0, 0) + b"\0" + wire.QUESTION_FIELDS.pack(wire.NS, wire.CLASS_IN)
"""Asks for the root's servers without recursion, which a resolver answers or refuses at once."""

CONTROL = wire.build_query(CONTROL_NAME, wire.A, 0)
"""A query that even a resolver with nothing but fake IPs answers."""

# How long a route that has failed isn't tried. Trying a silent one makes a connection wait.
RETRY_SECONDS = 5.0
SILENT_RETRY_SECONDS = 30.0

MAX_ROUTES = 1024
HIDDEN_ZONES = ("onion", "i2p", "alt")
"""These must never be sent to DNS (RFC 7686, RFC 9476)."""

NO_RESOLVER = "the client's resolver and this host's are local, private or rejected"


class Upstream(NamedTuple):
    """An upstream proxy, and ``names.resolver`` of its spec."""

    address: ProxyAddress
    resolver: Endpoint | None = None

    async def connect(self, server: Endpoint, way: WayOut) -> socket.socket:
        try:
            return await connect(self.address, server.host, server.port, (), TIMEOUT_SECONDS, way=way)
        except OSError as error:
            is_about_the_server = isinstance(error.__cause__, TunnelRefused | EOFError | ConnectionResetError)
            if is_about_the_server:
                raise error from None
            raise UpstreamDown(str(error)) from error

    def hides(self, group: SenderGroup, name: str) -> bool:
        """Return whether a name may exist for the upstream, although the resolver can't know it."""
        parent, _, zone = name.rpartition(".")
        is_private = not parent or zone in LOCAL_ZONES or name.endswith(".home.arpa")
        if is_private and self.resolver is None:  # unless a rule lists it, it may stem from a client's search list
            return group.is_sandbox or not parent or bool(group.listing(name))
        return is_outside_dns(name)


def is_outside_dns(name: str) -> bool:
    return name.rpartition(".")[2] in HIDDEN_ZONES


class AnsweredServers:
    """The resolvers that have answered through an upstream. The table of names keeps them for all workers.

    ``protects_rule``: a rule rejects addresses. Without one, an upstream that stops carrying DNS may go on unchecked.
    """

    def __init__(self) -> None:
        self.table: NameTable | None = None
        self.protects_rule = True

    def add(self, upstream: Upstream, servers: Iterable[Endpoint]) -> bool:
        """Return whether the other workers now know these servers too."""
        with contextlib.suppress(OSError):
            for server in servers:
                if self.table is not None:
                    self.table.set_flag(_flag(upstream, server))
            return True
        return False

    def has_any(self, upstream: Upstream, servers: Iterable[Endpoint]) -> bool:
        if self.table is None or not self.protects_rule:
            return False
        try:
            return any(self.table.has_flag(_flag(upstream, server)) for server in servers)
        except OSError:
            return True


def _flag(upstream: Upstream, server: Endpoint) -> str:
    return f"answered {upstream.address.host} {upstream.address.port} {server.host}"


class UpstreamLookups:
    def __init__(self) -> None:
        self.answered = AnsweredServers()
        self._routes: Cache[object, ResolverRoute] = Cache(MAX_ROUTES * ENTRY_BYTES)

    def forget(self) -> None:
        self._routes.clear()

    def ask(
        self, upstream: Upstream, servers: Servers, way: WayOut, client: str, message: bytes, size: int, done: Done
    ) -> None:
        """Like ``Resolver.ask``. The result may also be NotCarried or UpstreamDown."""
        self.route(upstream, servers, way).ask(client, message, done, size)

    async def resolve(
        self, upstream: Upstream, servers: Servers, way: WayOut, client: str, name: str
    ) -> tuple[str, ...]:
        """Return a name's real addresses. Raises LookupFailed, which may be FakeAnswers."""
        route = self.route(upstream, servers, way)
        route.retry_if_due()
        if listed := host_files().hosts.get(name):
            return listed
        addresses = await upstream_addresses(partial(route.look_up, client), name)
        if self.answered.protects_rule:
            await route.fake_pools.require_outside(name, addresses)
        return addresses

    def route(self, upstream: Upstream, servers: Servers, way: WayOut) -> ResolverRoute:
        key = upstream, servers, way
        if (route := self._routes.get(key)) is None:
            source = running_resolver().source(servers, way, "tcp", upstream)
            self._routes.put(key, route := ResolverRoute(source, upstream, self.answered))
        return route


class ResolverRoute:
    """The servers behind one upstream. Once they have answered, a failure is only that of a lookup."""

    def __init__(self, source: ServerGroup, upstream: Upstream, answered: AnsweredServers) -> None:
        self._source = source
        self._upstream = upstream
        self._answered = answered
        self._has_answered_here = self._is_shared = False
        self._problem, self._retry_at = ("", 0.0) if source.servers else (NO_RESOLVER, math.inf)
        self._waiting: dict[object, Done] = {}
        self._test: asyncio.Task[None] | None = None
        self.fake_pools = FakePools(partial(self.look_up, "meshnet"))

    @property
    def _has_answered(self) -> bool:
        return self._has_answered_here or self._answered.has_any(self._upstream, self._source.servers)

    @property
    def _is_reached(self) -> bool:
        return bool(self._source.heard_at) or self._has_answered

    def retry_if_due(self) -> None:
        """Let the next query wait for another attempt. Otherwise that is made in the background."""
        if time.monotonic() >= self._retry_at:
            self._problem = ""

    def ask(self, client: str, message: bytes, done: Done, question_size: int = 0) -> None:
        if self._problem and not self._has_answered:
            done(NotCarried(self._problem))
            if time.monotonic() < self._retry_at:
                return
            self._retry_at = time.monotonic() + RETRY_SECONDS
            done = _ignore_result
        elif not self._has_answered and (self._test is None or self._test.done()):
            self._test = asyncio.create_task(self._test_silence())
        self._waiting[ticket := object()] = done
        size = question_size or len(message) - wire.HEADER.size
        running_resolver().ask(self._source, message, size, client, partial(self._on_result, ticket))

    async def look_up(self, client: str, name: str) -> tuple[str, ...]:
        return await required_addresses(name, ask_both_families(partial(self.ask, client), name))

    async def has_address(self, client: str, name: str, *, may_be_fake: bool) -> bool | None:
        """Return whether a name has an address, or None if this route can't tell. Raises LookupFailed."""
        try:
            addresses = await self.look_up(client, name)
        except NoSuchName:
            return False
        except NotCarried:
            return None
        if not may_be_fake and await self.fake_pools.includes(addresses):
            return None
        return True

    def _on_result(self, ticket: object, result: Result) -> None:
        if isinstance(result, LookupFailed) and is_hang_up(result.__cause__) and not self._is_reached:
            # The server may dislike only this query, which must not leave all names unchecked.
            running_resolver().ask_in_full(self._source, "meshnet", CONTROL, lambda _: self._finish(ticket, result))
        else:
            self._finish(ticket, result)

    def _finish(self, ticket: object, result: Result) -> None:
        if not isinstance(result, LookupFailed):
            self._problem = ""
            if result.rcode != wire.REFUSED:
                self._has_answered_here = True
                self._is_shared = self._is_shared or self._answered.add(self._upstream, self._source.heard_at)
            elif not self._has_answered:  # as a provider's resolver does for strangers
                result = NotCarried(f"{self._source.servers[-1].host} refuses the upstream's queries")
        elif isinstance(result.__cause__, UpstreamDown):
            result = result.__cause__
        elif not (self._is_reached or isinstance(result, TooManyLookups) or is_forbidden(result)):
            self._give_up(str(result), is_silent=isinstance(result, NoAnswer))
        if done := self._waiting.pop(ticket, None):
            done(result)

    async def _test_silence(self) -> None:
        await asyncio.sleep(PROBE_SECONDS)
        if self._waiting and not self._is_reached:
            running_resolver().ask_in_full(self._source, "meshnet", PROBE, lambda _: None)
            await asyncio.sleep(SILENCE_SECONDS - PROBE_SECONDS)
        if self._waiting and not self._is_reached:
            self._give_up(f"{self._source.servers[0].host} doesn't answer on TCP port 53", is_silent=True)

    def _give_up(self, problem: str, *, is_silent: bool) -> None:
        self._problem = problem
        self._retry_at = time.monotonic() + (SILENT_RETRY_SECONDS if is_silent else RETRY_SECONDS)
        while self._waiting:
            self._waiting.popitem()[1](NotCarried(problem))


def _ignore_result(_result: object) -> None:
    """Discard the result of a query that no client waits for."""
