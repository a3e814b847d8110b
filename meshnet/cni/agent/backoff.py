"""The delays between failed requests to the API server."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

# The same as in client-go.
FIRST_SECONDS = 0.8
MAX_SECONDS = 30.0
MIN_WATCH_SECONDS = 300


def watch_seconds() -> int:
    """Return a random duration for a watch, so that the nodes renew theirs at different times."""
    return random.SystemRandom().randrange(MIN_WATCH_SECONDS, 2 * MIN_WATCH_SECONDS)


def spread(seconds: float) -> float:
    """Return a delay that is up to a quarter shorter, so that nodes which started together drift apart."""
    return seconds * random.SystemRandom().uniform(0.75, 1)


class Backoff:
    """A delay that doubles with each failure. A random part keeps the nodes from all retrying at once."""

    def __init__(self, first_seconds: float = FIRST_SECONDS, clock: Callable[[], float] = time.monotonic) -> None:
        self._first_seconds = first_seconds
        self._clock = clock
        self.reset()

    def reset(self) -> None:
        self._seconds = self._first_seconds
        self._retry_at: float | None = None

    def record_failure(self) -> float:
        """Return how many seconds to wait before the next attempt."""
        delay = self._seconds * random.SystemRandom().uniform(1, 2)
        self._seconds = min(2 * self._seconds, MAX_SECONDS)
        self._retry_at = self._clock() + delay
        return delay

    def is_over(self) -> bool:
        """Return whether the last delay has passed."""
        return self._retry_at is None or self._clock() >= self._retry_at
