"""What the proxy of a spec has counted, and the metrics for it. No label comes from a client."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.prometheus import Kind, Sample, format_metric
from meshnet.core.model.text import printable

MAX_LABEL_LENGTH = 160
FAMILIES: dict[str, tuple[Kind, str]] = {
    "relayed_connections_total": ("counter", "Allowed connections and UDP flows, including open and failed ones."),
    "failed_connections_total": ("counter", "Allowed connections that ended with an error before any reply."),
    "refused_connections_total": ("counter", "Connections and UDP flows that the proxy refused."),
    "relayed_bytes_total": ("counter", "Bytes relayed, including those of open connections."),
    "lookups_total": ("counter", "DNS queries that the proxy answered."),
    "table_entries": ("gauge", "Entries in a table of the proxy."),
    "table_capacity": ("gauge", "Entries that a table of the proxy can hold."),
}


@dataclass(frozen=True, slots=True)
class RuleTraffic:
    """The traffic counters of one rule and upstream.

    ``upstream`` is empty for direct connections, and ``rule`` for refusals at a limit.
    """

    rule: str
    upstream: str
    connections: int
    refused: int
    failed: int
    sent: int
    received: int


@dataclass(frozen=True, slots=True)
class LookupCount:
    result: str
    count: int


@dataclass(frozen=True, slots=True)
class TableUse:
    table: str
    entries: int
    capacity: int


@dataclass(frozen=True, slots=True)
class ProxyCounts:
    """The sums of the workers of one spec, each since its start."""

    spec: str
    traffic: tuple[RuleTraffic, ...]
    lookups: tuple[LookupCount, ...]
    tables: tuple[TableUse, ...]


def sum_reports(spec: str, reports: Sequence[Any]) -> ProxyCounts:
    """Raises ValueError, TypeError or LookupError if a report is invalid, or from an earlier version."""

    def rows(key: str, label_count: int) -> Iterator[tuple[Any, ...]]:
        by_labels = defaultdict(list)
        for row in (row for report in reports for row in report[key]):
            labels = tuple(printable(str(label), MAX_LABEL_LENGTH) for label in row[:label_count])
            by_labels[labels].append(list(map(int, row[label_count:])))
        return ((*labels, *map(sum, zip(*numbers, strict=True))) for labels, numbers in sorted(by_labels.items()))

    return ProxyCounts(
        spec,
        tuple(RuleTraffic(*row) for row in rows("traffic", 2)),
        tuple(LookupCount(*row) for row in rows("lookups", 1)),
        tuple(TableUse(*row) for row in rows("tables", 1)),
    )


def format_counts(proxies: Sequence[ProxyCounts]) -> str:
    samples: dict[str, list[Sample]] = {name: [] for name in FAMILIES}
    for proxy in proxies:
        for name, labels, number in _samples(proxy):
            samples[name].append(({"spec": proxy.spec, **labels}, number))
    return "".join(format_metric(name, *FAMILIES[name], some) for name, some in samples.items() if some)


def _samples(proxy: ProxyCounts) -> Iterator[tuple[str, dict[str, str], int]]:
    for traffic in proxy.traffic:
        labels = {"rule": traffic.rule, "upstream": traffic.upstream}
        if traffic.refused:
            yield "refused_connections_total", {"rule": traffic.rule}, traffic.refused
        if traffic.rule and traffic.connections:
            yield "relayed_connections_total", labels, traffic.connections
            yield "failed_connections_total", labels, traffic.failed
            yield "relayed_bytes_total", {**labels, "sender": "client"}, traffic.sent
            yield "relayed_bytes_total", {**labels, "sender": "server"}, traffic.received
    for lookups in proxy.lookups:
        yield "lookups_total", {"result": lookups.result}, lookups.count
    for use in proxy.tables:
        yield "table_entries", {"table": use.table}, use.entries
        yield "table_capacity", {"table": use.table}, use.capacity
