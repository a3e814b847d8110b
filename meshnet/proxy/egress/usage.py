"""Count the events of each rule, and remember limited clients, for ``status``."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import astuple, dataclass, replace
from typing import Any

from meshnet.proxy.events.event import Attempt, Event

RESET_REQUEST = b"reset"
SUSPEND_REQUEST = b"suspend "
"""Is followed by the number of a port that is about to get other clients."""
HEALTH_PREFIX = "proxy-"
"""With the name of its spec, this names a worker's health socket."""

MAX_NAMES_PER_RULE = 512
MAX_REPORTED_BYTES = 96 << 10
MAX_REASON_LENGTH = 200
MAX_LIMITED_CLIENTS = 32

MAX_VALIDATING_CLIENTS = 8


class RuleUsage:
    """The counts of the names that one rule allowed and refused.

    ``by_name`` counts the connections to synthetic addresses, which the kernel can't assign to a rule.
    """

    __slots__ = ("allowed", "by_name", "refused")

    def __init__(self, earlier: RuleUsage | None = None) -> None:
        self.by_name: int = earlier.by_name if earlier else 0
        self.allowed: Counter[str] = Counter(earlier.allowed if earlier else ())
        self.refused: Counter[str] = Counter(earlier.refused if earlier else ())


@dataclass(slots=True)
class Traffic:
    """The connections of one rule and upstream. ``failed`` ones are among the ``connections``, unlike ``refused``."""

    connections: int = 0
    refused: int = 0
    failed: int = 0
    sent: int = 0
    received: int = 0


OpenEvent = tuple[Event, tuple[int, int] | None]
"""An open connection, with the bytes that it has sent and received, or None while it is connecting."""


class Usage:
    def __init__(self) -> None:
        self.rules: dict[str, RuleUsage] = defaultdict(RuleUsage)
        self._traffic: dict[tuple[str, str], Traffic] = defaultdict(Traffic)
        self._rules_since = 0.0
        self.refused_lookups = 0
        self._limited: dict[tuple[str, str], tuple[int, float]] = {}  # the count and the last time, oldest first
        self._validating: dict[str, float] = {}

    def resume(self, report: dict[str, Any], *, has_same_rules: bool) -> None:
        """Go on counting from the last ``report`` of the worker that this one replaces."""
        for rule, via, *numbers in report["traffic"]:
            self._traffic[rule, via] = Traffic(*numbers)
        if not has_same_rules:
            return
        for label, counts in report["rules"].items():
            usage = self.rules[label]
            usage.by_name = counts["by_name"]
            usage.allowed.update(counts["allowed"])
            usage.refused.update(counts["refused"])

    def forget_names(self) -> None:
        """Start again for new rules, in which a label may mean another rule."""
        self.rules.clear()
        self._rules_since = time.monotonic()

    def add(self, event: Event) -> None:
        """Count an event that is over."""
        if isinstance(event, Attempt):
            self.refused_lookups += 1
            _count_name(self.rules, event, event.weight)
            return
        if event.rule and event.started >= self._rules_since:
            _count_name(self.rules, event, 1)
        if event.refusal_reason is not None:
            self._traffic[event.rejected_by or event.rule, ""].refused += 1
            if event.server_name is None:  # otherwise it was connected, and a report may have counted it
                return
        traffic = self._traffic[event.rule, event.via]
        traffic.connections += 1
        traffic.sent += event.sent
        traffic.received += event.received
        if event.error is not None and not event.received:
            traffic.failed += 1

    def note_limit(self, client: str, resource: str) -> None:
        """Record that a client has reached its share of the "connections", "UDP peers" or "lookups"."""
        count, _ = self._limited.pop((client, resource), (0, 0.0))
        self._limited[client, resource] = count + 1, time.monotonic()
        if len(self._limited) > MAX_LIMITED_CLIENTS:
            del self._limited[next(iter(self._limited))]

    def note_validation(self, client: str) -> None:
        """Record that a client with synthetic addresses seems to validate DNSSEC."""
        self._validating.pop(client, None)
        self._validating[client] = time.monotonic()
        if len(self._validating) > MAX_VALIDATING_CLIENTS:
            del self._validating[next(iter(self._validating))]

    def report(self, open_events: Iterable[OpenEvent] = ()) -> dict[str, Any]:
        """Return the traffic, the limited clients, and as many of each rule's busiest names as fit in one message."""
        usages = defaultdict(RuleUsage, {label: RuleUsage(usage) for label, usage in self.rules.items()})
        traffic = defaultdict(Traffic, {key: replace(counts) for key, counts in self._traffic.items()})
        for event, byte_counts in open_events:
            if event.rule and event.started >= self._rules_since:
                _count_name(usages, event, 1)
            if byte_counts is not None:
                total = traffic[event.rule, event.via]
                total.connections += 1
                total.sent += byte_counts[0]
                total.received += byte_counts[1]
        rows = [(*key, *astuple(counts)) for key, counts in traffic.items() if key[0] or counts.refused]
        now = time.monotonic()
        share = (MAX_REPORTED_BYTES - len(str(rows))) // max(1, 2 * len(usages))
        rules = {
            origin: {
                "by_name": usage.by_name,
                "allowed": _top(usage.allowed, share),
                "refused": _top(usage.refused, share),
            }
            for origin, usage in usages.items()
        }
        limited = [(*key, count, now - at) for key, (count, at) in self._limited.items()]
        validating = {client: now - at for client, at in self._validating.items()}
        return {"rules": rules, "traffic": rows, "limited": limited, "validating": validating}


def _count_name(rules: dict[str, RuleUsage], event: Event, connections: int) -> None:
    usage = rules[event.rule]
    host = event.host or event.destination.host
    if event.host:
        usage.by_name += connections
    names = usage.allowed
    if event.refusal_reason is not None:
        names = rules[event.rejected_by or event.rule].refused
        host = event.server_name or host
    if host not in names and len(names) >= MAX_NAMES_PER_RULE:
        for rare, _ in names.most_common()[MAX_NAMES_PER_RULE // 2 :]:
            del names[rare]
    names[host] += connections


def _top(names: Counter[str], size: int) -> dict[str, int]:
    top = {}
    for name, count in names.most_common():
        size -= len(name) + len(f'"": {count}, ')
        if size < 0:
            break
        top[name] = count
    return top
