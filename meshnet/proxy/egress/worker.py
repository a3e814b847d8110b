"""The processes that serve one spec. All relay TCP, and the first one also relays UDP.

They run as a user of their own, which the rules exempt. They keep CAP_NET_ADMIN, to route like a sender. The
supervisor opens the listeners, so that connections wait while a worker restarts, and sends them with each plan.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.proxy.dns.admissions import Admissions
from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.dns.real_answers import RealAnswers
from meshnet.proxy.dns.resolver import running_resolver
from meshnet.proxy.dns.synthetic_addresses import HOLD_MINUTES, NameTable
from meshnet.proxy.egress.counts import LastingCounts, report_counts
from meshnet.proxy.egress.datagrams import EgressRelay
from meshnet.proxy.egress.dry_runs import DRY_RUN_VERSION, DryRuns
from meshnet.proxy.egress.monitor import Monitor
from meshnet.proxy.egress.outdated import reset_outdated
from meshnet.proxy.egress.plan import EgressPlan
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.egress.shared_states import exchange
from meshnet.proxy.egress.streams import EgressAdmitter
from meshnet.proxy.events.outlet import Outlet
from meshnet.proxy.health.server import REPORT_VERSION, PrivateReports
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.listener import Listener
from meshnet.proxy.runtime.board import Board
from meshnet.proxy.runtime.limits import claim_resources, fit_limits
from meshnet.proxy.runtime.privilege import CAP_NET_ADMIN, drop_privileges, forbid_new_privileges
from meshnet.proxy.runtime.workers import MAX_FDS_PER_MESSAGE, Commands, obey
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.server import Proxy
from meshnet.proxy.udp.unreachable import Unreachable

# Commands that come with descriptors. A plan follows its listeners, and comes with its file, the table of names
# and any journal of admitted addresses.
ADD_LISTENERS = b"l"
USE_PLAN = b"p"

SETTINGS = Settings(inbound_mode="none", outbound_udp_port=1, guests=True)
"""Only its limits are used."""

LATE_IMPORTS = ("meshnet.proxy.upstream.plain_http", "encodings.idna", "stringprep")
"""The proxy's user may not be able to read the folder that meshnet is installed in."""


