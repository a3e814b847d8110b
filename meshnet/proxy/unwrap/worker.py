"""The processes that relay the traffic. They live in the application's namespace, and keep only CAP_NET_ADMIN."""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, BinaryIO

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import Namespace, missing_capabilities
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.names import SIDECAR_ID
from meshnet.proxy.events.outlet import Outlet
from meshnet.proxy.health.server import HealthServer, open_health_socket
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import Listener
from meshnet.proxy.runtime.limits import claim_resources, fit_limits
from meshnet.proxy.runtime.privilege import CAP_NET_ADMIN, drop_privileges, forbid_new_privileges, limit_capabilities
from meshnet.proxy.runtime.workers import DRAIN as DRAIN
from meshnet.proxy.runtime.workers import HANDLED_SIGNALS as HANDLED_SIGNALS
from meshnet.proxy.runtime.workers import REPLY_SECONDS as REPLY_SECONDS
from meshnet.proxy.runtime.workers import SEND_STATS as SEND_STATS
from meshnet.proxy.runtime.workers import Workers as Workers
from meshnet.proxy.runtime.workers import obey, start_worker
from meshnet.proxy.settings import DEFAULT_FLOWS
from meshnet.proxy.tcp.server import Proxy
from meshnet.proxy.unwrap.addresses import UNTRUSTED, Addresses
from meshnet.proxy.unwrap.datagrams import UnwrapRelay
from meshnet.proxy.unwrap.framing import Framing
from meshnet.proxy.unwrap.settings import Unwrap
from meshnet.proxy.unwrap.streams import HeaderAdmitter

TRUST = b"t"
"""A command that comes with a file of the senders to believe."""


def send_trust(workers: Workers, cidrs: Sequence[Cidr]) -> None:
    """Let running workers believe other senders. They end the connections and flows of those that are gone."""
    with open(libc.memfd_create("trust"), "w+", encoding="ascii") as file:
        file.write(" ".join(map(str, cidrs)))
        file.flush()
        workers.send(TRUST, [file.fileno()])


class Worker:
    """Starts the processes that relay traffic in the application's namespace.

    ``name`` is that of the command's spec. In the file ``sessions``, one worker leaves UDP sessions for the next.
    """

    def __init__(
        self,
        unwrap: Unwrap,
        name: str,
        listeners: Sequence[socket.socket],
        outlet: Outlet,
        sessions: BinaryIO,
    ) -> None:
        self._unwrap = unwrap
        self._listeners = listeners
        self._sessions = sessions
        self._name = name
        self._health_socket: socket.socket | None = None
        self._files: list[socket.socket | BinaryIO] = [*listeners, sessions]
        self._log = LimitedLog(program="unwrap")
        self._outlet = outlet
        self._events = outlet.open_stream(warnings=self._log)

    def trust(self, cidrs: tuple[Cidr, ...]) -> None:
        """Set the senders for the processes that start from now on."""
        self._unwrap = replace(self._unwrap, trusted=cidrs)

    def start(self, namespace: Namespace) -> tuple[int, socket.socket]:
        """Fork, and return the process id and the control socket."""
        # The parent opens it, so that it exists before `ready` is printed, and shows the parent's uid to its clients.
        with namespace.entered():
            health = self._health_socket = open_health_socket(self._name)
        with health or contextlib.nullcontext():
            fds = [file.fileno() for file in (*self._files, health) if file]
            return start_worker(namespace, [*fds, *self._outlet.fds()], self._serve)

    async def _serve(self, control: socket.socket, on_unprivileged: Callable[[], None]) -> None:
        resources = claim_resources()
        share = replace(resources, memory=resources.memory // self._unwrap.workers)
        settings = fit_limits(self._unwrap.proxy_settings(), share)
        addresses = Addresses(self._unwrap, self._log)
        _drop_privileges()
        on_unprivileged()
        if self._unwrap.transport == "tcp":
            proxy = Proxy(settings, report=self._events, log=self._log, admitter=partial(HeaderAdmitter, addresses))
            listeners = [Listener("inbound", sock.getsockname()[1], sock) for sock in self._listeners]
            trust = partial(_use_trust, addresses, partial(_end_untrusted_connections, proxy))
            await self._obey(control, proxy.serve(listeners), proxy.ledger, proxy, trust)
            return
        # A closed flow opens again with its next datagram, but a forgotten client is locked out.
        framing = Framing(self._unwrap.udp_headers, max(settings.max_flows, DEFAULT_FLOWS))
        self._sessions.seek(0)
        if earlier := self._sessions.read():
            framing.load(earlier, time.monotonic())
        relay = UnwrapRelay(settings.max_flows, addresses, framing, self._events, self._log)
        trust = partial(_use_trust, addresses, partial(_end_untrusted_flows, relay))
        await self._obey(control, relay.serve(self._listeners), relay.ledger, None, trust)
        self._sessions.seek(0)
        self._sessions.write(framing.dump(time.monotonic()))
        self._sessions.truncate()

    async def _obey(
        self,
        control: socket.socket,
        serve: Coroutine[Any, Any, None],
        ledger: Ledger,
        proxy: Proxy | None,
        trust: Callable[[Sequence[int]], None],
    ) -> None:
        ports = {endpoint.port for endpoint in self._unwrap.listen}
        applications = map(self._unwrap.first_destination, self._unwrap.targets)
        HealthServer(self._health_socket, ports, {self._unwrap.transport: ledger.outcomes}, applications).start()
        await obey(control, serve, self._log, ledger, proxy.drain if proxy else None, {TRUST: trust})


def _use_trust(addresses: Addresses, end_untrusted: Callable[[Addresses], None], fds: Sequence[int]) -> None:
    (fd,) = fds
    text = os.pread(fd, os.fstat(fd).st_size, 0).decode()  # the workers share the file's position
    os.close(fd)
    addresses.trust(tuple(map(parse_cidr, text.split())))
    end_untrusted(addresses)


def _end_untrusted_connections(proxy: Proxy, addresses: Addresses) -> None:
    for connection in proxy.connections():
        if not addresses.is_trusted(connection.client.host):
            proxy.abort(connection, UNTRUSTED)


def _end_untrusted_flows(relay: UnwrapRelay, addresses: Addresses) -> None:
    for flow in list(relay.table.by_key.values()):
        if not addresses.is_trusted(flow.sender.host):
            flow.error = UNTRUSTED
            relay.close(flow)


def _drop_privileges() -> None:
    forbid_new_privileges((CAP_NET_ADMIN,))
    if not missing_capabilities(("CAP_SETUID", "CAP_SETGID")):
        with contextlib.suppress(OSError):  # a user namespace may lack that id
            drop_privileges(SIDECAR_ID, SIDECAR_ID, (CAP_NET_ADMIN,))
    limit_capabilities((CAP_NET_ADMIN,))
