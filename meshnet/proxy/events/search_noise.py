"""Keep the names that a client's search list makes up out of the terminal and of ``--learn``. The log has them all.

A client that wants example.org may also ask for example.org.corp.example, before or after it. Its search list is
unknown here. So such a refusal waits briefly, and is dropped if the client has asked for the shorter name too.

For a single label such as "wiki", one of the longer names is the real one. Their refusals are dropped only if the
client then gets an answer further along this host's search list. Any two domains can have a "www".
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
        self._answered_at: dict[tuple[str, bytes], float] = {}
        self._waiting: dict[Lookup, tuple[ConnectionRecord, float]] = {}
        self._counts: Counter[Lookup] = Counter()
        self._dropped: set[Lookup] = set()

    def note_query(self, client: str, message: bytes, now: float, *, is_refused: bool = False) -> None:
        """Note a query that was refused or has an answer. If a name doesn't exist, the client needs a longer one."""
        if len(self._asked_at) >= MAX_NAMES:
            self._asked_at.clear()
            self._answered_at.clear()
        key = client, message[NAME_OFFSET : message.find(0, NAME_OFFSET) + 1].lower()
        self._asked_at[key] = now
        if not is_refused:
            self._answered_at[key] = now

    def add(self, record: ConnectionRecord, count: int = 1) -> None:
        name = record.host or ""
        may_wait = record.kind == "lookup" and len(self._waiting) < MAX_WAITING
        if not may_wait or not (_shorter_names(name) or _later_names(name)):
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
        times = [self._asked_at.get((client, wire.ptr_record(shorter))) for shorter in _shorter_names(name)]
        times += [self._answered_at.get((client, wire.ptr_record(later))) for later in _later_names(name)]
        if any(asked_at is not None and asked_at >= earliest for asked_at in times):
            if len(self._dropped) >= MAX_NAMES:
                self._dropped.clear()
            self._dropped.add(lookup)
        else:
            self._dropped.discard(lookup)
            self._send(record, count)


def _lookup_of(record: ConnectionRecord) -> Lookup:
    return record.client.rpartition(":")[0].strip("[]"), record.host or ""


def _later_names(name: str) -> list[str]:
    """Return the names that this host's search list tries after this one."""
    files = host_files()
    if not files.search_domains or normalise_host_name(name) != name:
        return []
    later = []
    for short_name in {name, *(name.removesuffix(f".{domain}") for domain in files.search_domains)}:
        candidates = files.candidates(short_name)
        if short_name != name or "." not in name:  # otherwise every refusal would have to wait
            later += candidates[candidates.index(name) + 1 :]
    return later


def _shorter_names(name: str) -> list[str]:
    """Return the names that a search list may have extended to this one. example.com.au has none."""
    labels = name.split(".")
    if not 2 < len(labels) <= MAX_LABELS or normalise_host_name(name) is None:
        return []
    may_be_search_domain = labels[-1] in LOCAL_ZONES or labels[-1] in host_files().search_domains
    longest = len(labels) - (1 if may_be_search_domain else 2)
    return [".".join(labels[:count]) for count in range(2, longest + 1)]
