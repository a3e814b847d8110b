"""The numbers in a worker's report. Open connections and tables are read only for a report."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from meshnet.proxy.dns.answerer import Answerer
from meshnet.proxy.egress.datagrams import EgressRelay
from meshnet.proxy.egress.routes import Router
from meshnet.proxy.egress.usage import OpenEvent
from meshnet.proxy.runtime.board import Board
from meshnet.proxy.tcp.server import Proxy
from meshnet.proxy.wire.dns_message import NO_ERROR, NO_SUCH_NAME

SAVE_SECONDS = 10.0


class LastingCounts:
    """One worker's counts, which its replacement continues. Prometheus would take a falling sum for a restart.

    Each report is saved before it is sent, so no number that a reader has seen is lost.
    """

    def __init__(self, router: Router, count: Callable[[], dict[str, Any]], board: Board, index: int) -> None:
        self._router = router
        self._count = count
        self._board = board
        self._index = index
        self._earlier_lookups: Counter[str] = Counter()
        if saved := board.read(index):
            earlier = json.loads(saved)
            router.usage.resume(earlier, has_same_rules=earlier["revision"] == router.plan.revision)
            self._earlier_lookups.update(dict(earlier["lookups"]))

    def report(self) -> dict[str, Any]:
        report = self._count()
        report["lookups"] = [(result, count + self._earlier_lookups[result]) for result, count in report["lookups"]]
        report["revision"] = self._router.plan.revision
        report["workers"] = self._board.count
        self._board.post(self._index, json.dumps(report).encode())
        return report

    async def save_periodically(self) -> None:
        while True:
            await asyncio.sleep(SAVE_SECONDS)
            self.report()


def report_counts(router: Router, answerer: Answerer, proxy: Proxy, relay: EgressRelay | None) -> dict[str, Any]:
    """Return the counts. Only the worker with the UDP ``relay`` reports the tables that all share."""
    replies = answerer.replies_by_code
    lookups = {
        "answered": replies[NO_ERROR],
        "nxdomain": replies[NO_SUCH_NAME],
        "failed": sum(replies) - replies[NO_ERROR] - replies[NO_SUCH_NAME],
        "refused": router.usage.refused_lookups,
    }
    tables = {
        "connections": (len(proxy.connections()), proxy.settings.max_connections),
        "pending_lookups": answerer.resolver.occupancy(),
    }
    if relay is not None:
        tables |= {
            "udp_flows": relay.table.occupancy(),
            "udp_sockets": relay.ports.occupancy(),
            "names": router.names.occupancy(),
        }
        if router.lookups.real_answers:
            tables["admitted_addresses"] = router.lookups.real_answers.admissions.occupancy()
    return {
        **router.usage.report(_open_events(proxy, relay)),
        "lookups": list(lookups.items()),
        "tables": [(name, *numbers) for name, numbers in tables.items()],
    }


def _open_events(proxy: Proxy, relay: EgressRelay | None) -> Iterator[OpenEvent]:
    for connection in proxy.connections():
        yield connection, None if connection.connect_task else proxy.byte_counts(connection)
    if relay is not None:
        for flow in relay.table.by_key.values():
            if not flow.is_published:
                yield flow, (flow.sent, flow.received) if relay.ports.port_of(flow) else None
