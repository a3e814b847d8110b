"""Relay the UDP that the rules give to the proxy, and take the DNS queries out of it."""

from __future__ import annotations

import contextlib
import select
import socket
import time
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any

from meshnet.core.model.decision import Verdict
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import SenderGroup
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.failures import LookupFailed
from meshnet.proxy.egress.routes import NO_RULE, Route, Router
from meshnet.proxy.egress.state import blames_upstream
from meshnet.proxy.events.stream import Report
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.poller import open_poller
from meshnet.proxy.settings import DEFAULT_FLOWS
from meshnet.proxy.udp.conntrack import Timeouts, read_timeouts
from meshnet.proxy.udp.flows import Flow, Send
from meshnet.proxy.udp.forwarder import connect_datagrams
from meshnet.proxy.udp.relay import ANCILLARY_BYTES, MAX_DATAGRAM_BYTES, RECHECK_SECONDS
from meshnet.proxy.udp.routed import RoutedRelay
from meshnet.proxy.udp.sockets import Ancillary, parse_destination, report_destinations, with_source
from meshnet.proxy.udp.unreachable import Unreachable

PEERS_PER_FILE = 4
"""A peer needs no socket of its own, and about a quarter of the memory."""

ASSOCIATE_SECONDS = 6.0
"""A flow tries again after this long. TCP would repeat its SYN too rarely to notice the end of an outage."""

QUIET_EVENTS = 2
"""With more sockets ready than this, a listener is read in batches, so that it gets its share of the time."""

QueryPort = tuple[float, Asker, int, Ancillary]
"""A client's port that sends DNS: until when that is certain, the client, the port before NAT, and how to answer."""

QueryHost = tuple[float, Asker, Callable[[int], int | None], Ancillary]
"""The same for a host's next ports. The function asks conntrack whether one leads to the same resolver."""


