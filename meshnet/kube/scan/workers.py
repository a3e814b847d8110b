"""Run one function on many items, each in a process of its own, so that a hang or a crash costs only that item."""

from __future__ import annotations

import contextlib
import math
import os
import select
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

from meshnet.core.kernel.process.run import ChildProcess, SignalsBlocked, start_job
from meshnet.core.model.errors import ToolError

T = TypeVar("T")

MAX_BUSY = 4
MAX_WORKERS = 16
POLL_SECONDS = 0.25
STOP_SECONDS = 1.0
MAX_OUTPUT_BYTES = 16 << 20


@dataclass(slots=True)
class _Worker(Generic[T]):
    item: T
    process: ChildProcess
    started: float = field(default_factory=time.monotonic)

    def is_stalled(self) -> bool:
        """Return whether it has been waiting for something other than a CPU, and another worker may as well start."""
        if time.monotonic() - self.started < 2 * POLL_SECONDS:
            return False
        return Path(f"/proc/{self.process.pid}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"R"

    def kill_group(self) -> None:
        """Kill the worker and its tools, unless it has been reaped and its id may be another's."""
        if self.process.pid:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)

    def outcome(self) -> tuple[str, str]:
        """Return (the result, "") or ("", what went wrong) for a worker that has exited."""
        try:
            output = self.process.job_result()
        except ToolError:
            return "", "the check crashed, or ran out of memory"
        return ("", "the result is too large") if len(output) > MAX_OUTPUT_BYTES else (output.decode(), "")


def run_isolated(work: Callable[[T], str], items: Sequence[T], seconds: float) -> Iterator[tuple[T, str, str]]:
    """Yield (item, its result, "") or (item, "", the reason why there is none), as the items finish."""
    max_busy = min(MAX_BUSY, len(os.sched_getaffinity(0)) + 1)
    waiting = list(reversed(items))
    workers: list[_Worker[T]] = []
    try:
        while waiting or workers:
            busy_count = sum(not worker.is_stalled() for worker in workers)
            for _ in range(min(len(waiting), max_busy - busy_count, MAX_WORKERS - len(workers))):
                with SignalsBlocked():
                    workers.append(_start(work, waiting.pop(), seconds))
            exited, _, _ = select.select([worker.process for worker in workers], [], [], POLL_SECONDS)
            now = time.monotonic()
            for worker in [worker for worker in workers if worker.process in exited or now - worker.started > seconds]:
                worker.kill_group()
                outcome = worker.outcome() if worker.process in exited else ("", f"timed out after {seconds:g} s")
                worker.process.stop(STOP_SECONDS)
                workers.remove(worker)
                yield worker.item, *outcome
    finally:
        for worker in workers:
            worker.kill_group()
            worker.process.stop(STOP_SECONDS)


def _start(work: Callable[[T], str], item: T, seconds: float) -> _Worker[T]:
    def job() -> bytes:
        os.setpgid(0, 0)
        null = os.open(os.devnull, os.O_RDWR)
        for stream in range(3):  # a child that can't be killed must not keep the caller's pipes open
            os.dup2(null, stream)
        signal.signal(signal.SIGALRM, lambda *_: os.killpg(0, signal.SIGKILL))
        signal.alarm(math.ceil(seconds) + 1)  # in case the parent is killed
        return work(item).encode()[: MAX_OUTPUT_BYTES + 1]

    process = start_job("the check", job, timeout=seconds)
    with contextlib.suppress(ProcessLookupError):
        os.setpgid(process.pid, process.pid)  # the child does this too, and either may be first
    return _Worker(item, process)
