"""The supervisor: the one loop behind ``up``, ``watch``, ``unwrap``, ``sidecar`` and the units.

A command gives it tasks, and services or a task that adds them. The supervisor answers the signals, keeps the
services' workers running, and drains them at the end.

Each task and service compares what was asked for with what is in force (``goal.py``), and takes the step between them.
Slow steps run in children, whose ends are events of this loop. What stays unmet is published for ``status``.
"""

from __future__ import annotations

import contextlib
import gc
import math
import time
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Self

from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.own_modules import keep_own_modules
from meshnet.core.kernel.process.readable import await_readable
from meshnet.core.model.errors import MeshnetError, ToolError, describe_error
from meshnet.host.backlog import Backlog, BacklogFile, Unmet
from meshnet.proxy.connection_log import STDERR_FD
from meshnet.proxy.limited_log import protect_streams, report_dropped
from meshnet.proxy.runtime.signals import STOPS, Request, ignore_all_but_stops, read_requests, signal_pipe
from meshnet.service.goal import Clock
from meshnet.service.supervisor.events import EventHub, say
from meshnet.service.supervisor.service import DRAIN_SECONDS as DRAIN_SECONDS
from meshnet.service.supervisor.service import MAX_POLL_SECONDS as MAX_POLL_SECONDS
from meshnet.service.supervisor.service import POLL_SECONDS, Service
from meshnet.service.task import Task

DRAIN_POLL_SECONDS = 0.05
DEFERRED_POLL_SECONDS = 0.05


def prepare_process() -> None:
    """Keep a stuck or lost reader of the output, an early SIGHUP and an upgrade from stopping this command."""
    protect_streams()
    ignore_all_but_stops()
    try:
        keep_own_modules()
    except OSError as error:
        say(f"warning: cannot copy meshnet's modules, so restart it right after an upgrade: {describe_error(error)}")


