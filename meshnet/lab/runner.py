"""Run scenarios in parallel worker processes, one row (a variant on one backend and family) per task.

A worker's namespaces and servers disappear when it exits, even if it is killed.
"""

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
    """A scenario and one JSON-serialisable record for each of its rows, in order."""

    scenario: Scenario
    records: tuple[dict[str, Any], ...]

    @property
    def ok(self) -> bool:
        return all(record["ok"] for record in self.records)

    @property
    def exit_code(self) -> int:
        """The highest exit code of any row's error. Without errors, 1 if an outcome was unexpected, otherwise 0."""
        worst = max((int(record["exit_code"]) for record in self.records), default=0)
        return worst or (0 if self.ok else 1)

    def outcomes(self, key: str) -> dict[str, dict[str, str]]:
        """Return outcomes by row name and step name. ``key`` is ``expected``, ``predicted`` or ``measured``."""
        return {record["name"]: record[key] for record in self.records}


def run(
    scenarios: Sequence[Scenario],
    on_row_done: Callable[[str, str, bool], None] = lambda _name, _row, _ok: None,
    *,
    at_once: int = DEFAULT_WORKERS,
    directory: Path | None = None,
) -> tuple[ScenarioResult, ...]:
    """Run the scenarios, ``at_once`` rows at a time, and return their results.

    ``on_row_done`` is called with the scenario name, the row name and whether the row passed. If ``directory`` is
    given, captured packets are saved there. An interrupt kills the workers.
    """
    longest_first = sorted(scenarios, key=lambda scenario: "zookeeper" not in scenario.requirements)
    records: dict[tuple[str, str], dict[str, Any]] = {}
    # Use single-threaded processes, so that entering a namespace cannot affect another row.
    with ProcessPoolExecutor(at_once, get_context("fork"), die_with_parent) as pool:
        rows = {pool.submit(measure, row, directory): row for scenario in longest_first for row in scenario.rows}
        try:
            for future in as_completed(rows):
                row = rows[future]
                record = records[row.scenario.name, row.name] = future.result()
                on_row_done(row.scenario.name, row.name, record["ok"])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for child in active_children():
                child.kill()
            raise
    return tuple(
        ScenarioResult(scenario, tuple(records[scenario.name, row.name] for row in scenario.rows))
        for scenario in scenarios
    )
