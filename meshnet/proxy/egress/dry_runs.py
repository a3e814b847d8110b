"""Let ``verify`` ask a running worker what it does with a connection. Only root can ask, on the health socket.

The worker routes it like a real one, and opens the onward socket, but neither looks a name up nor connects. Nothing is
counted or logged, and the table of names stays as it is.

``verify`` asks about these parts of a spec:

- ``domains``, ``domainFiles``: The decision for a lookup, for TCP and for UDP. Up to four entries of each list are
  tried, each with a name below it and a near miss. A digest compares all entries.
- Addresses: Each probe that reached the proxy, and an allowed name that is given a listed address.
- ``via``: The worker must choose the upstream's URL, and must have read its password.
- ``to.interfaces``: The onward socket must be bound to one of the interfaces. A refusal, as while a VPN is down, passes
  with a note.

A dry run can add the policy rule that the client's first real connection would add.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import Callable
from functools import cached_property
from typing import NamedTuple, cast

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.sender_routes import Origin
from meshnet.core.model.decision import decide_query
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.own_proxy import DNS_PORT
from meshnet.core.model.ports import Transport
from meshnet.proxy.connection_log import error_text
from meshnet.proxy.dns.synthetic_addresses import NameTable
from meshnet.proxy.egress.lookups import Lookups
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.egress.usage import RESET_REQUEST, SUSPEND_REQUEST
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.sender_routing import Sender, SenderRouting
from meshnet.proxy.upstream.quick_connect import literal_endpoint
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire.dry_run import (
    DIRECT,
    MAX_MESSAGE_BYTES,
    REJECTED,
    Answer,
    Question,
    list_digest,
    parse_question,
)
from meshnet.proxy.wire.dry_run import DRY_RUN_VERSION as DRY_RUN_VERSION


class DryRuns:
    """Answers the dry runs that ``verify`` requests on the health socket.

    The same socket takes the request of ``--reset-connections``, which gets the result of ``reset``.
    """

    def __init__(self, router: Router, reset: Callable[[], int] = lambda: 0) -> None:
        self._router = router
        self._reset = reset
        self._tasks: set[asyncio.Task[None]] = set()

    @cached_property
    def _routing(self) -> _KnownSender:
        return _KnownSender()

    def serve(self, client: socket.socket) -> None:
        """Answer a client's questions until it closes, on a copy of its socket."""
        task = asyncio.create_task(self._converse(client.dup()))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _converse(self, client: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with client, debug.suppress(OSError, ValueError):
            client.setblocking(False)
            while message := await loop.sock_recv(client, MAX_MESSAGE_BYTES):
                answer = await self._obey(message)
                client.send(json.dumps(answer).encode())
                await asyncio.sleep(0)  # real connections go on meanwhile

    async def _obey(self, message: bytes) -> object:
        if message == RESET_REQUEST:
            return self._reset()
        if message.startswith(SUSPEND_REQUEST):
            self._router.plan.suspend(int(message.removeprefix(SUSPEND_REQUEST)))
            return True
        return await self._answer(parse_question(message))

    async def _answer(self, question: Question) -> Answer:
        group = self._router.plan.group_of(question.proxy_port, question.client)
        if group is None:
            return Answer(f"the proxy has no rules for port {question.proxy_port}")
        if question.rule:
            return Answer(list_digest(group, question.rule))
        router = _DryRouter(self._router, self._routing, question)
        try:
            return router.try_lookup(group) if question.is_lookup else await router.try_connection(group)
        except NotAllowed:
            return Answer(REJECTED)
        except OSError as error:
            return Answer(f"refused: {error_text(error)}")


class _KnownSender(SenderRouting):
    """The routing for a dry run, whose sender is given. The client has no socket that could be examined."""

    sender: Sender | None = None

    def identify(self, group: SenderGroup, client: Endpoint, original: Endpoint, transport: Transport) -> Sender | None:
        del client, original, transport
        return self.sender if group.specs_with_interfaces and self._selective_rules() else None


class _KnownAddress(NamedTuple):
    address: str

    async def addresses(self, *_: object) -> tuple[str, ...]:
        return (self.address,)


class _DryRouter(Router):
    """The running router, without the parts that remember or send."""

    def __init__(self, running: Router, routing: _KnownSender, question: Question) -> None:
        vars(self).update(vars(running))
        self.names = NameTable(cidrs=running.plan.synthetic)
        self.lookups = cast("Lookups", _KnownAddress(question.address))
        self._routing = routing
        self._question = question
        self._client = Endpoint(question.client, 0)
        source = int.from_bytes(self._client.packed) if question.arrival else None
        routing.sender = Sender(Origin(question.uid, question.arrival, source), self._client.family)

    def try_lookup(self, group: SenderGroup) -> Answer:
        name = self._question.name
        resolver = Endpoint(self._question.address, DNS_PORT)
        way = self.way(group, self._routing.identify(group, self._client, resolver, "udp"), name, is_indirect=True)
        return _open_socket(decide_query(group, name).treatment.name, way, "udp", resolver)

    async def try_connection(self, group: SenderGroup) -> Answer:
        question = self._question
        host = (
            self.names.assign_addresses(question.name)[self._client.family == 6] if question.name else question.address
        )
        route = self.route(group, self._client, Endpoint(host, question.port), question.transport)
        if route.refusal:
            return Answer(REJECTED)
        route, addresses = await self.resolve(route)
        # The answer follows from the rules, so it is the first choice even while that upstream fails.
        via = self.upstreams.suitable(route.upstreams, needs_udp=question.transport == "udp")[0]
        if (upstream := self.upstream(via)) is None:
            return _open_socket(DIRECT, route.way, question.transport, Endpoint(addresses[0], question.port))
        target = literal_endpoint(upstream.host, upstream.port)
        return _open_socket(f"via {upstream}", route.way, "tcp", target) if target else Answer(f"via {upstream}")


def _open_socket(route: str, way: WayOut, transport: Transport, target: Endpoint) -> Answer:
    try:
        with contextlib.closing(
            way.socket(socket.SOCK_STREAM if transport == "tcp" else socket.SOCK_DGRAM, target)
        ) as sock:
            return Answer(
                route, os.fsdecode(sock.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0"))
            )
    except NotAllowed as refusal:
        return Answer(route, refusal=refusal.rule)
    except OSError as error:
        return Answer(route, routing_error=f"{target.host}: {error_text(error)}")
