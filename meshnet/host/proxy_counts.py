"""What the proxy of a spec has counted, and the metrics for it. No label comes from a client."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from typing import TypeVar

from meshnet.core.model.prometheus import Kind, Sample, format_metric

MAX_LABEL_LENGTH = 160
UPSTREAM_STATES = ("untested", "working", "failing")
FAMILIES: dict[str, tuple[Kind, str]] = {
    "relayed_connections_total": ("counter", "Allowed connections and UDP flows, including open and failed ones."),
    "failed_connections_total": ("counter", "Allowed connections that ended with an error before any reply."),
    "refused_connections_total": ("counter", "Connections and UDP flows that the proxy refused."),
    "relayed_bytes_total": ("counter", "Bytes relayed, including those of open connections."),
    "upstream_state": ("gauge", "Whether the upstream is in this state."),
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
class UpstreamHealth:
    """An upstream, and which of the ``UPSTREAM_STATES`` it is in."""

    upstream: str
    state: str


@dataclass(frozen=True, slots=True)
class ProxyCounts:
    """The sums of the workers of one spec, since its proxy started."""

    spec: str
    traffic: tuple[RuleTraffic, ...]
    lookups: tuple[LookupCount, ...]
    tables: tuple[TableUse, ...]
    upstreams: tuple[UpstreamHealth, ...] = ()


Row = TypeVar("Row", RuleTraffic, LookupCount, TableUse)
Routes = Mapping[str, Sequence[str]]
"""The upstreams of each rule that a proxy decides: the empty name if it connects directly, and none for ``reject``."""


def sum_reports(spec: str, reports: Sequence[ProxyCounts]) -> ProxyCounts:
    """Return the sums of several workers' counts."""
    return ProxyCounts(
        spec,
        _sum_rows(RuleTraffic, 2, (row for report in reports for row in report.traffic)),
        _sum_rows(LookupCount, 1, (row for report in reports for row in report.lookups)),
        _sum_rows(TableUse, 1, (row for report in reports for row in report.tables)),
    )


def _sum_rows(row_type: type[Row], label_count: int, rows: Iterable[Row]) -> tuple[Row, ...]:
    """Add up the rows that have the same labels, which are their first fields."""
    by_labels = defaultdict(list)
    for fields in map(astuple, rows):
        by_labels[fields[:label_count]].append(fields[label_count:])
    totals = []
    for labels, numbers in sorted(by_labels.items()):
        sums = [sum(column) for column in zip(*numbers, strict=True)]
        totals.append(row_type(*labels, *sums))
    return tuple(totals)


def format_counts(proxies: Sequence[ProxyCounts], routes: Mapping[str, Routes] | None = None) -> str:
    """Return the metrics. Each spec's ``routes`` have samples from the start, so that their first rise shows."""
    routes = routes or {}
    samples: dict[str, list[Sample]] = {name: [] for name in FAMILIES}
    for proxy in proxies:
        for name, labels, number in _samples(proxy, routes.get(proxy.spec, {})):
            samples[name].append(({"spec": proxy.spec, **labels}, number))
    return "".join(format_metric(name, *FAMILIES[name], some) for name, some in samples.items() if some)


def _samples(proxy: ProxyCounts, routes: Routes) -> Iterator[tuple[str, dict[str, str], int]]:
    refused = dict.fromkeys(routes, 0) | {traffic.rule: traffic.refused for traffic in proxy.traffic if traffic.refused}
    for rule, count in refused.items():
        yield "refused_connections_total", {"rule": rule}, count
    unused = [RuleTraffic(rule, via, 0, 0, 0, 0, 0) for rule, upstreams in routes.items() for via in upstreams]
    used = [traffic for traffic in proxy.traffic if traffic.rule and traffic.connections]
    for traffic in _sum_rows(RuleTraffic, 2, unused + used):
        labels = {"rule": traffic.rule, "upstream": traffic.upstream}
        yield "relayed_connections_total", labels, traffic.connections
        yield "failed_connections_total", labels, traffic.failed
        yield "relayed_bytes_total", {**labels, "sender": "client"}, traffic.sent
        yield "relayed_bytes_total", {**labels, "sender": "server"}, traffic.received
    for health in proxy.upstreams:
        for state in UPSTREAM_STATES:
            yield "upstream_state", {"upstream": health.upstream, "state": state}, int(state == health.state)
    for lookups in proxy.lookups:
        yield "lookups_total", {"result": lookups.result}, lookups.count
    for use in proxy.tables:
        yield "table_entries", {"table": use.table}, use.entries
        yield "table_capacity", {"table": use.table}, use.capacity
