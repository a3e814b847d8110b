"""Pass each event of one process to its readers. A record is built only if one of them wants it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from meshnet.proxy.connection_log import ConnectionRecord, build_record
from meshnet.proxy.events.budget import RefusalBudget
from meshnet.proxy.events.event import Event
from meshnet.proxy.health.reasons import note_reason
from meshnet.proxy.limited_log import LimitedLog

if TYPE_CHECKING:
    from meshnet.proxy.events.repeats import Repeats
    from meshnet.proxy.events.search_noise import SearchNoise

Reader = Callable[[ConnectionRecord], object]


class EventStream:
    """Passes each event of one process to its readers.

    Every reader is optional. ``spec`` owns the rules whose labels name no other spec.

    Attributes:
        counters: Gets every event, even during a flood.
        log: Gets the record of every event.
        refusals: Gets the record of each refusal.
        destinations: Gets the record of allowed traffic as soon as it starts, and again when it ends.
        warnings: Prints refusals by their reason, for a proxy that has no rules about destinations.
        budget: Limits the records of refusals. ``on_lost`` counts the others.
        repeats: Without a log, it counts the refusals that repeat a recent one.
        search_noise: Holds back the refused lookups that a search list may have caused.
        find_owner: Fills in the user and the program of a local client.
    """

    def __init__(self, log: Reader | None = None, *, spec: str = "", warnings: LimitedLog | None = None) -> None:
        self.log = log
        self.warnings = warnings
        self._spec = spec
        self.counters: Callable[[Event], None] | None = None
        self.refusals: Reader | None = None
        self.destinations: Reader | None = None
        self.budget: RefusalBudget | None = None
        self.repeats: Repeats | None = None
        self.search_noise: SearchNoise | None = None
        self.on_lost: Callable[[int], None] = lambda _count: None
        self.find_owner: Callable[[Event], None] | None = None

    def identify(self, event: Event) -> None:
        """Find the owner of a client's socket if a reader will show it. Call this before the client gets an answer."""
        if self.find_owner is None or (self.log is None and event.uid is not None):
            return
        if self.repeats is not None and event in self.repeats:
            return
        has_budget = self.budget is None or self.budget.has_room()
        is_read = has_budget if event.refusal_reason else self.log is not None
        if is_read:
            self.find_owner(event)

    def announce(self, event: Event) -> None:
        """Tell the readers that can't wait for its end that allowed traffic has started, or has met an error."""
        if event.error:
            note_reason(event.protocol, event.client, event.error)
        elif self.destinations is not None and event.refusal_reason is None:
            self.destinations(build_record(event, self._spec))

    def publish(self, event: Event, summary: str = "") -> None:
        """Report an event that is over. ``summary`` replaces a reason that quotes the client in ``warnings``."""
        if self.counters is not None:
            self.counters(event)
        if event.refusal_reason is not None:
            self._publish_refusal(event, event.refusal_reason, summary)
            return
        if event.error:
            self.announce(event)
        if self.log is not None or self.destinations is not None:
            self._deliver(event, self.destinations)

    def _publish_refusal(self, event: Event, reason: str, summary: str) -> None:
        if event.kind == "connection":
            note_reason(event.protocol, event.client, reason)
        if self.warnings is not None:
            form = "dropped a datagram from {} to {}: {}" if event.protocol == "udp" else "refused {} -> {}: {}"
            self.warnings.warn(summary or reason, form.format(event.real_client, event.destination, summary or reason))
        if self.log is None and self.refusals is None:
            return
        if self.repeats is not None and self.repeats.count(event):
            return
        if self.budget is not None and not self.budget.admits(event):
            self.on_lost(1)
            return
        record = self._deliver(event, self.refusals)
        if self.repeats is not None:
            self.repeats.remember(event, record)

    def close(self) -> None:
        if self.repeats is not None:
            self.repeats.flush()
        if self.search_noise is not None:
            self.search_noise.flush()

    def _deliver(self, event: Event, reader: Reader | None) -> ConnectionRecord:
        record = build_record(event, self._spec)
        if self.log is not None:
            self.log(record)
        if reader is not None:
            reader(record)
        return record


Report = EventStream | Reader | None
"""A proxy's stream, or only its log."""


def as_stream(report: Report, warnings: LimitedLog | None = None) -> EventStream:
    return report if isinstance(report, EventStream) else EventStream(report, warnings=warnings)
