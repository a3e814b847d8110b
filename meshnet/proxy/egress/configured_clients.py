"""Serve a program that is itself set to use the upstream proxy. Most proxies refuse a tunnel to their own port.

If no rule restricts the program, it is connected straight to the upstream. Otherwise the upstream would be a way around
the rules. meshnet then answers in its place, and treats the request like a connection to the site that it names.
It also answers for an upstream with a spare, because only a request that it has read can be sent to the spare.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable

from meshnet.core.compiler.intent.host import ON_LINK
from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.name_policy import NameRule, Rules
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.egress.router import CONNECT_TIMEOUT_SECONDS, BaseRouter
from meshnet.proxy.egress.state import Route
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.local_addresses import locate
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.client_address import peek_and_parse
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.relay import close_with_reset
from meshnet.proxy.upstream.connect import connect, proxy_addresses
from meshnet.proxy.wire import proxy_request, socks
from meshnet.proxy.wire.proxy_request import ProxyRequest

OpenRoute = Callable[[Route, Connection], Awaitable[socket.socket]]
"""Returns the onward socket for a route, and sets the connection's filter."""


async def open_onward(
    router: BaseRouter, events: EventStream, route: Route, connection: Connection, open_route: OpenRoute
) -> socket.socket:
    """Return the onward socket of a connection, which may be for an upstream itself. Raises NotAllowed or OSError."""
    upstream = await _find_dialled_upstream(router, route)
    if upstream is None:
        return await open_route(route, connection)
    is_restricted = any(_refuses_some_hosts(spec.rules) for spec in route.group.specs)
    is_learning = events.destinations is not None
    follows_rules = is_restricted or is_learning
    has_spare = len(route.upstreams) > 1
    if (follows_rules or has_spare) and upstream.scheme != "https":
        events.announce(connection)  # a learned policy must allow the upstream's port too
        return await _serve_request(router, route, connection, open_route, follows_rules=follows_rules)
    if not route.via:
        return await open_route(route, connection)
    if is_restricted:
        raise NotAllowed(proxy_request.UNREADABLE)
    addresses = await proxy_addresses(upstream, route.way)
    return await connect(None, upstream.host, upstream.port, addresses, CONNECT_TIMEOUT_SECONDS, way=route.way)


async def _find_dialled_upstream(router: BaseRouter, route: Route) -> ProxyAddress | None:
    if route.refusal:
        return None
    names = route.upstreams if route.via else router.plan.upstreams
    for via in names:
        upstream = router.plan.upstreams.get(via)
        if not isinstance(upstream, ProxyAddress) or upstream.port != route.destination.port:
            continue
        with contextlib.suppress(OSError):  # the attempt to use the upstream reports it
            addresses = await proxy_addresses(upstream, route.way)
            is_loopback = any(Endpoint(address, 0).may_reach_loopback for address in addresses)
            is_dialled = _stays_on_this_host(route) if is_loopback else route.host in (upstream.host, *addresses)
            if is_dialled:
                return upstream
    return None


def _stays_on_this_host(route: Route) -> bool:
    """Return whether a local program connects to this host, on any of whose addresses an upstream may listen."""
    if not route.group.is_local or route.group.is_sandbox or route.name is not None:
        return False
    return route.destination.may_reach_loopback or locate(route.host).place == "own"


def _refuses_some_hosts(rules: Rules) -> bool:
    for rule in rules:
        if rule.refuses and "tcp" in (rule.transports or ("tcp",)) and _takes_remote_hosts(rule):
            return True
        if rule.takes_every_name:
            break
    return False


def _takes_remote_hosts(rule: NameRule) -> bool:
    if rule.domains or rule.destinations.remote:
        return True
    return rule.lists_addresses and rule.destinations.listed != ON_LINK


async def _serve_request(
    router: BaseRouter, dialled: Route, connection: Connection, open_route: OpenRoute, *, follows_rules: bool
) -> socket.socket:
    request = await _read_request(connection.client_socket)
    route = router.reroute(dialled, request.host, request.port)
    if not follows_rules:  # the program has chosen the upstream for this site
        route = route._replace(decision=dialled.decision, way=dialled.way)
    route.describe(connection)
    connection.destination = route.destination
    connection.address = None if route.name else route.host
    onward = await open_route(route, connection)
    loop = asyncio.get_running_loop()
    try:
        if request.to_server and connection.filter:
            connection.filter.from_client(request.to_server)
        await loop.sock_sendall(onward, request.to_server)
        await loop.sock_sendall(connection.client_socket, request.to_client)
    except BaseException:
        close_with_reset(onward)
        raise
    connection.sent += len(request.to_server)
    return onward


async def _read_request(client: socket.socket) -> ProxyRequest:
    """Consume the client's request. Its first byte tells the protocol, because some proxies serve both on one port."""
    parse = proxy_request.parse_http_request
    first_byte = await peek_and_parse(client, lambda data: data[0] if data else None)
    if first_byte == socks.VERSION:
        client.recv(await peek_and_parse(client, proxy_request.measure_socks_greeting) or 0)
        client.send(proxy_request.SOCKS_WELCOME)
        parse = proxy_request.parse_socks_request
    request = await peek_and_parse(client, parse)
    if request is None:
        raise ConnectionError("the client closed without a request")
    client.recv(request.length)
    return request