class Supervisor:
    """The loop that runs services and tasks.

    It is a context manager, in which signals wait for ``run``. ``events`` gets the events of workers and tasks.
    ``stops`` has the requests to stop so far.

    With ``needs_proxies``, a proxy that lacks files or whose workers don't start is an error instead of a warning.
    """

    def __init__(
        self,
        warn: Callable[[str], None],
        events: EventHub | None = None,
        *,
        needs_proxies: bool = False,
        clock: Clock = time.monotonic,
        wait: Callable[[Iterable[int], float], list[int]] = await_readable,
    ) -> None:
        self.services: dict[Hashable, Service] = {}
        self.signals = -1
        self.stops: list[Request] = []
        self.events = events or EventHub()
        self._warn = warn
        self._writer = self.events.writer
        self._needs_proxies = needs_proxies
        self._services_due = 0.0
        self._clock = clock
        self._wait = wait
        self._dismissed: list[Service] = []
        self._backlog: BacklogFile | None = None
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self.signals = self._stack.enter_context(signal_pipe())
        self._stack.callback(self.events.finish)
        return self

    def __exit__(self, *_: object) -> None:
        with self._stack:
            self._close_all()

    def report_in(self, namespace: Namespace) -> None:
        """Let ``status`` in this namespace find what is unmet, and the number of lost events."""
        self.events.show_losses_in(namespace)
        self._backlog = BacklogFile(namespace)

    @property
    def is_settled(self) -> bool:
        """Whether every service has acted on the last change."""
        return not self._dismissed and not any(service.is_deferred for service in self.services.values())

    def unmet(self, tasks: Sequence[Task]) -> tuple[Unmet, ...]:
        """Return all that was asked for and is not in force."""
        parts: list[Task | Service] = [*tasks, *self.services.values()]
        return tuple(unmet for part in parts for unmet in part.unmet())

    def run(self, tasks: Sequence[Task], on_ready: Callable[[], None], drains_on: Sequence[Request] = STOPS) -> bool:
        """Work until a signal asks to stop or something has finished. Return whether it was a signal.

        Afterwards, the tasks and the services are closed.
        """
        try:
            with contextlib.ExitStack() as stack:
                for task in tasks:
                    stack.callback(task.close)
                self._start(tasks)
                self._publish(tasks)
                on_ready()
                stops = self._loop([*tasks, self.events])
            # A second signal means that the user won't wait.
            if len(stops) <= 1 and set(stops) <= set(drains_on):
                self._drain(tasks)
            return bool(stops)
        finally:
            self._close_all()

    def pause(self) -> bool:
        """Wait for a moment after ``run``. Return False once a second signal says that the user won't wait."""
        return len(self.stops) < 2 and self._pause_before(math.inf, ())

    def step_soon(self) -> None:
        """Let the services act on a change in this round."""
        self._services_due = 0.0

    def close(self, keys: Iterable[Hashable]) -> None:
        """End some services. An error in one doesn't keep the others running."""
        with contextlib.ExitStack() as stack:
            for key in list(keys):
                stack.callback(self.services.pop(key).close)

    def dismiss(self, key: Hashable) -> None:
        """Stop a service now, and undo the rest of it once that needs no waiting."""
        service = self.services.pop(key)
        self._dismissed.append(service)
        service.stop_workers()
        service.close_listeners()

    def _close_all(self) -> None:
        with contextlib.ExitStack() as stack:
            if self._backlog:
                stack.callback(self._backlog.close)
            while self._dismissed:
                stack.callback(self._dismissed.pop().release)
            self.close(self.services)

    def _publish(self, tasks: Sequence[Task]) -> None:
        if self._backlog:
            self._backlog.write(Backlog(self.unmet(tasks)))

    def _start(self, tasks: Sequence[Task]) -> None:
        for task in tasks:
            task.start()
        gc.freeze()  # a collection here would otherwise copy the pages that the workers share
        for service in self.services.values():
            service.step(needs_resources=self._needs_proxies, may_wait=True)
        for service in self.services.values():
            is_serving = service.workers is None or service.workers.await_answers()
            if self._needs_proxies and not is_serving:
                raise ToolError("a process of the proxy ended as it started", hint="see the lines above")

    def _loop(self, tasks: Sequence[Task]) -> list[Request]:
        """Return the requests to stop, which are none if something has finished."""
        while True:
            self._publish(tasks)
            for task in tasks:
                task.after_step()
            report_dropped()
            has_finished_task = any(task.is_finished for task in tasks)
            if has_finished_task or any(service.is_finished for service in self.services.values()):
                return []
            readers = {fd: read for task in tasks for fd, read in task.readers().items()}
            ready = self._wait([self.signals, *readers], self._next_due(tasks) - self._clock())
            if self.signals in ready and (stops := self._answer_signals(tasks)):
                return stops
            for fd in readers.keys() & ready:
                readers[fd]()
            for task in tasks:
                task.step()
            if self._services_due <= self._clock():
                self._step_services()

    def _next_due(self, tasks: Sequence[Task]) -> float:
        times = [task.due for task in tasks]
        if self.services or self._dismissed:
            times.append(self._services_due)
        return min(times, default=math.inf)

    def _step_services(self) -> None:
        for service in [service for service in self._dismissed if service.can_release()]:
            self._dismissed.remove(service)
            try:
                service.release()
            except (MeshnetError, OSError) as error:
                self._warn(f"cannot clean up after {service.name}: {describe_error(error)}")
        for service in self.services.values():
            service.step()
        pause = POLL_SECONDS if self.is_settled else DEFERRED_POLL_SECONDS
        self._services_due = self._clock() + pause

    def _answer_signals(self, tasks: Sequence[Task], *, is_draining: bool = False) -> list[Request]:
        """Do what the signals ask for, and return the requests to stop."""
        requests = read_requests(self.signals)
        stops = [request for request in requests if request in STOPS]
        self.stops += stops
        if "reopen-log" in requests or "reload" in requests:  # many logrotate files send SIGHUP
            self._reopen_log()
        if "reopen-log" in requests:
            for task in tasks:
                task.report()
        if "reload" in requests and not (stops or is_draining):
            for task in tasks:
                task.reload()
        return stops

    def _reopen_log(self) -> None:
        """Let all workers log to the file that has the log's name now."""
        if self._writer is None or self._writer.fileno() == STDERR_FD:
            return
        try:
            self._writer.reopen()
        except OSError as error:
            self._warn(f"cannot reopen the log, so the previous file stays in use: {describe_error(error)}")
            return
        for service in self.services.values():
            for workers in service.all_workers:
                workers.replace_fd(self._writer.fileno())

    def _drain(self, tasks: Sequence[Task]) -> None:
        """Wait a while for the open connections. A request to stop ends the wait.

        systemd starts a successor only after this process has ended, so new connections are taken for as long as a
        task wants that. Otherwise one long connection would have all others refused.
        """
        services = self.services.values()
        deadline = self._clock() + max((service.drain_seconds for service in services), default=0)
        while any(task.awaits_successor() for task in tasks) and any(service.is_busy() for service in services):
            if not self._pause_before(deadline, tasks):
                return
        for service in services:
            service.drain()
        while self.services and self._pause_before(deadline, tasks):
            self.close(key for key, service in self.services.items() if service.has_drained())

    def _pause_before(self, deadline: float, tasks: Sequence[Task]) -> bool:
        """Wait for a moment, and return whether the drain goes on."""
        is_signalled = self._wait([self.signals], min(DRAIN_POLL_SECONDS, deadline - self._clock()))
        if is_signalled and self._answer_signals(tasks, is_draining=True):
            return False
        return self._clock() < deadline
