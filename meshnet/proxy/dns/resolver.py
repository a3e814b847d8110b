"""Ask DNS servers. Equal queries share one exchange, and replies are cached apart for each ``ServerGroup``.

It uses callbacks and one timer, because a task for each query would cost more than all the rest.
"""

from __future__ import annotations

import asyncio
import functools
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field

from meshnet.core.kernel import debug
from meshnet.core.model.errors import MeshnetError, NotAllowed
from meshnet.core.model.ports import Transport
from meshnet.proxy.connection_log import error_text
from meshnet.proxy.dns.cache import Cache
from meshnet.proxy.dns.channels import STALL_SECONDS, Channel, DatagramChannel, StreamChannel, Tunnel, is_hang_up
from meshnet.proxy.dns.failures import LookupFailed, NoAnswer, TooManyLookups
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.poller import open_poller
from meshnet.proxy.route_changes import RouteChanges
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire.dns_message import HEADER, NO_ERROR, NO_SUCH_NAME
from meshnet.proxy.wire.dns_records import Reply

TIMEOUT_SECONDS = 9.0
"""glibc gives up after 10 seconds, and should hear of the failure before."""

RETRY_SECONDS = 2.5
TICK_SECONDS = 0.25
SILENT_SECONDS = 30.0
"""A server that has stopped answering is asked last for this long."""

CACHE_BYTES = 8 << 20
RECORD_BYTES = 160
MAX_WAITING = 4096
MAX_WAITING_PER_CLIENT = 512
MAX_STREAMS_PER_CLIENT = 4
FILE_SHARE = 8

Result = Reply | LookupFailed
Done = Callable[[Result], None]


@dataclass(eq=False)
class ServerGroup:
    """Servers that give the same answers, in order of preference, and the route to them."""

    servers: tuple[Endpoint, ...]
    way: WayOut
    transport: Transport
    tunnel: Tunnel | None
    may_use_tcp: bool
    heard_at: dict[Endpoint, float] = field(default_factory=dict)
    silent_until: dict[Endpoint, float] = field(default_factory=dict)
    answered_at: float = 0.0  # with something other than an error

    def in_order(self, now: float) -> tuple[Endpoint, ...]:
        return tuple(sorted(self.servers, key=lambda server: self.silent_until.get(server, now) > now))


