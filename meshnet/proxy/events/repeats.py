"""Count a refusal that was just reported instead of building its record again. Only a log needs each one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable

from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.events.event import Event

MAX_REMEMBERED = 4096
FLUSH_SECONDS = 30.0


class Repeats:
    """Counts the repeats of recently reported refusals.

    ``send`` gets a record, and the number of further refusals that were like it.
    """

    def __init__(self, send: Callable[[ConnectionRecord, int], object]) -> None:
        self._send = send
        self._records: dict[Hashable, ConnectionRecord] = {}
        self._counts: dict[Hashable, int] = {}

    def __contains__(self, event: Event) -> bool:
        return _key(event) in self._counts

    def count(self, event: Event) -> bool:
        """Count the event and return True if it is a repeat."""
        key = _key(event)
        if (count := self._counts.get(key)) is None:
            return False
        self._counts[key] = count + 1
        return True

    def remember(self, event: Event, record: ConnectionRecord) -> None:
        if not self._records:
            asyncio.get_running_loop().call_later(FLUSH_SECONDS, self.flush)
        if len(self._records) < MAX_REMEMBERED:
            self._records[_key(event)] = record
            self._counts[_key(event)] = 0

    def flush(self) -> None:
        for key, count in self._counts.items():
            if count:
                self._send(self._records[key], count)
        self._records = {}
        self._counts = {}


def _key(event: Event) -> Hashable:
    return event.host, event.server_name, event.destination, event.protocol, event.refusal_reason
