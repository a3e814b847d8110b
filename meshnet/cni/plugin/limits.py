"""Time and memory limits for one plugin request.

They are needed because a pod can fill its namespace with any number of rules, and the API server can be slow.
"""

from __future__ import annotations

import os
import resource
import signal
import time
from collections.abc import Callable

from meshnet.cni.protocol import TRY_LATER
from meshnet.core.model.errors import CniError, DeadlineExceeded

MAX_MEMORY_BYTES = 256 * 1024 * 1024
"""Applies separately to the plugin process and to each tool that it starts."""

MAX_FILE_BYTES = 64 * 1024 * 1024
"""Also limits the output of tools, which is collected in in-memory files."""


def is_queued() -> bool:
    """Return whether other requests wait for this one to end, because memory is short. See scripts/pack/queue.h."""
    return "MESHNET_CNI_QUEUED" in os.environ


def timeout_error(error: DeadlineExceeded) -> CniError:
    """Convert an expired deadline into a CNI error. Notes attached to the exception become the error's details."""
    return CniError(TRY_LATER, str(error), "\n".join(getattr(error, "__notes__", ())))


class Deadline:
    """A context manager that raises CniError (TRY_LATER) if its body takes longer than ``seconds``.

    It uses up to three SIGALRM signals, ``grace_seconds`` apart. The first interrupts the body, which then rolls back
    its changes. The second interrupts the rollback. The third calls ``give_up``, which should exit the process.

    ``description`` names the operation in the error message. A process has only one such timer, so a nested Deadline
    takes over the timer and restores the outer deadline on exit.
    """

    def __init__(
        self, description: str, seconds: float, grace_seconds: float = 3.0, give_up: Callable[[], object] | None = None
    ) -> None:
        self._description = description
        self._seconds = seconds
        self._grace_seconds = grace_seconds
        self._give_up = give_up
        self._alarm_count = 0

    def __enter__(self) -> None:
        self._previous_handler = signal.signal(signal.SIGALRM, self._on_alarm)
        self._outer_timer = signal.setitimer(signal.ITIMER_REAL, self._seconds, self._grace_seconds)
        self._start = time.monotonic()

    def __exit__(self, error_type: object, error: BaseException | None, traceback: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, self._previous_handler)
        outer_seconds, outer_grace_seconds = self._outer_timer
        if outer_seconds:
            elapsed = time.monotonic() - self._start
            seconds_left = max(0.001, outer_seconds - elapsed)  # 0 would cancel the timer
            signal.setitimer(signal.ITIMER_REAL, seconds_left, outer_grace_seconds)
        if isinstance(error, DeadlineExceeded):
            raise timeout_error(error) from None

    def _on_alarm(self, *_: object) -> None:
        self._alarm_count += 1
        if self._alarm_count > 2 and self._give_up is not None:  # the timeout and both grace periods have passed
            self._give_up()
        raise DeadlineExceeded(f"{self._description} timed out after {self._seconds:g} s")


def extend_deadline() -> float:
    """Extend the active ``Deadline``, so that a child process that times out can still roll back its changes.

    Returns the seconds that were left before the extension, or 0 if there is no deadline.
    """
    seconds, grace_seconds = signal.getitimer(signal.ITIMER_REAL)
    if seconds:
        # Allow the child grace_seconds to roll back, and the same time again to exit.
        signal.setitimer(signal.ITIMER_REAL, seconds + 2 * grace_seconds, grace_seconds)
    return float(seconds)


def limit_memory(memory_bytes: int = MAX_MEMORY_BYTES) -> None:
    """Limit memory and file size for this process and its children.

    A tool that exceeds the memory limit fails, and Python raises MemoryError.
    """
    # RLIMIT_DATA is used because RLIMIT_AS would also count mapped libraries and locales. Core dumps are disabled
    # because a pod's rules can crash a tool, and the dumps would fill the disk.
    for kind, limit in (
        (resource.RLIMIT_DATA, memory_bytes),
        (resource.RLIMIT_FSIZE, MAX_FILE_BYTES),
        (resource.RLIMIT_CORE, 0),
    ):
        _, hard_limit = resource.getrlimit(kind)
        if hard_limit != resource.RLIM_INFINITY:
            limit = min(limit, hard_limit)
        resource.setrlimit(kind, (limit, limit))
