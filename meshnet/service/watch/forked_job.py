"""Run slow steps in children, so that the supervisor waits for no lock, holds no long list and survives a crash."""

from __future__ import annotations

import os
import pickle
import signal
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from meshnet.core.kernel.process.run import NO_TIMEOUT, ChildProcess, start_job
from meshnet.core.model.errors import MeshnetError, ToolError, describe_error
from meshnet.proxy.limited_log import STDERR_FD

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of a job that raised an error or crashed."""

    message: str
    details: tuple[str, ...] = ()

    @staticmethod
    def of(error: MeshnetError | OSError) -> Failed:
        if isinstance(error, MeshnetError):
            message, *details = error.lines()
            return Failed(message, tuple(details))
        return Failed(describe_error(error))


class Runner:
    """Runs one job at a time, and passes its result to a function. This base class runs it in place."""

    @property
    def is_busy(self) -> bool:
        return False

    def start(self, job: Callable[[], T], on_done: Callable[[T | Failed], None]) -> None:
        on_done(_attempt(job))

    def readers(self) -> Mapping[int, Callable[[], None]]:
        """Return the descriptor that announces the job's end, with the function that delivers its result."""
        return {}

    def finish(self) -> None:
        """Wait for the job, if there is one, and deliver its result."""

    def close(self) -> None:
        """Wait for the job, which may be halfway through a change of the rules, and discard its result."""


class ForkRunner(Runner):
    """Runs each job in a child, which inherits neither ``private_fds`` nor any socket but ``shared_sockets``."""

    def __init__(self) -> None:
        self.private_fds: Collection[int] = ()
        self.shared_sockets: Collection[int] = ()
        self._child: ChildProcess | None = None
        self._on_done: Callable[[Any], None] = _discard

    @property
    def is_busy(self) -> bool:
        return self._child is not None

    def start(self, job: Callable[[], T], on_done: Callable[[T | Failed], None]) -> None:
        assert self._child is None
        self._on_done = on_done
        try:
            self._child = start_job("its process", partial(self._work, job), timeout=NO_TIMEOUT)
        except (MeshnetError, OSError) as error:
            on_done(Failed.of(error))

    def readers(self) -> Mapping[int, Callable[[], None]]:
        return {self._child.fileno(): self.finish} if self._child else {}

    def finish(self) -> None:
        child = self._child
        if child is None:
            return
        self._child = None
        result = _attempt(lambda: pickle.loads(child.job_result()))  # noqa: S301 (our child's)
        self._on_done(result)

    def close(self) -> None:
        self._on_done = _discard
        self.finish()

    def _work(self, job: Callable[[], object]) -> bytes:
        signal.set_wakeup_fd(-1)
        os.setsid()  # Ctrl-C must not stop the tools halfway
        # A listener that the supervisor closes must not stay open here. Objects refer to the numbers, which stay.
        sockets = {int(path.name) for path in Path("/proc/self/fd").iterdir() if path.is_socket()}
        null = os.open(os.devnull, os.O_RDWR)
        for fd in sockets.difference(self.shared_sockets).union(self.private_fds):
            if STDERR_FD < fd < os.sysconf("SC_OPEN_MAX"):
                os.dup2(null, fd, inheritable=False)
        return pickle.dumps(_attempt(job))


def run_apart(job: Callable[[], T], *, private_fd: int = -1) -> T:
    """Wait for a job in a child, and return its result. Raises ToolError if it fails."""
    results: list[T | Failed] = []
    runner = ForkRunner()
    runner.private_fds = [private_fd]
    runner.start(job, results.append)
    runner.finish()
    (result,) = results
    if isinstance(result, Failed):
        raise ToolError(result.message)
    return result


def _attempt(job: Callable[[], T]) -> T | Failed:
    try:
        return job()
    except (MeshnetError, OSError) as error:
        return Failed.of(error)


def _discard(_result: object) -> None:
    """Ignore the result of a job."""
