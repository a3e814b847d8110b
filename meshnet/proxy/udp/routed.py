"""Keep the open UDP flows of ``up`` and ``run`` in line with the rules, the routes and the upstreams.

A socket that keeps sending recovers by itself. A flow that was refused or couldn't connect is tried again with its next
datagram, at most twice a second. When the rules change, open flows are checked again. A flow that is now rejected ends,
and a flow with a new route is reopened. A flow whose replies have stopped follows its name to a new address.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import socket
from collections.abc import Hashable
from dataclasses import dataclass

from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.egress.router import BaseRouter
from meshnet.proxy.egress.state import Route
from meshnet.proxy.events.stream import Report
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.tcp.connector import NotAllowed
from meshnet.proxy.udp.flows import Flow
from meshnet.proxy.udp.queueing import QueueingRelay
from meshnet.proxy.way_out import OWN_WAY

MOVED_AFTER_SWEEPS = 3
"""A name may have other addresses at each lookup, so a short silence must not move a flow."""


@dataclass(slots=True)
class _Carried:
    """How an open flow is carried. ``last_used`` and ``replies`` are as they were at the last sweep."""

    route: Route
    upstream: ProxyAddress | None
    next_hop: Endpoint
    route_key: Hashable
    last_used: float = 0.0
    replies: int = 0
    silent_sweeps: int = 0
    lookup: asyncio.Task[None] | None = None


class RoutedRelay(QueueingRelay):
    """A UDP relay whose open flows follow the router's decisions.

    Ends each flow that the router would now refuse or send another way. Its next datagram then starts a new one.
    """

    def __init__(
        self,
        router: BaseRouter,
        max_flows: int,
        conntrack_socket: socket.socket | None,
        report: Report,
        max_files: int | None = None,
    ) -> None:
        super().__init__(max_flows, conntrack_socket, report, max_files)
        self._router = router
        self._carried: dict[Flow, _Carried] = {}

    @abc.abstractmethod
    def group(self, flow: Flow, /) -> SenderGroup | None:
        """Return the present rules of a flow's sender. New rules are another object."""

    def note_route(self, flow: Flow, route: Route, upstream: ProxyAddress | None = None) -> None:
        """Remember the final route of a flow that has its port. Raises NotAllowed if it is already out of date."""
        port = self.ports.port_of(flow)
        assert port is not None
        try:
            next_hop = Endpoint(route.host, route.destination.port)
            next_hop = endpoint_from_sockaddr(port.sockets[0].getpeername()) if upstream else next_hop
            carried = _Carried(route, upstream, next_hop, route.way.route_key(socket.SOCK_DGRAM, next_hop))
            if self.group(flow) is not route.group and not self._is_current(flow, carried):
                raise NotAllowed("the rules changed while it was being connected")
        except (OSError, NotAllowed):
            self.ports.release(flow, keeps_port=False)
            raise
        self._carried[flow] = carried

    def follow_policy(self) -> None:
        """Judge all flows by the present rules."""
        for flow in self.table.by_key.values():
            flow.review_at = 0.0
        for flow, carried in list(self._carried.items()):
            if not self._is_current(flow, carried):
                self._end(flow)

    def sweep(self, now: float) -> None:
        super().sweep(now)
        for flow, carried in list(self._carried.items()):
            has_replies = flow.replies > carried.replies
            was_used = flow.last_used > carried.last_used
            carried.last_used = flow.last_used
            carried.replies = flow.replies
            if has_replies:
                carried.silent_sweeps = 0
            elif was_used:
                carried.silent_sweeps += 1
                self._examine(flow, carried)

    def close(self, flow: Flow) -> None:
        if (carried := self._carried.pop(flow, None)) and carried.lookup:
            carried.lookup.cancel()
        super().close(flow)

    def _end(self, flow: Flow) -> None:
        self.ports.release(flow, keeps_port=False)
        self.close(flow)

    def _is_current(self, flow: Flow, carried: _Carried) -> bool:
        try:
            group = self.group(flow)
            route = None if group is None else self._router.repeat(carried.route, group)
            if route is None or (route.via and self._router.upstream(route.via) != carried.upstream):
                return False
            carried.route = route
            return route.way.route_key(socket.SOCK_DGRAM, carried.next_hop) == carried.route_key
        except (OSError, NotAllowed):
            return False

    def _examine(self, flow: Flow, carried: _Carried) -> None:
        """Find out whether a flow that gets no replies would fare better as a new one."""
        route = carried.route
        upstreams = self._router.upstreams
        if route.way is not OWN_WAY and not self._is_current(flow, carried):
            self._end(flow)
            return
        if state := upstreams.get(route.via):
            if state.failure and not upstreams.is_failing(upstreams.in_order(route.upstreams, needs_udp=True)[0]):
                self._end(flow)
                return
            # This happens ever more rarely, because some flows never get replies.
            if carried.silent_sweeps > 1 and carried.silent_sweeps.bit_count() == 1:
                state.way = route.way
                state.is_suspect = True
        if port := self.ports.port_of(flow):
            port.watch_closely()
        has_address_of_name = route.name is not None and route.host != route.name
        seems_gone = carried.silent_sweeps >= MOVED_AFTER_SWEEPS and (flow.replies or flow.error)
        if has_address_of_name and seems_gone and (carried.lookup is None or carried.lookup.done()):
            carried.lookup = asyncio.create_task(self._follow_name(flow, route))

    async def _follow_name(self, flow: Flow, route: Route) -> None:
        """End a flow whose server has moved. Its client can't notice that, because its synthetic address stays."""
        assert route.name is not None
        way = self._router.way(route.group, route.way.sender, route.name, is_indirect=True)
        with contextlib.suppress(OSError, NotAllowed):
            addresses = await self._router.find_addresses(route, route.name, way)
            if addresses and route.host not in addresses:
                self.close(flow)
