"""Keep the names that a client's search list makes up out of the terminal and of ``--learn``. The log has them all.

A client that wants example.org may also ask for example.org.corp.example, before or after it. Its search list is
unknown here. So such a refusal waits briefly, and is dropped if the client has asked for the shorter name too.
A single label such as "wiki" doesn't count, because then one of the longer names is the real one.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable

from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.name_policy import LOCAL_ZONES
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.dns.host_files import host_files
from meshnet.proxy.wire import dns_message as wire

SEARCH_SECONDS = 1.5
"""How far apart the queries of one search may be."""

MAX_NAMES = 4096
MAX_WAITING = 256
MAX_LABELS = 16
NAME_OFFSET = wire.HEADER.size

Lookup = tuple[str, str]
"""A client's address, and a name."""


class SearchNoise:
    """Passes refusals on to ``send``, each with its count, unless a search list has caused them."""

    def __init__(self, send: Callable[[ConnectionRecord, int], object]) -> None:
        self._send = send
        self._asked_at: dict[tuple[str, bytes], float] = {}
        self._waiting: dict[Lookup, tuple[ConnectionRecord, float]] = {}
        self._counts: Counter[Lookup] = Counter()
        self._dropped: set[Lookup] = set()

    def note_query(self, client: str, message: bytes, now: float) -> None:
        """Note a query that was refused or has an answer. If a name doesn't exist, the client needs a longer one."""
        if len(self._asked_at) >= MAX_NAMES:
            self._asked_at.clear()
        self._asked_at[client, message[NAME_OFFSET : message.find(0, NAME_OFFSET) + 1].lower()] = now

    def add(self, record: ConnectionRecord, count: int = 1) -> None:
        if record.kind != "lookup" or len(self._waiting) >= MAX_WAITING or not _shorter_names(record.host or ""):
            self._send(record, count)
            return
        lookup = _lookup_of(record)
        self._counts[lookup] += count
        if lookup not in self._waiting:
            self._waiting[lookup] = record, time.monotonic() - SEARCH_SECONDS
            asyncio.get_running_loop().call_later(SEARCH_SECONDS, self._settle, lookup)

    def add_repeats(self, record: ConnectionRecord, count: int) -> None:
        """Treat the repeats of a refusal like the refusal itself."""
        lookup = _lookup_of(record)
        if lookup in self._waiting:
            self._counts[lookup] += count
        elif lookup not in self._dropped:
            self._send(record, count)

    def flush(self) -> None:
        for lookup in list(self._waiting):
            self._settle(lookup)

    def _settle(self, lookup: Lookup) -> None:
        if lookup not in self._waiting:
            return
        record, earliest = self._waiting.pop(lookup)
        count = self._counts.pop(lookup)
        client, name = lookup
        times = (self._asked_at.get((client, wire.ptr_record(shorter))) for shorter in _shorter_names(name))
        if any(asked_at is not None and asked_at >= earliest for asked_at in times):
            if len(self._dropped) >= MAX_NAMES:
                self._dropped.clear()
            self._dropped.add(lookup)
        else:
            self._dropped.discard(lookup)
            self._send(record, count)


def _lookup_of(record: ConnectionRecord) -> Lookup:
    return record.client.rpartition(":")[0].strip("[]"), record.host or ""


def _shorter_names(name: str) -> list[str]:
    """Return the names that a search list may have extended to this one. example.com.au has none."""
    labels = name.split(".")
    if not 2 < len(labels) <= MAX_LABELS or normalise_host_name(name) is None:
        return []
    may_be_search_domain = labels[-1] in LOCAL_ZONES or labels[-1] in host_files().search_domains
    longest = len(labels) - (1 if may_be_search_domain else 2)
    return [".".join(labels[:count]) for count in range(2, longest + 1)]
