"""Relay the UDP that the rules give to the proxy, and take the DNS queries out of it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from meshnet.model.errors import NotAllowed
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.egress.queries import Queries, Question
from meshnet.proxy.egress.routes import NO_RULE, Route, Router
from meshnet.proxy.gateway import CONNECT_TIMEOUT_SECONDS
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.settings import DEFAULT_FLOWS
from meshnet.proxy.udp.conntrack import Timeouts, read_timeouts
from meshnet.proxy.udp.flows import Flow, Send
from meshnet.proxy.udp.forwarder import QueueingRelay, connect_datagrams
from meshnet.proxy.udp.sockets import parse_destination, sender_from_listener
from meshnet.proxy.udp.unreachable import Unreachable

PEERS_PER_FILE = 4
"""A peer needs no socket of its own, and about a quarter of the memory."""

MAX_QUERIES, MAX_QUERIES_PER_CLIENT = 1024, 256
"""Limits on the queries that wait for a resolver. Clients repeat one that is dropped."""


class EgressRelay(QueueingRelay):
    """Needs CAP_NET_ADMIN, to ask conntrack for a datagram's destination."""

    def __init__(
        self,
        max_flows: int,
        router: Router,
        queries: Queries,
        unreachable: Unreachable,
        report: Callable[[ConnectionRecord], None] | None,
    ) -> None:
        super().__init__(min(DEFAULT_FLOWS, PEERS_PER_FILE * max_flows), None, report, max_files=max_flows)
        self._router, self._queries, self._unreachable = router, queries, unreachable
        self._waiting: Counter[str] = Counter()
        self._query_tasks: set[asyncio.Task[None]] = set()

    def timeouts(self) -> Timeouts:
        return read_timeouts()

    def _create(self, listener: socket.socket, key: tuple[Any, bytes], data: memoryview, now: float) -> Flow | None:
        """Answer a DNS query without a flow, because each has another source port and would push out real flows."""
        sender, local = endpoint_from_sockaddr(key[0]), parse_destination(key[1])
        original, group = self.find_original(sender, local), self._router.plan.groups.get(local.port)
        if original is None or group is None:
            return None
        if not self._queries.takes(group, original.destination):
            return self._start(listener, Flow("outbound", key, sender, local, *original, now, now), data)
        if len(self._query_tasks) < MAX_QUERIES and self._waiting[sender.host] < MAX_QUERIES_PER_CLIENT:
            question = Question(group, original.source, original.destination, "udp")
            self._waiting[sender.host] += 1
            task = asyncio.create_task(
                self._answer(question, bytes(data), sender_from_listener(listener, local, sender))
            )
            self._query_tasks.add(task)
            task.add_done_callback(partial(self._end_query, sender.host))
        return None

    async def _answer(self, question: Question, message: bytes, send: Send) -> None:
        if reply := await self._queries.answer(question, message):
            with contextlib.suppress(OSError):  # the client will ask again
                send(memoryview(reply))

    def _end_query(self, client: str, task: asyncio.Task[None]) -> None:
        self._query_tasks.discard(task)
        self._waiting[client] -= 1
        if not self._waiting[client]:
            del self._waiting[client]

    async def connect_flow(self, flow: Flow) -> None:
        router, group = self._router, self._router.plan.groups.get(flow.local.port)
        if group is None:
            raise NotAllowed(NO_RULE)
        route = router.route(group, flow.client, flow.destination, "udp")
        flow.host = route.name
        try:
            if route.refusal:
                raise NotAllowed(route.refusal)
            route, addresses = await router.resolve(route)
            if route.via:
                await self._connect_through_upstream(flow, route)
            else:
                self.ports.connect_directly(flow, _first_with_route(route, addresses), route.way)
        except NotAllowed as refusal:
            router.log_refusal(flow.client, f"{route} (UDP)", refusal.rule)
            raise

    async def _connect_through_upstream(self, flow: Flow, route: Route) -> None:
        try:
            upstream = self._router.upstream(route.via)
            if upstream is None or upstream.scheme != "socks5":
                raise NotAllowed(f"{route.via} is an HTTP proxy, which can't carry UDP")
            await self.ports.connect_through(
                flow, upstream, (route.host, route.destination.port), CONNECT_TIMEOUT_SECONDS, route.way
            )
        except OSError as error:
            if self._router.note_attempt(route.via, error):
                raise
            raise NotAllowed(str(error)) from error
        self._router.note_attempt(route.via, None)

    def refuse(self, flow: Flow) -> Send:
        return self._unreachable.sender(flow.local, flow.sender)

    def note_limit(self, client: Endpoint) -> None:
        self._router.usage.note_limit(client.host, "UDP peers")
        self._router.log.warn("UDP share", f"{client.host} has reached its share of the UDP peers")


def _first_with_route(route: Route, addresses: tuple[str, ...]) -> Endpoint:
    """Choose among a name's addresses. UDP can't try several, and the client has no way to fall back."""
    targets = [Endpoint(address, route.destination.port) for address in addresses]
    for target in targets if len(targets) > 1 else ():
        with contextlib.suppress(OSError, NotAllowed), connect_datagrams(target, route.way):
            return target
    return targets[0]
