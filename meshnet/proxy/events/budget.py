"""Limit the work that a client can cause by being refused."""

from __future__ import annotations

import time

from meshnet.proxy.events.event import Event

REFUSALS_PER_SECOND = 100
REFUSALS_AT_ONCE = 5000
RESERVED_CLIENTS = 16
RESERVED_DESTINATIONS = 4


class TokenBucket:
    """Allows ``burst`` units at once, and ``rate`` more each second."""

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst_seconds = burst / rate
        self._empty_until = time.monotonic() - self._burst_seconds

    def has_room(self) -> bool:
        return time.monotonic() >= self._empty_until

    def spend(self, units: float = 1) -> None:
        self._empty_until = max(self._empty_until, time.monotonic() - self._burst_seconds) + units / self._rate


class RefusalBudget(TokenBucket):
    """Limits the rate at which refusals are reported.

    During a flood, each client can still report a few destinations a second, so that one can't hide another.
    """

    def __init__(self) -> None:
        super().__init__(REFUSALS_PER_SECOND, REFUSALS_AT_ONCE)
        self._reserve: dict[tuple[str, int | None], set[object]] = {}
        self._reserve_until = 0.0

    def admits(self, event: Event) -> bool:
        now = time.monotonic()
        if now >= self._empty_until:
            self.spend()
            return True
        if now >= self._reserve_until:
            self._reserve = {}
            self._reserve_until = now + 1
        client = (event.client.host, event.uid)
        destination = event.host or event.destination
        reported = self._reserve.get(client)
        if reported is None and len(self._reserve) < RESERVED_CLIENTS:
            reported = self._reserve[client] = set()
        if reported is None or len(reported) >= RESERVED_DESTINATIONS or destination in reported:
            return False
        reported.add(destination)
        return True
