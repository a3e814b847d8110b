"""The proxy's counters in Prometheus' text format.

prometheus-client would add about 30% to the proxy's imports and 3.6 MB to every pod, only to print these lines.

Importing prometheus-client took 75 ms of CPU and 3.6 MB, on top of the proxy's 260 ms and 23 MB. The tests use its
parser.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

from meshnet.core.model import prometheus
from meshnet.proxy.ledger import Direction, Ledger, Usage

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
NEGLIGIBLE_SECONDS = 0.005
REUSE_FACTOR = 20
"""A page that took long to make is reused for this many times as long, so scrapes can't starve the relay."""

FAMILIES: dict[str, tuple[prometheus.Kind, str]] = {
    "connections_total": ("counter", "Connections and UDP flows that reached the proxy, including refused ones."),
    "open_connections": ("gauge", "Connections and UDP flows that are open."),
    "bytes_total": ("counter", "Bytes relayed, including those of open connections."),
    "refused_connections_total": ("counter", "Connections that the proxy refused."),
    "connections_without_client_address_total": ("counter", "Connections for which a load balancer named no client."),
    "upstream_failures_total": ("counter", "Failed attempts to reach the destination."),
    "aborted_connections_total": ("counter", "Connections that ended before both sides had closed them."),
}

Sample = tuple[str, dict[str, str], int]


class MeteredProxy(Protocol):
    ledger: Ledger

    def usage(self) -> Mapping[Direction, Usage]:
        """Return the totals of each direction, including open connections."""


def render(sources: Mapping[str, MeteredProxy]) -> str:
    """Return the page for the proxy of each transport."""
    samples: dict[str, list[prometheus.Sample]] = {name: [] for name in FAMILIES}
    for transport, source in sources.items():
        for name, labels, number in _samples(source):
            samples[name].append(({"transport": transport, **labels}, number))
    return "".join(prometheus.format_metric(f"proxy_{name}", *FAMILIES[name], samples[name]) for name in FAMILIES)


def _samples(source: MeteredProxy) -> Iterator[Sample]:
    ledger = source.ledger
    for direction, usage in source.usage().items():
        yield "connections_total", {"direction": direction}, ledger.accepted[direction]
        yield "open_connections", {"direction": direction}, usage.open
        yield "bytes_total", {"direction": direction, "sender": "client"}, usage.sent
        yield "bytes_total", {"direction": direction, "sender": "server"}, usage.received
    yield "refused_connections_total", {"reason": "limit"}, ledger.limit_refused
    yield "refused_connections_total", {"reason": "header"}, ledger.headers_refused
    yield "refused_connections_total", {"reason": "direct"}, ledger.direct_refused
    yield "refused_connections_total", {"reason": "loop"}, ledger.loops_refused
    yield "connections_without_client_address_total", {}, ledger.without_client_address
    yield "upstream_failures_total", {}, ledger.upstream_failures
    yield "aborted_connections_total", {"reason": "evicted"}, ledger.evicted
    yield "aborted_connections_total", {"reason": "idle"}, ledger.expired
    yield "aborted_connections_total", {"reason": "error"}, ledger.broken


class RationedPage:
    """A page that is cached if it is costly to build.

    Calls ``make`` for each request, unless that would take a large share of the proxy's time.
    """

    def __init__(self, make: Callable[[], str]) -> None:
        self._make = make
        self._text = ""
        self._fresh_until = 0.0

    def __call__(self) -> str:
        if time.monotonic() >= self._fresh_until:
            started = time.process_time()
            self._text = self._make()
            if (cost := time.process_time() - started) > NEGLIGIBLE_SECONDS:
                self._fresh_until = time.monotonic() + cost * REUSE_FACTOR
        return self._text


Source = MeteredProxy  # deprecated
