"""Serve ``meshnet sidecar``: hold its listeners, keep one worker on them, and follow its spec."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from meshnet.core.kernel import systemd
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, NamespaceError, PermissionMissing, ToolError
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
from meshnet.service.reloads import Reloads
from meshnet.service.supervisor.events import EventHub
from meshnet.service.supervisor.listeners import ListenerSet
from meshnet.service.supervisor.service import Service
from meshnet.service.supervisor.services import Supervisor, prepare_process
from meshnet.service.watch.forked_job import Failed, Runner

PRINT_STATS = b"p"
RETIRE = b"r"
OPENERS = {"tcp": open_tcp_listener, "udp": open_udp_listener}


def supervise_sidecar(
    namespace: Namespace, settings: Settings, read_again: Callable[[], Settings], path: str = ""
) -> None:
    """Run a sidecar in ``namespace``, which the caller has entered, until it is stopped. ``path`` names its spec."""
    prepare_process()
    try:
        writer = None if settings.log is None else RecordWriter(settings.log)
    except OSError as error:
        raise ToolError(f"cannot open log file {settings.log}: {error.strerror}") from error
    service = SidecarService(namespace, settings, writer)
    with Supervisor(_log, EventHub(writer), needs_proxies=True) as supervisor:
        supervisor.services[service] = service
        supervisor.report_in(namespace)
        supervisor.run([_Answers(service, read_again, path)], service.announce_ready, drains_on=["terminate"])
    if service.is_finished:
        raise NamespaceError("the sidecar's network namespace is gone", hint="start it again for the new one")


class SidecarService(Service):
    """The listeners and the one worker of ``meshnet sidecar``."""

    def __init__(self, namespace: Namespace, settings: Settings, writer: RecordWriter | None) -> None:
        super().__init__(_log, is_patient=False)
        self._namespace = namespace
        self._writer = writer
        self._holder = holder_of(namespace.ref)
        self._resources = claim_resources()
        self._settings = fit_limits(settings, self._resources)
        self.drain_seconds = settings.drain_seconds
        self._newest_settings = self._settings
        self._listeners: ListenerSet[Binding] = ListenerSet(lambda binding: [_listen(self._newest_settings, binding)])

    def start(self) -> Workers:
        bindings = _bindings(self._settings)
        require_files(len(bindings))
        take_ports(all_ports(self._settings))
        self._listeners.want(bindings)
        self._listeners.open_missing(awaits_predecessor=self._may_wait)
        if not self._is_patient or not self._listeners.by_key:
            self._listeners.require_all()
        fds = [file.fileno() for file in (*self._listeners.sockets, self._writer) if file]
        return Workers(1, lambda _: start_worker(self._namespace, fds, self._work))

    def announce_ready(self) -> None:
        print_line("ready", STDOUT_FD)
        _log(describe_limits(self._settings, self._resources))
        systemd.notify_ready()

    def use(self, settings: Settings) -> None:
        """Replace the worker if the settings differ. A port that is taken is retried on its own."""
        settings = fit_limits(settings, self._resources)
        if settings == self._settings:
            return
        added = self._open_new_ports(settings)
        self.retire_workers()
        has_same_owner = (settings.uid, settings.gid) == (self._settings.uid, self._settings.gid)
        if not has_same_owner:
            self._listeners.want(added)
        self._settings = settings
        self.step()

    def _open_new_ports(self, settings: Settings) -> list[Binding]:
        """Open and return the listeners on ports that the running worker doesn't hold.

        If a listener would move to a port that is taken, raise and open none, because the rules still use the old one.
        """
        bindings = _bindings(settings)
        require_files(len(bindings))
        current = list(self._listeners.by_key)
        own_ports = {binding.port_key for binding in current}
        added = [binding for binding in bindings if binding.port_key not in own_ports]
        self._newest_settings = settings
        self._listeners.want([*current, *added])
        self._listeners.open_missing()
        if own_ports <= {binding.port_key for binding in bindings}:
            return added
        try:
            self._listeners.require_all()
        except MeshnetError:
            self._newest_settings = self._settings
            self._listeners.want(current)
            raise
        return added

    def send(self, command: bytes) -> None:
        if self.workers is not None:
            self.workers.send(command)

    def retire_workers(self) -> None:
        self.send(RETIRE)
        super().retire_workers()

    def problems(self) -> list[str]:
        return [*super().problems(), *(error.message for error in self._listeners.errors.values())]

    def maintain(self) -> None:
        if self._listeners.open_missing():
            self.retire_workers()  # a worker gets its listeners when it starts
        if self._holder is not None:
            own_pids = {os.getpid(), *(pid for workers in self.all_workers for pid in workers.pids)}
            self._holder = find_holder(self._holder, own_pids)
            if self._holder is None:
                self.is_finished = True
                self.drain_seconds = 0

    def close_listeners(self) -> None:
        self._listeners.close()

    def release(self) -> None:
        self.close_listeners()

    async def _work(self, control: socket.socket, on_unprivileged: Callable[[], None]) -> None:
        with contextlib.ExitStack() as stack:
            sockets = {binding: sock for binding, (sock,) in self._listeners.by_key.items()}
            sidecar = Sidecar(self._settings, self._writer, stack, sockets)
            serving = asyncio.wait_for(await sidecar.start(), None)
            on_unprivileged()
            commands: Commands = {PRINT_STATS: lambda _: sidecar.print_stats(), RETIRE: lambda _: sidecar.retire()}
            await obey(control, serving, sidecar.tcp.log, sidecar.tcp.ledger, sidecar.drain, commands)
            if not sidecar.is_retired:
                sidecar.print_stats()


class _Answers(Reloads[None]):
    """Answers SIGUSR1 with the counters, and SIGHUP by reading the spec again."""

    def __init__(self, service: SidecarService, read_again: Callable[[], Settings], path: str) -> None:
        super().__init__([service.name], [path], Runner())  # it takes no lock, and opens this process's listeners
        self._service = service
        self._read_again = read_again

    def report(self) -> None:
        self._service.send(PRINT_STATS)

    def attempt(self) -> None:
        self._service.use(self._read_again())

    def log_failure(self, failure: Failed, /) -> None:
        _log("warning: cannot reload, so its settings stay as they are")
        for line in (failure.message, *failure.details):
            _log(line)

    def on_success(self, _result: None, /) -> None:
        _log("reloaded the spec")


def _bindings(settings: Settings) -> list[Binding]:
    return [*tcp_bindings(settings), *udp_bindings(settings)]


def _listen(settings: Settings, binding: Binding) -> socket.socket:
    """Open a listener that belongs to the sidecar's user, by which the rules know its replies."""

    def open_as_owner() -> socket.socket:
        set_socket_owner(settings.uid, settings.gid)
        return OPENERS[binding.transport](settings, binding)

    try:
        with ThreadPoolExecutor(1) as thread:  # the ids change only for that thread
            return thread.submit(open_as_owner).result()
    except PermissionError as error:
        raise PermissionMissing(error.strerror or str(error), hint=CONFINED) from error
    except OSError as error:
        raise ToolError(error.strerror or str(error)) from error


def _log(line: str) -> None:
    print_line(f"sidecar: {line}")
