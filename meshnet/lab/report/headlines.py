"""Say in a few lines what a failed scenario expected, and what happened instead."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from meshnet.lab.report.outcomes import (
    NOT_MEASURED,
    PATHS,
    VariantResult,
    group_by_variant,
    is_as_expected,
    is_predicted,
)
from meshnet.lab.runs.runner import ScenarioResult
from meshnet.lab.scenario import LOOP, Run, Step
from meshnet.lab.testbed.topology import address_name

FAILURE_PHRASES = {
    "refused": "the connection is refused",
    "reset": "the connection is reset",
    "timeout": "timeout, with no answer",
    "unreachable": "the target is unreachable",
    LOOP: "the proxy connects to itself in a loop",
}


def failure_headlines(results: Sequence[ScenarioResult]) -> list[str]:
    """Return a paragraph for each error and each unexpected step. Runs that fail alike share one."""
    variants = [variant for result in results if not result.ok for variant in group_by_variant(result)]
    return [paragraph for variant in variants for paragraph in _headlines(variant)]


def _headlines(result: VariantResult) -> Iterator[str]:
    title = ", ".join(filter(None, (result.scenario_name, result.variant.name)))
    errors = dict.fromkeys(record["error"] for _, record in result.runs if record["error"])
    for first_line in dict.fromkeys(error.splitlines()[0] for error in errors):
        yield f"{title}: cannot run: {first_line}"
    for step in result.checked_steps:
        runs = [(run, record) for run, record in result.runs_of(step) if not record["error"]]
        alike: dict[tuple[str, str], list[tuple[Run, dict[str, Any]]]] = {}
        for run, record in runs:
            if not is_as_expected(record, step.name):
                outcome, _, listener = _actual(record, step).partition(", ")
                alike.setdefault((address_name(outcome), listener), []).append((run, record))
        for failed in alike.values():
            _, record = failed[0]
            scope = "" if len(failed) == len(runs) else f" with {_describe_runs([run for run, _ in failed])}"
            verb = "predicted" if is_predicted(record) else "happened"
            yield (
                f"{title}: step {_describe_step(step)} is not as expected{scope}\n"
                f"  expected: {_describe_outcome(record['expected'][step.name])}\n"
                f"  {verb}: {_describe_outcome(_actual(record, step))}"
            )


def _actual(record: dict[str, Any], step: Step) -> str:
    outcomes: dict[str, str] = record["predicted" if is_predicted(record) else "measured"]
    return outcomes.get(step.name, NOT_MEASURED)


def _describe_runs(runs: list[Run]) -> str:
    return ", ".join(f"{run.backend} IPv{run.family}" for run in runs)


def _describe_step(step: Step) -> str:
    if not step.needs_server:
        return repr(step.title)
    return f"{step.title!r} ({step.origin} to {step.target}, port {step.server_ports[0]})"


def _describe_outcome(text: str) -> str:
    """Put an outcome such as ``127.0.0.6, inbound`` into words."""
    outcome, _, listener = text.partition(", ")
    phrase = FAILURE_PHRASES.get(outcome, outcome)
    if (name := address_name(outcome)) != outcome:
        phrase = f"the server sees {outcome} ({name})"
    elif "." in outcome or ":" in outcome:
        phrase = f"the server sees {outcome}"
    return f"{phrase}, {PATHS.get(listener, listener)}" if listener else phrase
