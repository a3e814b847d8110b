"""A namespace in memory: rules in fake packet filters, routing as a list of what was added."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.kernel.rtnetlink import RoutingState
from meshnet.kernel.tasks import deferred_task
from meshnet.model.errors import ToolError
from meshnet.model.routing import LocalAddress, PolicyRule, Route
from meshnet.reconciler.host import Host
from tests.fake import FakeXtables

if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.kernel.conntrack import Entry
    from meshnet.kernel.tasks import Task
    from meshnet.model.cidr import Family
    from meshnet.model.plan import RoutingEntry, SetText, Step
    from meshnet.reconciler.nft_observe import ObservedTable


class MemoryHost(Host):
    """``fail_at``: the numbers of steps, from 1, that are refused before they do anything."""

    def __init__(self, *backends: str) -> None:
        self.fakes = {
            name: FakeXtables(name, keeps_tables=name != "iptables-nft") for name in backends or ("iptables-nft",)
        }
        super().__init__({(name, family): fake for name, fake in self.fakes.items() for family in (4, 6)})
        self.routing: dict[Family, list[RoutingEntry]] = {4: [], 6: []}
        self.done: list[Step] = []
        self.forgotten: list[Entry] = []
        self.tracked: tuple[Entry, ...] = ()
        self.fail_at: set[int] = set()
        self.error: BaseException = ToolError("no")

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        return (), frozenset()

    def read_sets(self) -> tuple[SetText, ...]:
        return ()

    def connections(self) -> tuple[Entry, ...]:
        return self.tracked

    def delete_connections(self, stale: Iterable[Entry]) -> None:
        self.forgotten += stale

    def begin(self, step: Step) -> Task[object]:
        self.done.append(step)
        if len(self.done) in self.fail_at:
            raise self.error
        if step.tool == "ip":
            return deferred_task(lambda: self._route(step))
        return super().begin(step)

    def _route(self, step: Step) -> None:
        for item in step.routing:
            there = item.entry in self.routing[step.one_family]
            if there == (item.verb == "add"):
                raise ToolError(f"{item}: {'there already' if there else 'not there'}")
            change = self.routing[step.one_family]
            (change.append if item.verb == "add" else change.remove)(item.entry)

    def read_routing(self, family: Family) -> RoutingState:
        entries = self.routing[family]
        return RoutingState(
            tuple(entry for entry in entries if isinstance(entry, PolicyRule)),
            tuple(entry for entry in entries if isinstance(entry, Route)),
            tuple(str(entry.address) for entry in entries if isinstance(entry, LocalAddress)),
        )

    def state(self) -> tuple[dict[tuple[str, Family, str], str], dict[Family, set[RoutingEntry]]]:
        """Tables with all their text, and routing; in no order of coming."""
        texts = {
            (name, *key): table.text(counters=False)
            for name, fake in self.fakes.items()
            for key, table in fake.tables.items()
        }
        return texts, {family: set(items) for family, items in self.routing.items()}
