"""Serve ``meshnet sidecar``: hold its listeners, keep one worker on them, and follow its spec."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, NamespaceError, PermissionMissing, ToolError, describe_error
from meshnet.proxy.connection_log import RecordWriter
from meshnet.proxy.limited_log import STDOUT_FD, print_line
from meshnet.proxy.listener import Binding, open_tcp_listener, tcp_bindings
from meshnet.proxy.runtime.abandoned_namespace import find_holder, holder_of
from meshnet.proxy.runtime.handover import take_ports
from meshnet.proxy.runtime.limits import claim_resources, describe_limits, fit_limits, require_files
from meshnet.proxy.runtime.privilege import set_socket_owner
from meshnet.proxy.runtime.sidecar import CONFINED, Sidecar, all_ports
from meshnet.proxy.runtime.workers import Commands, Workers, obey, start_worker
from meshnet.proxy.settings import Settings
from meshnet.proxy.udp.listeners import open_udp_listener, udp_bindings
from meshnet.service.supervisor.events import EventHub
from meshnet.service.supervisor.service import Service
from meshnet.service.supervisor.services import Supervisor, prepare_process
from meshnet.service.task import Task

PRINT_STATS = b"p"
RETIRE = b"r"
OPENERS = {"tcp": open_tcp_listener, "udp": open_udp_listener}


def supervise_sidecar(namespace: Namespace, settings: Settings, read_again: Callable[[], Settings]) -> None:
    """Run a sidecar in ``namespace``, which the caller has entered, until it is stopped."""
    prepare_process()
    try:
        writer = None if settings.log is None else RecordWriter(settings.log)
    except OSError as error:
        raise ToolError(f"cannot open log file {settings.log}: {error.strerror}") from error
    service = SidecarService(namespace, settings, writer)
    with Supervisor(_log, EventHub(writer), needs_proxies=True) as supervisor:
        supervisor.services[service] = service
        supervisor.run([_Answers(service, read_again)], service.announce_ready, drains_on=["terminate"])
    if service.is_finished:
        raise NamespaceError("the sidecar's network namespace is gone", hint="start it again for the new one")


class SidecarService(Service):
    def __init__(self, namespace: Namespace, settings: Settings, writer: RecordWriter | None) -> None:
        super().__init__(_log, is_patient=False)
        self._namespace = namespace
        self._writer = writer
        self._holder = holder_of(namespace.ref)
        self._resources = claim_resources()
        self._settings = fit_limits(settings, self._resources)
        self.drain_seconds = settings.drain_seconds
        self._sockets: dict[Binding, socket.socket] = {}

    def start(self) -> Workers:
        bindings = _bindings(self._settings)
        require_files(len(bindings))
        take_ports(all_ports(self._settings))
        missing = [binding for binding in bindings if binding not in self._sockets]
        self._sockets |= self.open_when_free(partial(_listen, self._settings, missing))
        fds = [file.fileno() for file in (*self._sockets.values(), self._writer) if file]
        return Workers(1, lambda _: start_worker(self._namespace, fds, self._work))

    def announce_ready(self) -> None:
        print_line("ready", STDOUT_FD)
        _log(describe_limits(self._settings, self._resources))
        systemd.notify_ready()

    def use(self, settings: Settings) -> None:
        """Replace the worker if the settings differ. If a new port is taken, raise and change nothing."""
        settings = fit_limits(settings, self._resources)
        if settings == self._settings:
            return
        bindings = _bindings(settings)
        own_ports = {binding.port_key for binding in self._sockets}
        require_files(len(bindings))
        added = _listen(settings, [binding for binding in bindings if binding.port_key not in own_ports])
        self.send(RETIRE)
        self.retire_workers()
        has_same_owner = (settings.uid, settings.gid) == (self._settings.uid, self._settings.gid)
        for binding in set(self._sockets).difference(bindings if has_same_owner else ()):
            self._sockets.pop(binding).close()
        self._settings = settings
        self._sockets = self._sockets | added
        self.step()

    def send(self, command: bytes) -> None:
        if self.workers is not None:
            self.workers.send(command)

    def maintain(self) -> None:
        if self._holder is not None:
            own_pids = {os.getpid(), *(pid for workers in self.all_workers for pid in workers.pids)}
            self._holder = find_holder(self._holder, own_pids)
            if self._holder is None:
                self.is_finished = True
                self.drain_seconds = 0

    def close_listeners(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    def release(self) -> None:
        self.close_listeners()

    async def _work(self, control: socket.socket, on_unprivileged: Callable[[], None]) -> None:
        with contextlib.ExitStack() as stack:
            sidecar = Sidecar(self._settings, self._writer, stack, self._sockets)
            serving = asyncio.wait_for(await sidecar.start(), None)
            on_unprivileged()
            commands: Commands = {PRINT_STATS: lambda _: sidecar.print_stats(), RETIRE: lambda _: sidecar.retire()}
            await obey(control, serving, sidecar.tcp.log, sidecar.tcp.ledger, sidecar.drain, commands)
            if not sidecar.is_retired:
                sidecar.print_stats()


class _Answers(Task):
    """Answers SIGUSR1 with the counters, and SIGHUP by reading the spec again."""

    def __init__(self, service: SidecarService, read_again: Callable[[], Settings]) -> None:
        self._service = service
        self._read_again = read_again

    def report(self) -> None:
        self._service.send(PRINT_STATS)

    def reload(self) -> None:
        try:
            self._service.use(self._read_again())
        except (MeshnetError, OSError) as error:
            _log("warning: cannot reload, so its settings stay as they are")
            lines = error.lines() if isinstance(error, MeshnetError) else [describe_error(error)]
            for line in lines:
                _log(line)
        else:
            _log("reloaded the spec")


def _bindings(settings: Settings) -> list[Binding]:
    return [*tcp_bindings(settings), *udp_bindings(settings)]


def _listen(settings: Settings, bindings: Iterable[Binding]) -> dict[Binding, socket.socket]:
    """Open all of the listeners or none. They belong to the sidecar's user, by which the rules know its replies."""

    def open_all() -> dict[Binding, socket.socket]:
        set_socket_owner(settings.uid, settings.gid)
        with contextlib.ExitStack() as stack:
            sockets = {
                binding: stack.enter_context(OPENERS[binding.transport](settings, binding)) for binding in bindings
            }
            stack.pop_all()
        return sockets

    try:
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(open_all).result()
    except PermissionError as error:
        raise PermissionMissing(error.strerror or str(error), hint=CONFINED) from error
    except OSError as error:
        raise ToolError(error.strerror or str(error)) from error


def _log(line: str) -> None:
    print_line(f"sidecar: {line}")
