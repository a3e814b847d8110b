"""Serve the ``action: proxy`` and ``to.domains`` of one spec: own its listeners, and send its workers each new plan."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import os
import socket
from collections.abc import Callable

from meshnet.core.kernel import libc
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Cidr
from meshnet.host.admitted import open_journal
from meshnet.proxy.egress.usage import HEALTH_PREFIX
from meshnet.proxy.egress.worker import ADD_LISTENERS, USE_PLAN, Worker
from meshnet.proxy.events.outlet import Outlet
from meshnet.proxy.health.server import open_health_socket
from meshnet.proxy.runtime.board import Board
from meshnet.proxy.runtime.limits import require_files
from meshnet.proxy.runtime.workers import MAX_FDS_PER_MESSAGE, Workers, default_worker_count, start_worker
from meshnet.service.supervisor.early_listeners import FAMILIES as FAMILIES
from meshnet.service.supervisor.early_listeners import SOCKETS_PER_PORT, Inbox, open_port
from meshnet.service.supervisor.egress_plans import PackedPlan, Port
from meshnet.service.supervisor.listeners import ListenerSet
from meshnet.service.supervisor.name_tables import DIRECTORY, lacks_room, move_to_memory, open_table, table_key
from meshnet.service.supervisor.service import Service


class EgressService(Service):
    """The listeners and workers of one spec's egress proxy.

    A port that can't be opened is tried again, and the others are served meanwhile.
    """

    def __init__(
        self,
        namespace: Namespace,
        name: str,
        plan: PackedPlan,
        log: Callable[[str], None],
        outlet: Outlet,
        worker_count: int | None = None,
        inbox: Inbox | None = None,
    ) -> None:
        super().__init__(log, is_patient=True)
        self._namespace = namespace
        self.name = name
        self._outlet = outlet
        self._inbox = inbox or Inbox(namespace)
        self._count = worker_count or default_worker_count()
        self._plan = _outline(plan)
        self._plan_fd = open_plan_file(plan)
        self._is_sent = False
        self._counts_board = Board(self._count)
        self._upstreams_board = Board(self._count)
        self._journal_fds: list[int] = []
        self._listeners = ListenerSet(self._open_port)
        self._tables: dict[tuple[Cidr, Cidr], int] = {}

    def use(self, plan: PackedPlan) -> None:
        """Let the workers decide by another plan, from the next ``step`` on."""
        if (outline := _outline(plan)) != self._plan:
            old_fd = self._plan_fd
            self._plan_fd = open_plan_file(plan)
            self._plan = outline
            self._is_sent = False
            os.close(old_fd)

    def start(self) -> Workers:
        require_files(SOCKETS_PER_PORT * len(self._plan.ports) + self._count)
        self._update_listeners()
        self._is_sent = True  # each worker gets it after its start
        return Workers(self._count, self._start_worker)

    def maintain(self) -> None:
        self._move_full_tables()
        if self._update_listeners() or not self._is_sent:
            self._send_plan(None)
            self._is_sent = True

    def after_start(self, controls: list[socket.socket]) -> None:
        self._send_plan(controls)

    def close_listeners(self) -> None:
        self._listeners.close()

    def problems(self) -> list[str]:
        return [*super().problems(), *(error.message for error in self._listeners.errors.values())]

    def release(self) -> None:
        self.close_listeners()
        self._counts_board.close()
        self._upstreams_board.close()
        for fd in (self._plan_fd, *self._tables.values(), *self._journal_fds):
            os.close(fd)

    def _open_port(self, port: Port) -> list[socket.socket]:
        with self._namespace.entered():
            return self._inbox.take(port) or open_port(port)

    def _update_listeners(self) -> bool:
        """Open and close listeners to match the plan, and return whether any changed."""
        closed = {port.number for port in self._listeners.want(self._plan.ports)}
        if self.workers and any(port.number in closed for port in self._plan.ports):
            self._send_plan(None)  # a port moves to other addresses, and the workers still hold it
            self.workers.await_answers()
        has_opened = self._listeners.open_missing(awaits_predecessor=self._may_wait)
        return has_opened or bool(closed)

    def _start_worker(self, index: int) -> tuple[int, socket.socket]:
        # The parent opens it, so that it exists before `ready` is printed, and shows the parent's uid to its clients.
        with self._namespace.entered():
            health = open_health_socket(HEALTH_PREFIX + self.name)
        boards = self._counts_board, self._upstreams_board
        worker = Worker(index, self._count, table_key(), health, self._outlet, self.name, *boards)
        shared_fds = [*self._outlet.fds(), *(board.fd for board in boards)]
        if health:
            shared_fds.append(health.fileno())
        with health or contextlib.nullcontext():
            return start_worker(self._namespace, shared_fds, worker.serve)

    def _move_full_tables(self) -> None:
        """Move the tables of names to memory if their file system is full. Workers get them with the next plan."""
        for cidrs, fd in self._tables.items():
            if lacks_room(fd):
                self._log(
                    f"warning: {DIRECTORY} is almost full, so new names stay in memory, and a restart forgets them"
                )
                self._tables[cidrs] = move_to_memory(fd)
                self._is_sent = False

    def _send_plan(self, controls: list[socket.socket] | None) -> None:
        assert self.workers is not None
        was_sent = self._is_sent
        self._is_sent = False
        if self._plan.synthetic not in self._tables:
            self._tables[self._plan.synthetic] = open_table(self._namespace, self._plan.synthetic)
            self._move_full_tables()
        fds = [listener.fileno() for listener in self._listeners.sockets]
        if self._plan.admits and not self._journal_fds:
            self._journal_fds.append(open_journal(self._namespace))
        for start in range(0, len(fds), MAX_FDS_PER_MESSAGE):
            self.workers.send(ADD_LISTENERS, fds[start : start + MAX_FDS_PER_MESSAGE], controls)
        self.workers.send(USE_PLAN, (self._plan_fd, self._tables[self._plan.synthetic], *self._journal_fds), controls)
        self._is_sent = was_sent


def _outline(plan: PackedPlan) -> PackedPlan:
    """Return the plan with a digest in place of its data, so that the file is the only copy of long lists."""
    return dataclasses.replace(plan, data=hashlib.sha256(plan.data).digest())


def open_plan_file(plan: PackedPlan) -> int:
    """Return a read-only descriptor, so that no worker can change what the others have mapped."""
    with open(libc.memfd_create("plan"), "wb") as file:
        file.write(plan.data)
        os.fchmod(file.fileno(), 0o400)
        return os.open(f"/proc/self/fd/{file.fileno()}", os.O_RDONLY)
