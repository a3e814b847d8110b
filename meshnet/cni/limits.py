"""What one call of the plugin may use: a deadline for everything it does, and memory.

A pod decides how much there is to read in its namespace, and the API server how fast it answers.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # ``signal`` itself imports ``enum``
import time

from meshnet.cni.protocol import TRY_LATER
from meshnet.model.errors import CniError, DeadlineExceeded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

MEMORY = 256 * 1024 * 1024
"""Bytes for each process: a call's own and those of the tools that it starts."""

FILE = 64 * 1024 * 1024
"""Bytes for each file: the output of a tool is one in memory."""


def refusal_of_expired(error: DeadlineExceeded) -> CniError:
    """Return the error object. Its details are the notes of those who were waiting for something."""
    return CniError(TRY_LATER, str(error), "\n".join(getattr(error, "__notes__", ())))


class Deadline:
    """A context manager that raises CniError 11 if the work inside takes longer than ``seconds``.

    The work is interrupted, and tools that it is waiting for are killed. Undoing its changes may then take ``extra``
    seconds before that is interrupted too. If the work still doesn't end, ``give_up`` is called to end the process.
    A deadline inside another one suspends it, and the time counts for both.
    """

    def __init__(
        self, what: str, seconds: float, extra: float = 3.0, give_up: Callable[[], object] | None = None
    ) -> None:
        self._what, self._seconds, self._extra = what, seconds, extra
        self._give_up = give_up
        self._alarms = 0

    def __enter__(self) -> None:
        self._handler = _signal.signal(_signal.SIGALRM, self._alarm)
        self._outer, self._start = _signal.setitimer(_signal.ITIMER_REAL, self._seconds, self._extra), time.monotonic()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        _signal.setitimer(_signal.ITIMER_REAL, 0)
        _signal.signal(_signal.SIGALRM, self._handler)
        seconds, extra = self._outer
        if seconds:
            _signal.setitimer(_signal.ITIMER_REAL, max(0.001, seconds - time.monotonic() + self._start), extra)
        if isinstance(error, DeadlineExceeded):
            raise refusal_of_expired(error) from None

    def _alarm(self, *_: object) -> None:
        self._alarms += 1
        if self._alarms > 2 and self._give_up is not None:
            self._give_up()
        raise DeadlineExceeded(f"{self._what} took longer than {self._seconds:g} s")


def postpone() -> float:
    """Return the seconds until the current deadline, 0 if there is none, and move it back by twice its extra time."""
    seconds, extra = _signal.getitimer(_signal.ITIMER_REAL)
    if seconds:
        _signal.setitimer(_signal.ITIMER_REAL, seconds + 2 * extra, extra)
    return float(seconds)


def limit_memory(memory: int = MEMORY) -> None:
    """Limit this process and all that it starts. A tool that needs more fails, Python raises MemoryError."""
    import resource

    # Not RLIMIT_AS, which counts every mapped library and locale as well. And a pod can have rules that crash a tool:
    # the core files would fill the disk.
    for kind, most in ((resource.RLIMIT_DATA, memory), (resource.RLIMIT_FSIZE, FILE), (resource.RLIMIT_CORE, 0)):
        hard = resource.getrlimit(kind)[1]
        most = most if hard == resource.RLIM_INFINITY else min(most, hard)
        resource.setrlimit(kind, (most, most))
