"""Build one-step scenarios and fake results for the lab's tests."""

from __future__ import annotations

from typing import Any

from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.lab.loading.loader import bundled_scenarios
from meshnet.lab.runs.runner import ScenarioResult
from meshnet.lab.scenario import Scenario, Step, Variant

STEP = Step("a request", "request", "client")


def scenario(name: str = "example", **overrides: Any) -> Scenario:
    variant = Variant(spec=Spec(), families=(4, 6), backends=("iptables-nft",), steps=(STEP,), **overrides)
    return Scenario(name, f"about {name}", "a symptom", "a fix", (variant,))


def record(name: str, measured: str = "10.0.0.1", **overrides: Any) -> dict[str, Any]:
    """Return the record of a run whose expected outcome is 10.0.0.1."""
    defaults = {
        "name": name,
        "ok": measured == "10.0.0.1",
        "exit_code": 0,
        "seconds": 1.25,
        "expected": {"a request": "10.0.0.1"},
        "predicted": {"a request": "10.0.0.1"},
        "measured": {"a request": measured} if measured else {},
        "error": "",
        "arrows": [],
        "packets": 0,
        "omitted": 0,
        "sidecar": {"kind": "none"},
        "sockets": [],
        "conntrack": [],
        "counters": [],
        "logs": {},
    }
    return defaults | overrides


def scenario_result(name: str, *records: dict[str, Any]) -> ScenarioResult:
    """Return the result of a scenario that has one run for each record."""
    base = scenario(name)
    variants = tuple(replace(base.variants[0], name=record["name"], families=(4,)) for record in records)
    return ScenarioResult(replace(base, variants=variants), records)


SCENARIOS = {scenario.name: scenario for scenario in bundled_scenarios()}


def expected_result(name):
    """Return the result of a bundled scenario in which every run ran as expected."""
    return result_as_expected(SCENARIOS[name])


def result_as_expected(scenario):
    records = (record(run.name) | {"expected": run.expected, "measured": run.expected} for run in scenario.runs)
    return ScenarioResult(scenario, tuple(records))