class Resolver:
    """The lookups of one event loop. ``on_share_reached`` gets each client that is refused a lookup."""

    def __init__(self) -> None:
        self.on_share_reached: Callable[[str], None] = lambda _: None
        self.on_trouble: Callable[[ServerGroup, bytes, Result | None], None] = lambda _source, _query, _result: None
        """Gets each query that fails, and with None each that is overdue."""
        self._loop = asyncio.get_running_loop()
        self._poller = open_poller()
        self._sources: weakref.WeakValueDictionary[object, ServerGroup] = weakref.WeakValueDictionary()
        self._cache: Cache[tuple[ServerGroup, bytes], Reply] = Cache(CACHE_BYTES)
        self._exchanges: dict[tuple[ServerGroup, bytes], _Exchange] = {}
        self._channels: dict[tuple[ServerGroup, Endpoint, str, int], list[Channel]] = {}
        self._waiting: dict[str, int] = {}
        self._room = MAX_WAITING
        self._timer: asyncio.TimerHandle | None = None
        self._route_changes: RouteChanges | None = None  # only while channels are open

    def source(
        self,
        servers: tuple[Endpoint, ...],
        way: WayOut,
        transport: Transport = "udp",
        tunnel: Tunnel | None = None,
        *,
        may_use_tcp: bool = True,
    ) -> ServerGroup:
        """Return the one source with these properties. It is hashed by identity, which is much faster."""
        key = servers, way, transport, tunnel, may_use_tcp
        return self._sources.get(key) or self._sources.setdefault(key, ServerGroup(*key))

    def ask(self, source: ServerGroup, message: bytes, question_size: int, client: str, done: Done) -> None:
        """Call ``done`` once with the result of a query, possibly before this returns."""
        key = (source, message)
        now = time.monotonic()
        reply = self._cache.get(key)
        if reply is not None and now < reply.expires:
            done(reply)
            return
        count = self._waiting.get(client, 0)
        if count >= MAX_WAITING_PER_CLIENT or count >= self._room:  # busy clients always leave room for a quiet one
            done(self.refuse(client))
            return
        self._waiting[client] = count + 1
        self._room -= 1
        if exchange := self._exchanges.get(key):
            exchange.waiters.append((client, done))
            return
        exchange = self._exchanges[key] = _Exchange(self, source, message, question_size, now)
        exchange.waiters.append((client, done))
        if self._timer is None:
            self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
        exchange.ask_next_server(now)

    def forget(self) -> None:
        self._cache.clear()

    def refuse(self, client: str) -> TooManyLookups:
        self.on_share_reached(client)
        return TooManyLookups("it already waits for its share of lookups")

    def occupancy(self) -> tuple[int, int]:
        """Return the number of queries that wait for an answer, and its limit."""
        waiting = sum(self._waiting.values())
        return waiting, waiting + self._room

    def reserve_files(self, files: int) -> int:
        """Fit the waiting lookups to a limit on open files, before the first. Return how many they may need."""
        self._room = min(MAX_WAITING, files // FILE_SHARE)
        return self._room

    def ask_in_full(self, source: ServerGroup, client: str, message: bytes, done: Done) -> None:
        """Like ``ask`` for a message that is only a question, but repeat it over TCP if the reply is truncated."""
        question_size = len(message) - HEADER.size
        can_switch = source.transport == "udp" and source.may_use_tcp

        def on_result(result: Result) -> None:
            if isinstance(result, Reply) and result.is_truncated and can_switch:
                self.ask(self.source(source.servers, source.way, "tcp"), message, question_size, client, done)
            else:
                done(result)

        self.ask(source, message, question_size, client, on_result)

    def channel(
        self, source: ServerGroup, server: Endpoint, client: str, now: float, *, alone: bool = False
    ) -> Channel:
        """Return the channel for a query, with ``alone`` a connection of its own. Raises OSError or NotAllowed."""
        routes = self._version_of_routes(source)
        if source.transport == "udp":
            channels = self._channels.setdefault((source, server, "", routes), [])
            if not channels or channels[-1].is_spent(now):
                channels.append(DatagramChannel(server, source.way, self._poller, now))
            return channels[-1]
        # Each client has its own connections, so that its slow names delay no other.
        channels = self._channels.setdefault((source, server, client, routes), [])
        if alone:
            channels.append(StreamChannel(server, source.way, source.tunnel, now))
            channels[-1].capacity = 1
            return channels[-1]
        streams = [channel for channel in channels if isinstance(channel, StreamChannel) and not channel.is_spent(now)]
        if flowing := next((stream for stream in streams if not stream.is_stalled(now)), None):
            return flowing
        if len(streams) >= MAX_STREAMS_PER_CLIENT:
            return streams[-1]
        channels.append(StreamChannel(server, source.way, source.tunnel, now))
        return channels[-1]

    def _version_of_routes(self, source: ServerGroup) -> int:
        """Return a number that changes with the routes, because an open socket keeps its old one."""
        if source.way.routing:
            return source.way.routing.version()
        if source.transport == "udp":  # such a channel takes queries only for a moment
            return 0
        if self._route_changes is None:
            try:
                self._route_changes = RouteChanges()
            except MeshnetError as error:  # a sandbox may forbid netlink, and lookups must still work there
                debug.log_discarded(error)
                return 0
        return self._route_changes.version()

    def finish(self, exchange: _Exchange, result: Result) -> None:
        """End an exchange, and give its result to all that wait for it."""
        key = exchange.source, exchange.message
        del self._exchanges[key]
        for channel, query_id in exchange.attempts.items():
            del channel.pending[query_id]
            channel.capacity = 0  # the server may still be busy with it
        exchange.attempts.clear()
        if isinstance(result, Reply) and result.expires > result.received:
            self._cache.put(key, result, len(key[1]) + len(result.message) + RECORD_BYTES * len(result.records))
        for client, done in exchange.waiters:
            self._room += 1
            if count := self._waiting.pop(client) - 1:
                self._waiting[client] = count
            try:
                done(result)
            except Exception as error:  # the others must still get their answer
                self._loop.call_exception_handler({"message": "DNS callback", "exception": error})

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
        now = time.monotonic()
        for exchange in list(self._exchanges.values()):
            if exchange.attempts and now - exchange.sent_at >= STALL_SECONDS:
                if now - exchange.started >= RETRY_SECONDS and exchange.source.answered_at < exchange.started:
                    self.on_trouble(exchange.source, exchange.message, None)
                exchange.on_delay(now)
        for key, channels in list(self._channels.items()):
            for channel in [channel for channel in channels if not channel.pending and channel.is_spent(now)]:
                channels.remove(channel)
                channel.close()
            if not channels:
                del self._channels[key]
        if not self._channels:
            self._timer.cancel()
            self._timer = None
            if self._route_changes is not None:
                self._route_changes.close()
                self._route_changes = None


class _Exchange:
    """One query and the clients that wait for it. Earlier attempts stay open, so that a slow server's reply counts."""

    __slots__ = ("attempts", "message", "question", "resolver", "sent_at", "source", "started", "untried", "waiters")

    def __init__(self, resolver: Resolver, source: ServerGroup, message: bytes, question_size: int, now: float) -> None:
        self.resolver = resolver
        self.source = source
        self.message = message
        self.question = message[HEADER.size : HEADER.size + question_size]
        self.started = self.sent_at = now
        self.untried = source.in_order(now) if source.silent_until else source.servers
        self.attempts: dict[Channel, bytes] = {}
        self.waiters: list[tuple[str, Done]] = []

    def ask_next_server(self, now: float) -> None:
        server = self.untried[0]
        self.untried = self.untried[1:]
        self.sent_at = now
        self._send(server, now)

    def on_reply(self, channel: Channel, reply: Reply) -> None:
        del self.attempts[channel]
        source = self.source
        source.heard_at[channel.server] = reply.received
        if reply.rcode not in (NO_ERROR, NO_SUCH_NAME):
            self._go_on(reply)
            return
        source.answered_at = reply.received
        for slower in self.attempts:
            if source.heard_at.get(slower.server, 0.0) < self.started:
                source.silent_until[slower.server] = reply.received + SILENT_SECONDS
        self.resolver.finish(self, reply)

    def on_error(self, channel: Channel, error: Exception) -> None:
        del self.attempts[channel]
        was_closed = isinstance(channel, StreamChannel) and channel.has_answered and not isinstance(error, ValueError)
        if was_closed:  # a server may end a connection at any time (RFC 7766 section 6.2.4)
            self._send(channel.server, time.monotonic())
        elif isinstance(channel, StreamChannel) and channel.query_count > 1 and is_hang_up(error):
            self._send(channel.server, time.monotonic(), alone=True)  # sing-box hangs up if any one query fails
        else:
            self._go_on(_failure(channel.server, error))

    def on_delay(self, now: float) -> None:
        """Give up, turn to the next server, or repeat the query, if the time for that has come."""
        is_due = now - self.sent_at >= RETRY_SECONDS
        latest, latest_id = next(reversed(self.attempts.items()))
        if now - self.started >= TIMEOUT_SECONDS:
            servers = " or ".join(server.host for server in self.source.servers)
            self.resolver.finish(self, NoAnswer(f"no answer from {servers} within {TIMEOUT_SECONDS:g} s"))
        elif is_due and self.untried:
            self.ask_next_server(now)
        elif isinstance(latest, StreamChannel):
            waits_for_another = latest.is_stalled(now) and next(iter(latest.pending)) != latest_id
            may_be_broken = is_due and latest.has_answered and len(self.attempts) == 1
            if waits_for_another or may_be_broken:
                self._send(latest.server, now)
        elif is_due:
            self.sent_at = now
            for channel, query_id in list(self.attempts.items()):
                channel.send(query_id, self.message)

    def _send(self, server: Endpoint, now: float, *, alone: bool = False) -> None:
        try:
            channel = self.resolver.channel(self.source, server, self.waiters[0][0], now, alone=alone)
        except (OSError, NotAllowed) as error:
            self._go_on(_failure(server, error))
            return
        if channel not in self.attempts:
            query_id = self.attempts[channel] = channel.add(self)
            channel.send(query_id, self.message)

    def _go_on(self, failure: Result) -> None:
        if self.untried:
            self.ask_next_server(time.monotonic())
        elif not self.attempts:
            self.resolver.on_trouble(self.source, self.message, failure)
            self.resolver.finish(self, failure)


def _failure(server: Endpoint, error: Exception) -> LookupFailed:
    failure = LookupFailed(f"cannot ask {server.host}: {error_text(error) if isinstance(error, OSError) else error}")
    failure.__cause__ = error
    return failure


def running_resolver() -> Resolver:
    """Return the resolver of the running event loop."""
    return _resolver_of(asyncio.get_running_loop())


@functools.lru_cache(maxsize=1)
def _resolver_of(_loop: asyncio.AbstractEventLoop) -> Resolver:
    return Resolver()


Source = ServerGroup  # deprecated
