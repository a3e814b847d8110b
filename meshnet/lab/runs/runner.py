"""Run scenarios in parallel worker processes. Each task is a *run*: one variant on one backend and address family.

A worker's namespaces and servers disappear when it exits, even if it is killed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from multiprocessing import active_children, get_context
from pathlib import Path
from typing import Any

from meshnet.lab.runs.unprivileged import Method
from meshnet.lab.scenario import Scenario
from meshnet.proxy.runtime.privilege import die_with_parent

DEFAULT_WORKERS = 3


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """A scenario and one JSON-serialisable record for each of its runs, in order."""

    scenario: Scenario
    records: tuple[dict[str, Any], ...]

    @property
    def ok(self) -> bool:
        return all(record["ok"] for record in self.records)

    @property
    def missing(self) -> tuple[str, ...]:
        """What real traffic would need, if the outcomes are only predicted."""
        return tuple(dict.fromkeys(entry for record in self.records for entry in record.get("missing", ())))

    @property
    def exit_code(self) -> int:
        """The exit code: 0 if every outcome was as expected, otherwise 1.

        If any runs failed with an error, the highest of their exit codes is used instead.
        """
        highest_error_code = max((int(record["exit_code"]) for record in self.records), default=0)
        return highest_error_code or (0 if self.ok else 1)

    def outcomes(self, key: str) -> dict[str, dict[str, str]]:
        """Return outcomes by run name and step name. ``key`` is ``expected``, ``predicted`` or ``measured``."""
        return {record["name"]: record[key] for record in self.records}


def run_scenarios(
    scenarios: Sequence[Scenario],
    on_run_done: Callable[[str, str, bool], None] = lambda _name, _run, _ok: None,
    *,
    workers: int = DEFAULT_WORKERS,
    directory: Path | None = None,
    methods: Mapping[str, Method] | None = None,
) -> tuple[ScenarioResult, ...]:
    """Run the scenarios in ``workers`` parallel processes, and return their results.

    ``on_run_done`` is called with the scenario name, the run name and whether the run passed. If ``directory`` is
    given, captured packets are saved there. An interrupt kills the workers. ``methods`` is keyed by scenario name.
    """
    methods = methods or {scenario.name: Method() for scenario in scenarios}
    # ZooKeeper scenarios take longest, so start them first.
    slowest_first = sorted(scenarios, key=lambda scenario: "zookeeper" not in scenario.requirements)
    records: dict[tuple[str, str], dict[str, Any]] = {}
    # Use single-threaded processes, so that entering a namespace cannot affect another run.
    with ProcessPoolExecutor(workers, get_context("fork"), die_with_parent) as pool:
        runs_by_future = {
            pool.submit(methods[scenario.name].perform, run, directory): run
            for scenario in slowest_first
            for run in scenario.runs
        }
        try:
            for future in as_completed(runs_by_future):
                run = runs_by_future[future]
                record = future.result()
                records[run.scenario.name, run.name] = record
                on_run_done(run.scenario.name, run.name, record["ok"])
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for child in active_children():
                child.kill()
            raise
    return tuple(
        ScenarioResult(scenario, tuple(records[scenario.name, run.name] for run in scenario.runs))
        for scenario in scenarios
    )
