"""An in-memory namespace, with fake iptables backends and a list of routing entries."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.kernel.process.tasks import deferred_task
from meshnet.core.model.errors import ToolError
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route
from meshnet.core.reconciler.kernel_access import KernelAccess
from tests.fake import FakeXtables

if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.core.kernel.netlink.conntrack import Entry
    from meshnet.core.kernel.process.tasks import Task
    from meshnet.core.model.cidr import Family
    from meshnet.core.model.plan import RoutingEntry, SetText, Step
    from meshnet.core.reconciler.nft_observe import ObservedTable


class MemoryHost(KernelAccess):
    """A Host that needs no kernel. Steps whose 1-based number is in ``fail_at`` raise ``error`` instead of running."""

    def __init__(self, *backends: str) -> None:
        self.fakes = {
            name: FakeXtables(name, keeps_tables=name != "iptables-nft") for name in backends or ("iptables-nft",)
        }
        super().__init__({(name, family): fake for name, fake in self.fakes.items() for family in (4, 6)})
        self.routing: dict[Family, list[RoutingEntry]] = {4: [], 6: []}
        self.started_steps: list[Step] = []
        self.deleted_connections: list[Entry] = []
        self.conntrack_entries: tuple[Entry, ...] = ()
        self.is_in_use = False
        self.keeps_half_closed = False
        self.fail_at: set[int] = set()
        self.error: BaseException = ToolError("injected failure")

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        return (), frozenset()

    def read_sets(self) -> tuple[SetText, ...]:
        return ()

    def connections(self) -> tuple[Entry, ...]:
        return self.conntrack_entries

    def may_have_connections(self) -> bool:
        return self.is_in_use

    def keep_half_closed(self, *, on: bool) -> None:
        self.keeps_half_closed = on

    def delete_connections(self, stale: Iterable[Entry]) -> None:
        self.deleted_connections += stale

    def begin(self, step: Step) -> Task[object]:
        self.started_steps.append(step)
        if len(self.started_steps) in self.fail_at:
            raise self.error
        if step.tool == "ip":
            return deferred_task(lambda: self._apply_routing(step))
        return super().begin(step)

    def _apply_routing(self, step: Step) -> None:
        for change in step.routing:
            exists = change.entry in self.routing[step.single_family]
            if exists == (change.verb != "del"):
                raise ToolError(f"{change}: {'already exists' if exists else 'not found'}")
            entries = self.routing[step.single_family]
            (entries.append if change.verb != "del" else entries.remove)(change.entry)

    def read_routing(self, family: Family) -> RoutingState:
        entries = self.routing[family]
        return RoutingState(
            tuple(entry for entry in entries if isinstance(entry, PolicyRule)),
            tuple(entry for entry in entries if isinstance(entry, Route)),
            tuple(str(entry.address) for entry in entries if isinstance(entry, LocalAddress)),
        )

    def state(self) -> tuple[dict[tuple[str, Family, str], str], dict[Family, set[RoutingEntry]]]:
        """Return the tables and the routing in a form that doesn't depend on the order they were added in."""
        texts = {
            (name, *key): table.text(counters=False)
            for name, fake in self.fakes.items()
            for key, table in fake.tables.items()
        }
        return texts, {family: set(entries) for family, entries in self.routing.items()}


class LimitedHost(MemoryHost):
    """A host with iptables-legacy that refuses every step that contains a text."""

    def __init__(self, refused_text, error_type=ToolError):
        super().__init__("iptables-legacy")
        self._refused_text = refused_text
        self._error_type = error_type

    def begin(self, step):
        if self._refused_text in step.text:
            raise self._error_type("refused")
        return super().begin(step)
