"""Decide when the next check runs: soon after a burst of events, and less often while repairs don't last."""

from __future__ import annotations

import math

from meshnet.service.goal import FIRST_PAUSE_SECONDS as FIRST_PAUSE_SECONDS
from meshnet.service.goal import backoff
from meshnet.service.watch.event_filter import Urgency

SETTLE_SECONDS = 0.01
HOLD_SECONDS = 1.0
"""A repair that is undone sooner than this suggests a fight with another program."""

FREE_ROUNDS = 10
"""How many such repairs cause no backoff. A firewall's reload may remove the rules several times."""

MAX_FIGHT_SECONDS = 8.0
MAX_RETRY_SECONDS = 30.0
DOUBT_FACTOR = 5
MAX_CAUSES = 4

FOLLOW_UP_SECONDS = (1.0, 4.0, 16.0)
"""Pauses between more questions to an engine after a link changed. It may report a container later than the kernel."""


class Pace:
    """The schedule of the watcher's checks.

    All times are from one monotonic clock. ``due`` is when to check, and ``causes`` why.
    """

    def __init__(self) -> None:
        self.due = math.inf
        self.causes: list[str] = []
        self._not_before: dict[Urgency, float] = {"input": 0, "damage": 0, "doubt": 0}
        self._damaged_at = math.inf
        self._repaired_at = -math.inf
        self._rounds = 0
        self._failures = 0

    def request(self, now: float, cause: str, urgency: Urgency) -> None:
        if cause not in self.causes and len(self.causes) < MAX_CAUSES:
            self.causes.append(cause)
        if urgency != "input":
            self._damaged_at = min(self._damaged_at, now)
        self.due = min(self.due, max(now + SETTLE_SECONDS, self._not_before[urgency]))

    def failed(self, now: float) -> None:
        """Try again later, for the same causes."""
        self.due = now + retry_pause(self._failures)
        self._failures += 1
        self._pause(min(self.due, now + MAX_FIGHT_SECONDS))

    def checked(self, started: float, now: float, *, is_repaired: bool) -> bool:
        """Record a finished check, and return whether this starts the backing off."""
        is_undone_soon = self._damaged_at - self._repaired_at < HOLD_SECONDS
        self.due = math.inf
        self.causes = []
        self._failures = 0
        self._damaged_at = math.inf
        if not is_repaired:
            self._pause(now)
            self._not_before["doubt"] = now + min(DOUBT_FACTOR * (now - started), MAX_FIGHT_SECONDS)
            return False
        self._repaired_at = now
        self._rounds = self._rounds + 1 if is_undone_soon else 0
        excess = self._rounds - FREE_ROUNDS
        self._pause(now + backoff(excess, MAX_FIGHT_SECONDS) if excess >= 0 else now)
        return excess == 0

    def _pause(self, until: float) -> None:
        self._not_before["damage"] = self._not_before["doubt"] = until


def retry_pause(failures: int) -> float:
    """Return the seconds until the next attempt, after this many earlier failures."""
    return backoff(failures, MAX_RETRY_SECONDS)
