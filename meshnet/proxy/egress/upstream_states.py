"""What one worker knows about its upstreams: which ones fail, and which ones ``monitor.py`` should test."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.core.model.text import printable
from meshnet.proxy.egress.usage import MAX_REASON_LENGTH
from meshnet.proxy.upstream.reach import Reach
from meshnet.proxy.upstream_failures import FailureKind
from meshnet.proxy.way_out import WayOut


class Failure(NamedTuple):
    """Why an upstream is failing, and since when.

    ``first`` and ``last`` are the times of the failures since the last success.
    """

    kind: FailureKind
    reason: str
    first: float
    last: float


class UpstreamState:
    """The health of one upstream, as a worker sees it.

    ``address`` is the reason instead if the upstream can't be used.

    ``waiting_since`` is when the first attempt since its last answer began, or 0. ``way`` is that of the last attempt,
    so that a test leaves by a route that its senders may use.
    """

    def __init__(self, address: ProxyAddress | str) -> None:
        self.address = address
        self.way: WayOut | None = None
        self.failure: Failure | None = None
        self.reach = Reach()
        self.reached_at = 0.0
        self.waiting_since = 0.0
        self.is_suspect = False
        self._deadlines: set[asyncio.Timeout] = set()

    @property
    def carries_udp(self) -> bool:
        return isinstance(self.address, str) or self.address.scheme == "socks5"

    @property
    def lacks_uplink(self) -> bool:
        return self.failure is not None and self.failure.kind == "uplink"

    def expect_answer(self, way: WayOut) -> None:
        self.way = way
        if not self.waiting_since:
            self.waiting_since = time.monotonic()

    def succeed(self) -> None:
        """Record that the upstream itself has answered."""
        self.reached_at = time.monotonic()
        self.waiting_since = 0.0
        self.is_suspect = False
        if not self.lacks_uplink:
            self.failure = None

    def fail(self, kind: FailureKind, error: BaseException) -> None:
        now = time.monotonic()
        first = self.failure.first if self.failure and self.failure.kind == kind else now
        self._set_failure(Failure(kind, printable(str(error), MAX_REASON_LENGTH), first, now))

    def review(self, other: Failure | None = None) -> None:
        """Forget a failure that a later success has ended. Take another worker's failure if it is newer and lasts."""
        if self.failure and self._has_ended(self.failure):
            self.failure = None
        if other is None or self._has_ended(other):
            return
        if self.failure is None or self.failure.last < other.last:
            self._set_failure(other)

    def _has_ended(self, failure: Failure) -> bool:
        if failure.kind == "uplink":
            return self.reach.passed_at > failure.first
        return self.reached_at > failure.last

    def _set_failure(self, failure: Failure) -> None:
        self.failure = failure
        self.waiting_since = 0.0
        self.is_suspect = False
        while self._deadlines:
            self._deadlines.pop().reschedule(0)

    @contextlib.asynccontextmanager
    async def until_failure(self) -> AsyncIterator[None]:
        """Raise TimeoutError in a waiting attempt as soon as the upstream is found to fail."""
        async with asyncio.timeout(None) as deadline:
            self._deadlines.add(deadline)
            try:
                yield
            finally:
                self._deadlines.discard(deadline)

    def report(self, now: float) -> dict[str, Any]:
        if failure := self.failure:
            # A timeout counts only once a test has confirmed it, so the reader needn't wait for more.
            return {
                "failures": [now - failure.last],
                "timed_out": False,
                "reason": failure.reason,
                "kind": failure.kind,
            }
        return {"success": now - self.reached_at} if self.reached_at else {}


class UpstreamStates(dict[str, UpstreamState]):
    """The states by the upstreams' names."""

    def follow(self, upstreams: Mapping[str, ProxyAddress | str]) -> None:
        """Take over the upstreams of a new plan. One with another address or password starts afresh."""
        for name in [name for name, state in self.items() if upstreams.get(name) != state.address]:
            del self[name]
        self.update({name: UpstreamState(address) for name, address in upstreams.items() if name not in self})

    def is_failing(self, name: str) -> bool:
        state = self.get(name)
        return state is None or state.failure is not None or isinstance(state.address, str)

    def suitable(self, names: Sequence[str], *, needs_udp: bool) -> Sequence[str]:
        """Return the names whose protocol will do. Without any, return the first, whose attempt then says why."""
        return [name for name in names if not needs_udp or name not in self or self[name].carries_udp] or names[:1]

    def in_order(self, names: Sequence[str], *, needs_udp: bool = False) -> list[str]:
        """Return the names to try, with those that fail at the end."""
        return sorted(self.suitable(names, needs_udp=needs_udp), key=self.is_failing)