class EgressRelay(RoutedRelay):
    """Relays the UDP that the rules send to the proxy, and separates the DNS queries from it.

    Needs CAP_NET_ADMIN, to ask conntrack for a datagram's destination.
    """

    def __init__(
        self,
        max_flows: int,
        router: Router,
        answerer: Answerer,
        unreachable: Unreachable,
        report: Report,
    ) -> None:
        super().__init__(router, min(DEFAULT_FLOWS, PEERS_PER_FILE * max_flows), None, report, max_files=max_flows)
        self._lookups = router.lookups
        self._answerer = answerer
        self._unreachable = unreachable
        self._query_ports: dict[tuple[Any, bytes], QueryPort] = {}
        self._query_hosts: dict[tuple[str, bytes], QueryHost] = {}
        self._poller = open_poller()

    def timeouts(self) -> Timeouts:
        return read_timeouts()

    async def serve(self, sockets: Sequence[socket.socket]) -> None:
        try:
            await super().serve(sockets)
        finally:
            self.listen_on(())

    def listen_on(self, sockets: Sequence[socket.socket]) -> None:
        """Read these listeners from the poller. A turn of the event loop would cost more than a DNS answer."""
        for fd in self._listeners:
            self._poller.epoll.unregister(fd)
            del self._poller.handlers[fd]
        self._listeners = {listener.fileno(): listener for listener in sockets}
        self._query_ports.clear()
        self._query_hosts.clear()
        for fd, listener in self._listeners.items():
            report_destinations(listener)
            self._poller.epoll.register(fd, select.EPOLLIN)
            self._poller.handlers[fd] = self._on_readable

    def sweep(self, now: float) -> None:
        self._query_ports.clear()
        self._query_hosts.clear()
        super().sweep(now)

    def _on_readable(self, fd: int, _events: int) -> None:
        """Handle one datagram. Queries mostly come alone, so a second read would only fail."""
        listener = self._listeners[fd]
        now = time.monotonic()
        try:
            data, ancillary, _, sender = listener.recvmsg(MAX_DATAGRAM_BYTES, ANCILLARY_BYTES)
            key = sender, ancillary[0][2]
        except (OSError, IndexError):  # the kernel reports no destination for port 0
            return
        port = self._query_ports.get(key)
        expects_more = self._poller.batch_size > QUIET_EVENTS
        if port is None or now >= port[0]:
            port = None if key in self.table.by_key else self._next_port_of_host(key, now)
        if port is not None:
            self._answer(listener, sender, port, data, now)
        else:
            self._review(listener, key, memoryview(data), now)
            expects_more = expects_more or key in self.table.by_key
        if expects_more:
            self._forward_requests(listener, now)

    def _next_port_of_host(self, key: tuple[Any, bytes], now: float) -> QueryPort | None:
        """Recognise a query from a host that has just sent one. libc takes a new port each time."""
        host = self._query_hosts.get((key[0][0], key[1]))
        if host is None or now >= host[0]:
            return None
        until, asker, find_port, source = host
        try:
            client_port = find_port(key[0][1])
            if client_port is None:
                return None
            if asker.resolver:  # the port may be another user's, and the policy rules may have changed
                asker = self._lookups.asker(
                    asker.group.port, Endpoint(asker.client, client_port), asker.resolver, "udp"
                )
        except OSError:
            return None
        port = self._query_ports[key] = until, asker, client_port, source
        return port

    def _create(self, listener: socket.socket, key: tuple[Any, bytes], data: memoryview, now: float) -> Flow | None:
        """Answer a DNS query without a flow, because each has another source port and would push out real flows."""
        sender = endpoint_from_sockaddr(key[0])
        local, source = _own_end(key[1])
        lookups = self._lookups
        original = self.find_original(sender, local)
        if original is None:
            return None
        client, destination = original
        group = self._router.plan.group_of(local.port, client.host)
        if group is None:
            return None
        if not lookups.takes(group, destination):
            return self._start(listener, Flow("outbound", key, sender, local, client, destination, now, now), data)
        asker = lookups.asker(local.port, client, destination, "udp")
        port = self._query_ports[key] = now + RECHECK_SECONDS, asker, client.port, source
        if not (client.scope or destination.scope):  # two links can have the same link-local addresses
            find_port = self._conntrack.port_finder(local, sender, original)
            self._query_hosts[sender.host, key[1]] = port[0], asker, find_port, source
        self._answer(listener, key[0], port, bytes(data), now)
        return None

    def _answer(self, listener: socket.socket, sender: Any, port: QueryPort, message: bytes, now: float) -> None:
        _, asker, client_port, source = port
        if reply := self._answerer.repeat(asker, client_port, message, now):
            _send_reply(listener, source, sender, reply)
        else:
            self._answerer.answer(asker, client_port, message, partial(_send_reply, listener, source, sender))

    def group(self, flow: Flow, /) -> SenderGroup | None:
        return self._router.plan.group_of(flow.local.port, flow.client.host)

    async def connect_flow(self, flow: Flow) -> None:
        if (group := self.group(flow)) is None:
            raise NotAllowed(NO_RULE)
        route = self._router.route(group, flow.client, flow.destination, "udp")
        route.describe(flow)
        if flow.uid is None:
            flow.uid = group.only_uid

        async def connect(final: Route, addresses: tuple[str, ...]) -> None:
            final.describe(flow)
            if final.via:
                await self._connect_through_upstream(flow, final)
            else:
                target = _first_with_route(final, addresses)
                self.ports.connect_directly(flow, target, final.way)
                self.note_route(flow, final._replace(host=target.host))

        try:
            await self._router.open(route, connect)
        except OSError as error:
            if not flow.via or isinstance(error, LookupFailed) or blames_upstream(error):
                raise
            raise NotAllowed(str(error)) from error

    async def _connect_through_upstream(self, flow: Flow, route: Route) -> None:
        upstream = self._router.upstream(route.via)
        if upstream is None or upstream.scheme != "socks5":
            raise NotAllowed(f"{route.via} is an HTTP proxy, which can't carry UDP")
        host = await self._find_address(route)
        await self.ports.connect_through(flow, upstream, (host, route.destination.port), ASSOCIATE_SECONDS, route.way)
        self.note_route(flow, route._replace(host=host), upstream)

    async def _find_address(self, route: Route) -> str:
        """Return an allowed address of a name that goes through an upstream, or else the name.

        Replies are labelled by address, and shadowsocks uses another outside port for names than for addresses.
        """
        if route.host == route.name:
            with contextlib.suppress(OSError, NotAllowed):
                decision = route.decision._replace(verdict=Verdict.LOOK_UP)
                route, _ = await self._router.resolve(route._replace(decision=decision))
        return route.host

    def refuse(self, flow: Flow) -> Send:
        return self._unreachable.sender(flow.local, flow.sender)

    def note_limit(self, client: Endpoint) -> None:
        self._router.usage.note_limit(client.host, "UDP peers")
        self._router.log.warn("UDP share", f"{client.host} has reached its share of the UDP peers")


def _first_with_route(route: Route, addresses: tuple[str, ...]) -> Endpoint:
    """Choose among a name's addresses. UDP can't try several, and the client has no way to fall back."""
    targets = [Endpoint(address, route.destination.port) for address in addresses]
    if len(targets) > 1:
        for target in targets:
            with contextlib.suppress(OSError, NotAllowed), connect_datagrams(target, route.way):
                return target
    return targets[0]


@lru_cache(maxsize=256)
def _own_end(raw: bytes) -> tuple[Endpoint, Ancillary]:
    """Return the address at which a datagram arrived, and the data for answering from it."""
    local = parse_destination(raw)
    return local, with_source(local)


def _send_reply(listener: socket.socket, source: Ancillary, client: Any, reply: bytes) -> None:
    try:
        listener.sendmsg((reply,), source, 0, client)
    except OSError:
        return  # the client will ask again
