"""A service: the listeners of one proxy, and the workers that serve them."""

from __future__ import annotations

import abc
import errno
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from meshnet.core.model.errors import MeshnetError, ShortageError, describe_error

if TYPE_CHECKING:  # it imports asyncio, which a watcher without proxies has no use for
    import socket

    from meshnet.proxy.runtime.workers import Workers

POLL_SECONDS = 0.5
MAX_POLL_SECONDS = 2.0
DRAIN_SECONDS = 3.0
HANDOVER_SECONDS = 1.5
HANDOVER_POLL_SECONDS = 0.02
MAX_RETIRED = 16
"""So many earlier sets of workers may still be finishing their connections."""

T = TypeVar("T")


class Service(abc.ABC):
    """Some listeners and their workers. Unless it ``is_patient``, the first ``step`` raises if it can't start."""

    drain_seconds = DRAIN_SECONDS
    has_connections = True
    """False if it only relays datagrams, which leave nothing to wait for."""

    def __init__(self, log: Callable[[str], None], *, is_patient: bool) -> None:
        self.workers: Workers | None = None
        self.is_finished = False
        self._retired: list[Workers] = []
        self._log = log
        self._is_patient = is_patient
        self._last_report = ""
        self._pause = POLL_SECONDS
        self._start_at = 0.0
        self._handover_until = time.monotonic() + HANDOVER_SECONDS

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

    def before_restart(self) -> None:  # noqa: B027
        """Prepare for the successor of a worker that has died."""

    def after_start(self, controls: list[socket.socket]) -> None:  # noqa: B027
        """Send new workers what they need."""

    @property
    def all_workers(self) -> list[Workers]:
        """The current workers, and the earlier ones that still have connections."""
        return [*self._retired, *([self.workers] if self.workers else [])]

    def step(self, *, needs_resources: bool = False) -> None:
        """Start what doesn't run. With ``needs_resources``, raise instead of waiting for files or memory."""
        try:
            self._forget_retired()
            if self.workers is not None:
                self.maintain()
            if self.workers is None and not self.is_finished and time.monotonic() >= self._start_at:
                self.workers = self.start()
                self._last_report = ""
                self._pause = POLL_SECONDS
            if self.workers is not None:
                self._keep_workers(self.workers)
        except (MeshnetError, OSError) as error:
            is_shortage = isinstance(error, ShortageError | OSError)
            if not self._is_patient or (needs_resources and is_shortage):
                raise
            self.report(f"waiting: {describe_error(error)}")
            self._pause = min(self._pause * 1.1, MAX_POLL_SECONDS)
            self._start_at = time.monotonic() + self._pause - POLL_SECONDS
        self._is_patient = True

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

    def report(self, line: str) -> None:
        """Log a lasting problem once."""
        if line != self._last_report:
            self._log(line)
        self._last_report = line

    def is_busy(self) -> bool:
        """Return whether the workers may have open connections."""
        return self.has_connections and any(workers.are_busy(POLL_SECONDS) for workers in self.all_workers)

    def open_when_free(self, open_listeners: Callable[[], T]) -> T:
        """Call ``open_listeners``. A new service first gives a draining predecessor a moment to free the port."""
        while True:
            try:
                return open_listeners()
            except MeshnetError as error:
                is_taken = isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EADDRINUSE
                if not is_taken or time.monotonic() > self._handover_until:
                    raise
            time.sleep(HANDOVER_POLL_SECONDS)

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