@dataclass(frozen=True, slots=True)
class Worker:
    """One of the processes that serve a spec.

    ``index`` counts from 0 to ``count`` - 1. ``key`` is that of the table of names.
    """

    index: int
    count: int
    key: bytes
    health_socket: socket.socket | None
    outlet: Outlet
    spec: str
    counts_board: Board
    upstreams_board: Board

    def __post_init__(self) -> None:
        for name in LATE_IMPORTS:  # before the fork, so that the workers share one copy
            importlib.import_module(name)

    async def serve(self, control: socket.socket, on_unprivileged: Callable[[], None]) -> None:
        log = LimitedLog(program=f"meshnet: {self.spec}")
        events = self.outlet.open_egress_stream(self.spec)
        resources = claim_resources()
        has_udp = self.index == 0
        files = resources.files - running_resolver().reserve_files(resources.files)
        settings = fit_limits(SETTINGS, replace(resources, files=files, memory=resources.memory // self.count))
        unreachable = Unreachable() if has_udp else None
        forbid_new_privileges((CAP_NET_ADMIN,))
        drop_privileges(PROXY_ID, PROXY_ID, (CAP_NET_ADMIN,))
        on_unprivileged()
        updates = _Updates(self.key)
        first = updates.receive_first(control)
        if first is None:
            return
        router = Router(*first, log, events)
        del first  # its lists can be long
        answerer = Answerer(router.lookups)
        answerer.resolver.on_share_reached = lambda client: router.usage.note_limit(client, "lookups")
        share = partial(exchange, router.upstreams, self.upstreams_board, self.index)
        monitor = Monitor(router, answerer.resolver, share)
        proxy = Proxy(settings, report=events, log=log, admitter=partial(EgressAdmitter, router, answerer))
        relay = EgressRelay(settings.max_flows, router, answerer, unreachable, events) if unreachable else None
        count = partial(report_counts, router, answerer, proxy, relay)
        counts = LastingCounts(router, count, self.counts_board, self.index)

        def follow_admissions() -> None:
            lookups = router.lookups
            if updates.admissions is not None:
                lookups.real_answers = lookups.real_answers or RealAnswers(updates.admissions, log)
                lookups.real_answers.follow(router.plan.examples(), router.plan.group_of)

        def use_plan(fds: Sequence[int]) -> None:
            earlier = updates.sockets
            plan, router.names = updates.use_plan(fds)
            router.use(plan)
            answerer.forget()
            follow_admissions()
            proxy.listen_on(updates.streams())
            if relay is not None:
                relay.listen_on(updates.datagrams())
                relay.follow_policy()
            for sock in earlier.values():
                if sock not in updates.sockets.values():
                    sock.close()

        async def serve_all() -> None:
            work = [monitor.run(), counts.save_periodically(), proxy.serve(updates.streams())]
            if relay is not None:
                work.append(relay.serve(updates.datagrams()))
            await asyncio.gather(*work)

        def build_report() -> bytes:
            versions = {"version": REPORT_VERSION, "dry_runs": DRY_RUN_VERSION}
            return json.dumps(versions | counts.report() | monitor.report()).encode()

        follow_admissions()
        PrivateReports(
            self.health_socket, build_report, DryRuns(router, partial(reset_outdated, proxy, router)).serve
        ).start()
        commands: Commands = {ADD_LISTENERS: updates.add_listeners, USE_PLAN: use_plan}
        with contextlib.closing(events):
            await obey(control, serve_all(), log, proxy.ledger, partial(_drain, proxy, relay, updates), commands)


async def _drain(proxy: Proxy, relay: EgressRelay | None, updates: _Updates) -> None:
    """Give up all listeners, because a successor needs their ports, and wait for the open connections."""
    if relay is not None:
        relay.listen_on([])
    for sock in updates.datagrams():
        sock.close()
    await proxy.drain()


class _Updates:
    """Collects what the supervisor sends. ``sockets`` has the listeners of the current plan, by inode."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self.admissions: Admissions | None = None
        self.sockets: dict[int, socket.socket] = {}
        self._next: dict[int, socket.socket] = {}

    def receive_first(self, control: socket.socket) -> tuple[EgressPlan, NameTable] | None:
        """Wait for the first plan. Return None if the supervisor ends before."""
        while True:
            command, fds, _, _ = socket.recv_fds(control, 1, MAX_FDS_PER_MESSAGE)
            if command != ADD_LISTENERS:
                return self.use_plan(fds) if command == USE_PLAN else None
            self.add_listeners(fds)

    def add_listeners(self, fds: Sequence[int]) -> None:
        for fd in fds:
            inode = os.fstat(fd).st_ino
            if inode in self.sockets:
                os.close(fd)
                self._next[inode] = self.sockets[inode]
            else:
                self._next[inode] = socket.socket(fileno=fd)
                self._next[inode].setblocking(False)

    def use_plan(self, fds: Sequence[int]) -> tuple[EgressPlan, NameTable]:
        plan_fd, names_fd, *journal_fds = fds
        for fd in journal_fds:
            if self.admissions is None:
                self.admissions = Admissions(fd)
            else:
                os.close(fd)
        plan = EgressPlan.map(plan_fd)
        os.close(plan_fd)
        self.sockets = self._next
        self._next = {}
        return plan, NameTable(cidrs=plan.synthetic, fd=names_fd, key=self._key, hold_minutes=HOLD_MINUTES)

    def streams(self) -> list[Listener]:
        return [Listener("outbound", sock.getsockname()[1], sock) for sock in self._of_type(socket.SOCK_STREAM)]

    def datagrams(self) -> list[socket.socket]:
        return self._of_type(socket.SOCK_DGRAM)

    def _of_type(self, kind: int) -> list[socket.socket]:
        return [sock for sock in self.sockets.values() if sock.type == kind and sock.fileno() >= 0]
