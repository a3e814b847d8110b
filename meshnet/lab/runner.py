"""Scenarios, several rows at a time, in processes whose places and servers end with them, however they end."""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import active_children, get_context

from meshnet.lab.row import measure
from meshnet.model.value import value
from meshnet.sidecar.privilege import die_with_parent

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path
    from typing import Any

    from meshnet.lab.scenario import Scenario

DEFAULT_WORKERS = 3


@value
class ScenarioResult:
    """A scenario and the records of its rows, in the order of its rows; each is data, ready for JSON."""

    scenario: Scenario
    records: tuple[dict[str, Any], ...]

    @property
    def ok(self) -> bool:
        return all(record["ok"] for record in self.records)

    @property
    def exit_code(self) -> int:
        """0, 1 for a difference, or what the worst trouble says."""
        worst = max((int(record["exit_code"]) for record in self.records), default=0)
        return worst or (0 if self.ok else 1)

    def outcomes(self, key: str) -> dict[str, dict[str, str]]:
        """``expected``, ``predicted`` or ``measured``: by row and step."""
        return {record["name"]: record[key] for record in self.records}


def run(
    scenarios: Sequence[Scenario],
    hear: Callable[[str, str, bool], None] = lambda _name, _row, _ok: None,
    *,
    at_once: int = DEFAULT_WORKERS,
    folder: Path | None = None,
) -> tuple[ScenarioResult, ...]:
    """Run scenarios; ``hear`` is told of each row that ended. Packets are kept in ``folder`` if it is given.

    Interrupted, it ends its children, and with them everything that they built.
    """
    longest_first = sorted(scenarios, key=lambda item: "zookeeper" not in item.needs)
    records: dict[tuple[str, str], dict[str, Any]] = {}
    # Each worker has one thread, so that the namespace that it enters is nobody else's.
    with ProcessPoolExecutor(at_once, get_context("fork"), die_with_parent) as pool:
        rows = {pool.submit(measure, row, folder): row for item in longest_first for row in item.rows}
        try:
            for future in as_completed(rows):
                row = rows[future]
                record = records[row.scenario.name, row.name] = future.result()
                hear(row.scenario.name, row.name, record["ok"])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for child in active_children():
                child.kill()
            raise
    return tuple(ScenarioResult(item, tuple(records[item.name, row.name] for row in item.rows)) for item in scenarios)
