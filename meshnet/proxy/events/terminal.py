"""Print each new refused destination once, and a summary at the end. A flood fills neither screen nor memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from meshnet.core.model.hostname import MAX_NAME_LENGTH, join_host_port
from meshnet.core.model.text import printable
from meshnet.proxy.connection_log import ConnectionRecord
from meshnet.proxy.events.budget import TokenBucket

LINES_AT_ONCE = 50
LINES_PER_SECOND = 0.2
MAX_DESTINATIONS = 10_000
MAX_LISTED = 5
MAX_LINE_LENGTH = 1000
TOO_MANY = "too many refused destinations to print each one; use --log or --learn to record them"

Advise = Callable[[ConnectionRecord], str]
"""Returns the change that would allow a refused destination, or nothing if that is unknown."""


def describe_destination(record: ConnectionRecord) -> str:
    host = printable(record.server_name or record.host or record.address or "", MAX_NAME_LENGTH)
    if record.kind == "lookup":
        return host
    target = join_host_port(host, record.port) if record.port else host
    return target if record.protocol == "tcp" else f"{target} ({printable(record.protocol).upper()})"


def describe_refusal(record: ConnectionRecord) -> str:
    client = record.client.rpartition(":")[0].strip("[]")
    owner = ", ".join(filter(None, (record.process, "" if record.uid is None else f"uid {record.uid}")))
    sender = f"{client} ({owner})" if owner else client
    prefix = f"{record.spec}: " if record.spec else ""
    return f"{prefix}refused {sender} -> {describe_destination(record)}: {record.refusal_reason}"


class Terminal:
    """Prints each new refusal once, and a summary at the end. ``total`` counts the refusals."""

    def __init__(
        self, say: Callable[[str], None], advise: Advise, describe: Callable[[ConnectionRecord], str] = describe_refusal
    ) -> None:
        self._say = say
        self._advise = advise
        self._describe = describe
        self._lines = TokenBucket(LINES_PER_SECOND, LINES_AT_ONCE)
        self._counts: Counter[str] = Counter()
        self._printed: set[tuple[str | None, str, str | None]] = set()
        self._has_skipped = self._has_forgotten = False
        self.total = 0

    def add(self, record: ConnectionRecord, count: int = 1) -> None:
        destination = describe_destination(record)
        self._count(destination, count)
        key = record.spec, destination, record.refusal_reason  # another reason needs another fix
        if key in self._printed:
            return
        if self._lines.has_room():
            self._lines.spend()
            if len(self._printed) >= MAX_DESTINATIONS:
                self._printed.clear()
            self._printed.add(key)
            line = self._describe(record)
            advice = self._advise(record)
            self._say(printable(f"{line}; to allow it, {advice}" if advice else line, MAX_LINE_LENGTH))
        elif not self._has_skipped:
            self._has_skipped = True
            self._say(TOO_MANY)

    def _count(self, destination: str, count: int) -> None:
        if destination not in self._counts and len(self._counts) >= MAX_DESTINATIONS:
            self._counts = Counter(dict(self._counts.most_common(MAX_DESTINATIONS // 2)))
            self._has_forgotten = True
        self._counts[destination] += count
        self.total += count

    def print_summary(self) -> None:
        """Print the number of refusals and their most frequent destinations, if there were any."""
        if not self.total:
            return
        size = len(self._counts)
        number = f"over {MAX_DESTINATIONS:,}" if self._has_forgotten else f"{size:,}"
        listed = ", ".join(f"{name} ({count:,})" for name, count in self._counts.most_common(MAX_LISTED))
        if size > MAX_LISTED:
            listed += " and others"
        attempts = "attempts" if self.total > 1 else "attempt"
        destinations = "destinations" if size > 1 else "destination"
        self._say(f"refused {self.total:,} {attempts} to reach {number} {destinations}: {listed}")
