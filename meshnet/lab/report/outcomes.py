"""Group a scenario's measurements by variant, and rate each outcome for the report page.

A bug that was reproduced as expected is rated "bad". Whatever a fix is meant to do never is, even a refusal.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from meshnet.lab.runs.runner import ScenarioResult
from meshnet.lab.scenario import LOOP, Run, Scenario, Step, Variant
from meshnet.lab.scenario import changing_steps as changing_steps
from meshnet.lab.testbed.redis import ADMITTED, DENIED
from meshnet.lab.testbed.topology import ADDRESSES, address_name

Rating = Literal["good", "bad", "neutral"]
NO_PREDICTION = "-"
NOT_MEASURED = "not measured"
FAILURES = (LOOP, "reset", "refused", "timeout", "unreachable", "lost", "garbage", "no quorum", NOT_MEASURED)
PATHS = {
    "direct": "not intercepted",
    "inbound": "via the inbound proxy",
    "outbound": "via the outbound proxy",
    "both": "via both proxies",
}
"""What each value of a step's ``through`` means."""


@dataclass(frozen=True, slots=True)
class VariantResult:
    """The measurements of one variant. ``runs`` has a (Run, result record) pair per backend and address family."""

    scenario_name: str
    variant: Variant
    runs: tuple[tuple[Run, dict[str, Any]], ...]

    @property
    def checked_steps(self) -> list[Step]:
        """The steps that have an expected outcome. The other steps only prepare the pod."""
        return [step for step in self.variant.steps if step.expect and self.runs_of(step)]

    @property
    def shown_run(self) -> tuple[Run, dict[str, Any]]:
        """The first run with an unexpected result, or else the first run."""
        return next(((run, record) for run, record in self.runs if not record["ok"]), self.runs[0])

    def runs_of(self, step: Step) -> list[tuple[Run, dict[str, Any]]]:
        """Return the runs that check a step. A step with an IP address is checked in only one family."""
        return [(run, record) for run, record in self.runs if step.name in record["expected"]]

    def shown_run_of(self, step: Step) -> tuple[Run, dict[str, Any]]:
        """Return the first run in which a step is not as expected, or else preferably the ``shown_run``."""
        runs = self.runs_of(step)
        for run, record in runs:
            if not is_as_expected(record, step.name):
                return run, record
        return self.shown_run if self.shown_run in runs else runs[0]

    def rate(self, step: Step, run: Run, record: dict[str, Any]) -> Rating:
        """Rate a step of one run by the scenario's goal, which is what its fix expects."""
        outcome, _ = split_outcome(record, step)
        if step.name in record["expected"] and not is_as_expected(record, step.name):
            return "bad"
        scenario = run.scenario
        by_address = rate(step, outcome)
        goal = _goal(scenario, step)
        if goal is None:
            return by_address
        if not expect_the_same(step, goal):
            is_other_solution = scenario.use == "sidecar" and self.variant.name != scenario.problem_variant
            return by_address if is_other_solution else "bad"
        return "good" if by_address == "good" or step.name in changing_steps(scenario) else "neutral"


def _goal(scenario: Scenario, step: Step) -> Step | None:
    """Return a step as the scenario's own fix has it. Without a problem or a fix, each step is its own goal."""
    if not (scenario.problem_variant or scenario.fix_variant):
        return step
    fix_steps = (each for fix in scenario.variants if fix.name == scenario.fix_variant for each in fix.steps)
    return next((each for each in fix_steps if each.name == step.name), None)


def expect_the_same(step: Step, other: Step) -> bool:
    return (step.expect, step.through) == (other.expect, other.through)


def group_by_variant(result: ScenarioResult) -> list[VariantResult]:
    """Return the measurements of each variant, in the order of the scenario file."""
    runs = list(zip(result.scenario.runs, result.records, strict=True))
    return [
        VariantResult(
            result.scenario.name, variant, tuple((run, record) for run, record in runs if run.variant is variant)
        )
        for variant in result.scenario.variants
    ]


def is_predicted(record: dict[str, Any]) -> bool:
    return record.get("mode") == "predicted"


def is_as_expected(record: dict[str, Any], step_name: str) -> bool:
    if is_predicted(record):
        return step_name not in record["unexpected"]
    return bool(record["measured"].get(step_name) == record["expected"][step_name])


def split_outcome(record: dict[str, Any], step: Step) -> tuple[str, str]:
    """Return a step's measured outcome and the sidecar listener it went through, such as ("127.0.0.6", "inbound")."""
    if is_predicted(record):
        return record["predicted"].get(step.name, "not predicted"), ""
    outcome, _, listener = record["measured"].get(step.name, NOT_MEASURED).partition(", ")
    return outcome, listener


def is_failure(outcome: str) -> bool:
    return outcome in FAILURES or outcome.startswith("status ")  # an HTTP error, such as "status 503"


def rate(step: Step, outcome: str) -> Rating:
    """Rate an outcome "good" if the application saw its real client, and "bad" if it didn't or the step failed.

    Outcomes that say nothing about the client's address, such as those of outbound connections, are "neutral".
    """
    if is_failure(outcome):
        return "bad"
    if outcome == "each other":  # in the ZooKeeper scenario, the servers see each other's real addresses
        return "good"
    if outcome in (ADMITTED, DENIED):  # protected mode is meant to admit only the pod itself
        return "good" if (outcome == ADMITTED) == (step.origin == "pod") else "bad"
    if outcome == step.origin:
        return "good"
    apparent_client = address_name(outcome)
    # A name that ends in "-second" is the address of that host's second interface.
    is_outbound_or_loopback = step.server_host == "client" or step.target == "loopback"
    if apparent_client not in ADDRESSES or is_outbound_or_loopback:
        return "neutral"
    return "good" if apparent_client.removesuffix("-second") == step.origin else "bad"


def find_problem_and_fix(
    result: ScenarioResult, all_variants: list[VariantResult]
) -> tuple[VariantResult | None, VariantResult | None]:
    """Return the variant that shows a scenario's problem and the variant that shows its fix.

    A scenario can refer to another scenario's variant, as "scenario/variant". None is returned in place of a variant
    that is unspecified or was not run.
    """
    by_name = {f"{entry.scenario_name}/{entry.variant.name}": entry for entry in all_variants}
    by_name |= {entry.variant.name: entry for entry in group_by_variant(result) if entry.variant.name}
    return by_name.get(result.scenario.problem_variant), by_name.get(result.scenario.fix_variant)


def measurement_rows(result: VariantResult) -> Iterator[tuple[tuple[str, ...], str, bool]]:
    """Yield (cells, measured, as expected) for each step and family. Backends with the same outcome share a row."""
    for step in result.checked_steps:
        backends_by_outcome: dict[tuple[int, str, str, str, bool], list[str]] = {}
        for run, record in result.runs_of(step):
            expected = record["expected"][step.name]
            predicted = record["predicted"].get(step.name, NO_PREDICTION)
            measured = record["measured"].get(step.name, NOT_MEASURED)
            outcome = (run.family, expected, predicted, measured, is_as_expected(record, step.name))
            backends_by_outcome.setdefault(outcome, []).append(run.backend)
        for (family, expected, predicted, measured, ok), backends in backends_by_outcome.items():
            all_agree = len(backends) > 1 and tuple(backends) == result.variant.backends
            backend_text = f"all {len(backends)}" if all_agree else ", ".join(backends)
            cells = (result.variant.name, step.title, f"IPv{family}", backend_text, expected, predicted)
            yield cells, measured, ok
