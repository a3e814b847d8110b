"""What was asked for, what is in force, and the one rule for retrying the step between them."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")
Clock = Callable[[], float]
"""Returns seconds that never go back, like ``time.monotonic``."""

FIRST_PAUSE_SECONDS = 0.25
MAX_PAUSE_SECONDS = 10.0
MAX_DOUBLINGS = 16


def backoff(failures: int, limit: float) -> float:
    """Return the seconds until the next attempt, after this many earlier failures."""
    return min(FIRST_PAUSE_SECONDS * (1 << min(failures, MAX_DOUBLINGS)), limit)


class Goal(Generic[T]):
    """A wanted value and the value in force. While they differ, an attempt is due, at once or after a pause.

    ``problem`` says why the last attempt failed, and is empty once the goal is met.
    """

    def __init__(self, in_force: T, clock: Clock, max_pause: float = MAX_PAUSE_SECONDS) -> None:
        self.wanted = in_force
        self.in_force = in_force
        self.problem = ""
        self._clock = clock
        self._max_pause = max_pause
        self._failures = 0
        self._not_before = 0.0

    @property
    def is_met(self) -> bool:
        # A failed attempt may have done half of its work, so asking for the old value again needs a step too.
        return self.wanted == self.in_force and not self.problem

    @property
    def due(self) -> float:
        """The time of the next attempt."""
        return math.inf if self.is_met else self._not_before

    @property
    def is_due(self) -> bool:
        return self.due <= self._clock()

    @property
    def is_retry(self) -> bool:
        """Whether an attempt for the wanted value has failed."""
        return self._failures > 0

    def want(self, value: T) -> None:
        """Ask for a value. A new one is tried at once."""
        if value != self.wanted:
            self.wanted = value
            self._failures = 0
            self._not_before = 0.0

    def succeed(self, attempted: T) -> None:
        self.in_force = attempted
        self.problem = ""
        self._failures = 0
        self._not_before = 0.0

    def fail(self, attempted: T, problem: str) -> bool:
        """Record a failed attempt. Return whether it is worth logging, because it doesn't repeat the last one."""
        is_news = not self.is_retry or problem != self.problem
        self.problem = problem
        if attempted == self.wanted:
            self.retry_in(backoff(self._failures, self._max_pause))
            self._failures += 1
        return is_news

    def retry_in(self, seconds: float) -> None:
        self._not_before = self._clock() + seconds
