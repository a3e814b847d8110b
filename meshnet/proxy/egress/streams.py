"""Relay the TCP connections that the rules give to the proxy, directly or through an upstream."""

from __future__ import annotations

import asyncio
import socket
import time
from functools import partial

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.connection_log import error_text
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.server import serve_stream
from meshnet.proxy.egress.configured_clients import open_onward
from meshnet.proxy.egress.router import CONNECT_TIMEOUT_SECONDS, note_server_address
from meshnet.proxy.egress.routes import Route, Router
from meshnet.proxy.egress.state import blames_upstream
from meshnet.proxy.listener import Listener
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr, original_destination
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.admitter import Admitter
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.hello_filter import HelloFilter
from meshnet.proxy.tcp.open_connections import LIMIT_REACHED, OpenConnections
from meshnet.proxy.upstream.connect import with_description
from meshnet.proxy.upstream.quick_connect import QuickConnects, literal_endpoint
from meshnet.proxy.upstream.socks_tunnel import start_handshake


class EgressAdmitter(Admitter):
    def __init__(self, router: Router, answerer: Answerer, connections: OpenConnections) -> None:
        super().__init__(connections)
        self._router = router
        self._answerer = answerer
        self._quick = QuickConnects(CONNECT_TIMEOUT_SECONDS)
        self._pool = connections.pools["outbound"]
        self._pool.on_limit = lambda client: router.usage.note_limit(client.host, "connections")
        self._tunnels: dict[Connection, Route] = {}
        connections.on_close = self._on_close

    async def run(self) -> None:
        await self._quick.expire_periodically()

    def admit(self, listener: Listener, client_socket: socket.socket, client: Endpoint) -> Connection:
        local = endpoint_from_sockaddr(client_socket.getsockname())
        original = original_destination(client_socket)
        was_redirected = original is not None and original[:2] not in (local[:2], client[:2])
        has_rules = self._router.plan.group_of(listener.port, client.host) is not None
        destination = original if was_redirected and has_rules else None
        return self._open.add(listener, client_socket, client, local, destination)

    def start(self, listener: Listener, connection: Connection, /) -> None:
        router = self._router
        group = router.plan.group_of(listener.port, connection.client.host)
        if group is None:
            self._open.close_with_reset(connection)
            return
        if router.lookups.takes(group, connection.destination):
            connection.kind = "lookup"
            connection.connect_task = asyncio.create_task(self._serve_queries(connection, group.port))
            return
        try:
            route = router.route(group, connection.client, connection.destination, "tcp")
        except OSError as error:
            self._open.fail(connection, error)
            return
        route.describe(connection)
        if route.name is not None:
            connection.address = None
        if route.refusal:
            connection.refusal_reason = route.refusal
            connection.rejected_by = route.decision.rejected_by
            router.find_owner(connection, group)
            self._open.close_with_reset(connection)
            return
        if router.events.log is not None:
            router.find_owner(connection, group)
        self._set_filter(connection, route)
        if route.destination.port in router.upstream_ports or not self._connect_without_task(connection, route):
            connection.connect_task = asyncio.create_task(
                self._open.connect(connection, partial(self._open_upstream, route))
            )

    def _set_filter(self, connection: Connection, route: Route) -> None:
        strict = self._router.checks_server_names(route.group)
        is_learning = self._open.events.destinations is not None
        if strict or is_learning:
            on_name = partial(self._on_server_name, connection, route)
            connection.filter = HelloFilter(on_name, strict=strict, is_learning=is_learning)

    def _connect_without_task(self, connection: Connection, route: Route) -> bool:
        """Start the connection if it needs no lookup and no more than a SOCKS handshake. A task costs as much again."""
        via = route.decision.via
        upstream = self._router.plan.upstreams.get(via)
        target: Endpoint | None
        if route.needs_lookup or route.way.confinement or (via and len(route.upstreams) > 1):
            return False
        if not via:
            target = route.destination
            steps = None
        elif upstream is None or isinstance(upstream, str) or upstream.scheme != "socks5":
            return False
        else:
            target = literal_endpoint(upstream.host, upstream.port)
            steps = start_handshake(upstream, route.host, route.destination.port)
        if target is not None:
            if via:
                self._router.note_request(route)
            done = partial(self._on_connected, route)
            self._quick.start(self._open.relay.poller, connection, target, steps, done, route.way)
        return target is not None

    def _on_connected(self, route: Route, connection: Connection, error: OSError | EOFError | None) -> None:
        if error is not None:
            upstream = self._router.plan.upstreams.get(route.via)
            failure = with_description(error, None if isinstance(upstream, str) else upstream, CONNECT_TIMEOUT_SECONDS)
            self._router.note_attempt(route.via, failure)
            self._router.note_reply(route, failure)
            self._log_failure(connection, route, failure)
            self._open.fail(connection, failure)
            return
        if state := self._router.upstreams.get(route.decision.via):
            state.succeed()
            self._note_tunnel(route, connection)
        try:
            self._open.relay.add(connection)
        except OSError as failure:
            self._open.fail(connection, failure)
            return
        if self._open.events.destinations is not None:
            self._open.events.announce(connection)

    async def _open_upstream(self, route: Route, connection: Connection) -> None:
        connection.upstream = await open_onward(self._router, self._open.events, route, connection, self._open_route)

    async def _open_route(self, route: Route, connection: Connection) -> socket.socket:
        self._set_filter(connection, route)

        async def connect(final: Route, addresses: tuple[str, ...]) -> socket.socket:
            nonlocal route
            route = final
            final.describe(connection)
            self._router.note_request(final)
            try:
                return await self._router.connect(final, addresses, partial(self._reserve, connection))
            except (OSError, NotAllowed) as error:
                self._router.note_reply(final, error)
                raise

        try:
            onward = await self._router.open(route, connect)
        except OSError as error:
            self._log_failure(connection, route, error)
            raise
        if route.via:
            self._note_tunnel(route, connection)
        else:
            self._pool.resize(connection, 2)
            note_server_address(connection, onward)
        return onward

    def _note_tunnel(self, route: Route, connection: Connection) -> None:
        self._router.note_reply(route, None)
        self._tunnels[connection] = route

    def _on_close(self, connection: Connection) -> None:
        """End any attempt to connect. For a tunnel, record whether data came back, which alone proves that it works."""
        route = self._tunnels.pop(connection, None)
        if route is None:
            self._quick.cancel(connection)
            return
        state = self._router.upstreams.get(route.via)
        if state is None or connection.refusal_reason is not None:
            return
        sent, received = self._open.relay.byte_counts(connection)
        was_unused = connection.upload_finished and not sent
        if received:
            state.reach.note_data(route.site, connection.started)
        elif not was_unused:
            state.reach.note_silence(route.site, connection.started, time.monotonic())

    def _reserve(self, connection: Connection, onward_sockets: int) -> None:
        if not self._pool.resize(connection, 1 + onward_sockets):
            raise NotAllowed(LIMIT_REACHED)

    def _log_failure(self, connection: Connection, route: Route, error: OSError) -> None:
        is_logged = route.via and blames_upstream(error) and self._router.upstreams.is_failing(route.via)
        if not is_logged:
            self.log.warn("connect", f"cannot connect {connection.client.host} -> {route}: {error_text(error)}")

    def _on_server_name(self, connection: Connection, route: Route, name: str) -> None:
        connection.server_name = name
        if self._router.checks_server_names(route.group):
            self._router.check_server_name(route, name)
        if name != route.name:
            self._open.events.announce(connection)

    def finish(self, connection: Connection, error: str | None) -> None:
        if connection.refusal_reason is None:
            self._open.finish(connection, error)
        else:
            self._open.close_with_reset(connection)

    async def _serve_queries(self, connection: Connection, port: int) -> None:
        get_asker = partial(self._router.lookups.asker, port, connection.client, connection.destination, "tcp")
        await serve_stream(connection.client_socket, connection.client.port, self._answerer, get_asker)
        connection.connect_task = None
        tcp_socket.finish_on_close(connection.client_socket)
        self._open.close(connection)
