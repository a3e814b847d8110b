"""A service: the listeners of one proxy, and the workers that serve them."""

from __future__ import annotations

import abc
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from meshnet.core.model.errors import MeshnetError, ShortageError, describe_error
from meshnet.host.backlog import Unmet
from meshnet.service.goal import Clock, Goal
from meshnet.service.supervisor.listeners import HANDOVER_POLL_SECONDS as HANDOVER_POLL_SECONDS
from meshnet.service.supervisor.listeners import HANDOVER_SECONDS as HANDOVER_SECONDS

if TYPE_CHECKING:  # it imports asyncio, which a watcher without proxies has no use for
    import socket

    from meshnet.proxy.runtime.workers import Workers

POLL_SECONDS = 0.5
MAX_POLL_SECONDS = 2.0
DRAIN_SECONDS = 3.0
KEEPS_DYING = "a process of the proxy keeps ending soon after its start; its log says why"
MAX_PROBLEMS = 4
MAX_RETIRED = 16
"""The most earlier sets of workers that may still be finishing their connections."""


class NotYet(Exception):
    """A step would have to wait, as for a lock, so the supervisor repeats it shortly."""


class Service(abc.ABC):
    """Some listeners and their workers. Unless it ``is_patient``, the first ``step`` raises if it can't start.

    ``start`` is the factory of its workers. ``name`` is that of its proxy in ``status``.
    """

    name = ""
    drain_seconds = DRAIN_SECONDS
    has_connections = True
    """False if it only relays datagrams, which leave nothing to wait for."""

    def __init__(self, log: Callable[[str], None], *, is_patient: bool, clock: Clock = time.monotonic) -> None:
        self.workers: Workers | None = None
        self.is_finished = False
        self.is_deferred = False
        self._retired: list[Workers] = []
        self._log = log
        self._clock = clock
        self._is_patient = is_patient
        self._may_wait = False
        self._reported: list[str] = []
        self._goal = Goal(None, clock, MAX_POLL_SECONDS)  # to get through a step without an error

    @abc.abstractmethod
    def start(self) -> Workers:
        """Get ready to serve, and return the workers, which have not started. Raises MeshnetError or OSError."""

    @abc.abstractmethod
    def close_listeners(self) -> None: ...

    @abc.abstractmethod
    def release(self) -> None:
        """Undo everything but the workers, which have ended."""

    def maintain(self) -> None:  # noqa: B027
        """Do what is needed from time to time while it serves."""

    def can_release(self) -> bool:
        """Return whether ``release`` would finish without waiting for another process."""
        return True

    def problems(self) -> list[str]:
        """Return the reasons why it doesn't serve all that it should."""
        problems = [self._goal.problem] if self._goal.problem else []
        if self.workers is not None and self.workers.keep_dying:
            problems.append(KEEPS_DYING)
        return problems

    def unmet(self) -> list[Unmet]:
        return [Unmet(self.name, problem) for problem in self._reported]

    def before_restart(self) -> None:  # noqa: B027
        """Prepare for the successor of a worker that has died."""

    def after_start(self, controls: list[socket.socket]) -> None:  # noqa: B027
        """Send new workers what they need."""

    @property
    def all_workers(self) -> list[Workers]:
        """The current workers, and the earlier ones that still have connections."""
        if self.workers is None:
            return list(self._retired)
        return [*self._retired, self.workers]

    def step(self, *, needs_resources: bool = False, may_wait: bool = False) -> None:
        """Start what doesn't run. With ``needs_resources``, raise instead of retrying for lack of files or memory.

        A step ``may_wait`` for a lock or a port only before the command is ready.
        """
        is_resting = self.workers is None and not self._goal.is_met and not self._goal.is_due
        self._forget_retired()
        if is_resting:
            return
        self._may_wait = may_wait
        self.is_deferred = False
        try:
            self._converge()
        except NotYet:
            self.is_deferred = True
        except (MeshnetError, OSError) as error:
            is_shortage = isinstance(error, ShortageError | OSError)
            if not self._is_patient or (needs_resources and is_shortage):
                raise
            self._goal.fail(None, describe_error(error))
        else:
            self._goal.succeed(None)
        self._is_patient = True
        self._log_new_problems()

    def _converge(self) -> None:
        try:
            if self.workers is not None:
                self.maintain()
            if self.workers is None and not self.is_finished:
                self.workers = self.start()
        finally:  # a change that fails must not keep a dead worker from being replaced
            if self.workers is not None:
                self._keep_workers(self.workers)

    def _keep_workers(self, workers: Workers) -> None:
        for ending in workers.reap():
            self._log(f"warning: a process of the proxy {ending}, so another one starts")
            self.before_restart()
        if started := workers.start_missing():
            self.after_start(started)
        workers.kill_hung()

    def _forget_retired(self) -> None:
        for workers in self._retired:
            workers.reap()
            workers.kill_hung()
        self._retired = [workers for workers in self._retired if workers.controls]

    def _log_new_problems(self) -> None:
        problems = list(dict.fromkeys(self.problems()))[:MAX_PROBLEMS]
        for problem in problems:
            if problem not in self._reported:
                self._log(f"waiting: {problem}")
        self._reported = problems

    def is_busy(self) -> bool:
        """Return whether the workers may have open connections."""
        return self.has_connections and any(workers.are_busy(POLL_SECONDS) for workers in self.all_workers)

    def retire_workers(self) -> None:
        """Let the workers give up the listeners and finish their connections. The next ``step`` starts new ones."""
        if self.workers is not None and self.has_connections:
            self.workers.drain()
            self.workers.await_answers()  # so that their ports are free
            self._retired.append(self.workers)
        elif self.workers is not None:
            self.workers.stop()
        self.workers = None
        if len(self._retired) > MAX_RETIRED:
            self._retired.pop(0).stop()

    def drain(self) -> None:
        """Refuse new connections, and let the workers end once the open ones have."""
        self.close_listeners()
        if self.workers is not None:
            self.workers.drain()

    def has_drained(self) -> bool:
        for workers in self.all_workers:
            workers.reap()
        return not any(workers.controls for workers in self.all_workers)

    def stop_workers(self) -> None:
        for workers in self.all_workers:
            workers.stop()
        self.workers = None
        self._retired = []

    def close(self) -> None:
        self.stop_workers()
        self.release()
