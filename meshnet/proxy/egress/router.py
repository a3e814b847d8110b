"""The way from a connection's destination to its onward socket, which is the same for ``up`` and ``run``."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from meshnet.core.model.decision import Decision, Verdict
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import SenderGroup
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ports import Transport
from meshnet.proxy.dns.failures import LookupFailed, UpstreamDown
from meshnet.proxy.dns.synthetic_addresses import UNASSIGNED_ADDRESS
from meshnet.proxy.egress.state import REJECT, Route, RoutingState, blames_upstream, upstreams_of
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.sender_routing import Sender
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.upstream.connect import connect, sockets_needed
from meshnet.proxy.upstream_failures import ClosedAfterGreeting, SiteUnreachable
from meshnet.proxy.way_out import WayOut
from meshnet.proxy.wire.socks import is_name

CONNECT_TIMEOUT_SECONDS = 30.0
T = TypeVar("T")


class BaseRouter(RoutingState, abc.ABC):
    """Decides the route of a connection, and opens its onward socket.

    A subclass supplies the policy, in the words of its command, and the lookups.
    """

    @abc.abstractmethod
    def decide(self, group: SenderGroup, name: str | None, destination: Endpoint, transport: Transport, /) -> Decision:
        """Return the decision for a name, or without one for the destination's address. Raises OSError."""

    @abc.abstractmethod
    def decide_address(self, route: Route, host: str, /) -> Decision:
        """Return the decision for one address of the route's name. Raises OSError."""

    @abc.abstractmethod
    async def find_addresses(self, route: Route, name: str, way: WayOut, /) -> tuple[str, ...]:
        """Return a name's addresses, the best one first, or none if only its upstream can know. Raises OSError."""

    def route(self, group: SenderGroup, client: Endpoint, destination: Endpoint, transport: Transport) -> Route:
        """Return the route of a connection. Raises OSError."""
        host = destination.host
        name = None
        if not self.names.is_synthetic(host):
            decision = self.decide(group, None, destination, transport)
        elif name := self.names.find_name(host):
            host = name
            decision = self.decide(group, name, destination, transport)
        else:
            decision = Decision(Verdict.REJECT, refusal=UNASSIGNED_ADDRESS)
        if decision.verdict is REJECT:
            return Route(group, client, destination, transport, name, host, decision)
        sender = self._routing.identify(group, client, destination, transport)
        if decision.direct_through:
            decision = self._by_route(decision, sender, destination, transport)
        way = self.onward_way(group, sender, name, decision)
        return tuple.__new__(Route, (group, client, destination, transport, name, host, decision, way, ""))  # for speed

    def reroute(self, route: Route, host: str, port: int) -> Route:
        """Return the route from the same client to a name or an address that it has asked for. Raises OSError."""
        name = host if is_name(host) else self.names.find_name(host)
        destination = Endpoint(route.destination.host if name else host, port)
        if name is None and (destination.may_reach_loopback or locate(host).place != "remote"):
            decision = Decision(Verdict.REJECT, refusal="it is this host, link-local or multicast")
        else:
            decision = self.decide(route.group, name, destination, route.transport)
        way = self.onward_way(route.group, route.way.sender, name, decision)
        return route._replace(destination=destination, name=name, host=name or host, decision=decision, way=way)

    def _by_route(self, decision: Decision, sender: Sender | None, target: Endpoint, transport: Transport) -> Decision:
        """Return the decision without its upstream if the sender's route exempts the target from that."""
        with contextlib.suppress(OSError):  # only the upstream may have a route there
            if matches_interface(decision.direct_through, self._routing.exit(sender, target, transport).device):
                return decision._replace(via="")
        return decision

    async def resolve(self, route: Route) -> tuple[Route, tuple[str, ...]]:
        """Return the final route, and the addresses to try if it is direct. Raises NotAllowed or OSError."""
        if route.refusal:
            raise NotAllowed(route.refusal, route.decision.rejected_by)
        if route.name is None or not route.needs_lookup:
            return route, () if route.via else (route.host,)
        indirect = self.way(route.group, route.way.sender, route.name, is_indirect=True)
        addresses = await self.find_addresses(route, route.name, indirect)
        if not addresses:
            if route.decision.refusal:
                raise NotAllowed(f"{route.decision.refusal}, unless names.resolver shows that its address is allowed")
            return route, ()
        decisions = {host: self._decide_routed_address(route, host) for host in addresses}
        allowed = {host: decision for host, decision in decisions.items() if decision.verdict is Verdict.RELAY}
        host, decision = next(iter((allowed or decisions).items()))
        if not allowed:
            raise NotAllowed(decision.refusal, decision.rejected_by)
        if decision.via:  # given the name, the upstream might find an address that wasn't checked
            way = self.onward_way(route.group, route.way.sender, route.name, decision)
            final = route._replace(host=host, decision=decision, way=way, spare_host=_spare_host(host, allowed))
            return final.through(route.via) if final.upstreams == route.upstreams else final, ()
        return route, tuple(host for host, decision in allowed.items() if not decision.via)

    def _decide_routed_address(self, route: Route, host: str) -> Decision:
        decision = self.decide_address(route, host)
        if decision.direct_through:
            return self._by_route(decision, route.way.sender, Endpoint(host, route.destination.port), route.transport)
        return decision

    async def open(self, route: Route, use: Callable[[Route, tuple[str, ...]], Awaitable[T]]) -> T:
        """Call ``use`` with the result of ``resolve``, for one upstream after another until one works.

        Raises NotAllowed, or the OSError of the last upstream.
        """

        async def use_and_record(addresses: tuple[str, ...], final: Route) -> T:
            if state := self.upstreams.get(final.via):
                state.expect_answer(final.way)
            try:
                result = await _use_either_host(use, final, addresses)
            except OSError as error:
                self.note_attempt(final.via, error)
                raise
            self.note_attempt(final.via, None)
            return result

        # Each upstream does its own lookup. One that has failed would leave the name unchecked for the next.
        async def attempt(candidate: Route) -> T:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                    final, addresses = await self.resolve(candidate)
            except UpstreamDown as error:
                self.note_attempt(candidate.via, error)
                raise
            if final.upstreams == candidate.upstreams:
                return await use_and_record(addresses, final)
            return await self._try_upstreams(final, partial(use_and_record, addresses))

        return await self._try_upstreams(route, attempt)

    async def _try_upstreams(self, route: Route, attempt: Callable[[Route], Awaitable[T]]) -> T:
        if len(route.upstreams) == 1:
            return await attempt(route)
        is_udp = route.transport == "udp"
        states = {name: self.upstreams[name] for name in route.upstreams if name in self.upstreams}
        for state in states.values():  # one that is skipped must still be tested
            state.way = route.way
        *earlier, last = self.upstreams.in_order(route.upstreams, needs_udp=is_udp)
        for via in filter(states.__contains__, earlier):
            try:
                async with states[via].until_failure():
                    return await attempt(route.through(via))
            except OSError as error:
                lacks_udp = is_udp and not isinstance(error, LookupFailed)
                if not (blames_upstream(error) or lacks_udp):
                    raise
        return await attempt(route.through(last))

    async def connect(
        self, route: Route, addresses: tuple[str, ...], reserve: Callable[[int], None] = lambda _: None
    ) -> socket.socket:
        """Return a TCP socket for the result of ``resolve``. Raises NotAllowed or OSError.

        ``reserve`` first gets the number of sockets that this may take.
        """
        upstream = self.upstream(route.via)
        port = route.destination.port
        reserve(sockets_needed(upstream, port, addresses))
        may_name = partial(self.has_same_upstream, route)
        on_failure = partial(self._note_late_failure, route)
        return await connect(
            upstream, route.host, port, addresses, CONNECT_TIMEOUT_SECONDS, on_failure, route.way, may_name
        )

    def _note_late_failure(self, route: Route, error: OSError) -> None:
        if isinstance(error, SiteUnreachable):
            self.note_reply(route, error)
        else:
            self.note_attempt(route.via, error)

    def repeat(self, route: Route, group: SenderGroup) -> Route | None:
        """Return the final route of an open flow under the present rules, or None if they treat it otherwise.

        Nothing is looked up: ``route.host`` is the address in use, if that is known. Raises OSError.
        """
        fresh = self.route(group, route.client, route.destination, route.transport)
        decision = fresh.decision
        if route.name is not None and route.host != route.name and not fresh.refusal:
            decision = self._decide_routed_address(fresh, route.host)
        if fresh.name != route.name or decision.verdict is not Verdict.RELAY or route.via not in upstreams_of(decision):
            return None
        way = self.onward_way(group, fresh.way.sender, route.name, decision)
        return fresh._replace(host=route.host, decision=decision, way=way).through(route.via)

    def has_same_upstream(self, route: Route, name: str) -> bool:
        """Return whether the client could reach a name through the route's upstream, whatever its address."""
        decision = self.decide(route.group, name, route.destination, "tcp")
        return decision.verdict is Verdict.RELAY and route.via in upstreams_of(decision)


def _spare_host(host: str, allowed: dict[str, Decision]) -> str:
    """Return another address with the same decision, if any. The other family is best, as an upstream may lack one."""
    others = [other for other, decision in allowed.items() if other != host and decision == allowed[host]]
    return min(others, key=lambda other: (":" in other) == (":" in host), default="")


async def _use_either_host(
    use: Callable[[Route, tuple[str, ...]], Awaitable[T]], route: Route, addresses: tuple[str, ...]
) -> T:
    try:
        return await use(route, addresses)
    except OSError as error:
        if not route.spare_host or not isinstance(error.__cause__, SiteUnreachable | ClosedAfterGreeting):
            raise
    return await use(route._replace(host=route.spare_host), addresses)


def note_server_address(connection: Connection, upstream: socket.socket) -> None:
    """Put the address that a direct connection has reached into its log record."""
    with contextlib.suppress(OSError):  # already reset, but the server's last words are still readable
        connection.address = str(upstream.getpeername()[0])
