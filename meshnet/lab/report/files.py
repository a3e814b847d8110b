"""Format the lab's results as JSON, text and report files.

A scenario runs once per variant, backend and address family. A *record* is a dict with the results of one run.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from meshnet.compat import with_old_keys
from meshnet.core.model.layout import paragraph, table
from meshnet.lab.report.evidence import format_evidence, format_packets
from meshnet.lab.report.headlines import failure_headlines
from meshnet.lab.report.outcomes import (
    NO_PREDICTION,
    VariantResult,
    find_problem_and_fix,
    group_by_variant,
    is_as_expected,
    measurement_rows,
    split_outcome,
)
from meshnet.lab.report.page import render_page
from meshnet.lab.report.rule_diff import rule_diff, spec_changes
from meshnet.lab.runs.runner import ScenarioResult


def report_data(results: Sequence[ScenarioResult]) -> dict[str, Any]:
    """Return the results as JSON-serialisable data."""
    mode = "predicted" if any(result.missing for result in results) else "measured"
    return {
        "ok": all(result.ok for result in results),
        "mode": mode,
        "scenarios": [_scenario_data(result) for result in results],
    }


def _scenario_data(result: ScenarioResult) -> dict[str, Any]:
    """Return one scenario's JSON data. ``expected``, ``predicted`` and ``measured`` are keyed by run, then step."""
    scenario = result.scenario
    return {
        "name": scenario.name,
        "about": scenario.about,
        "symptom": scenario.symptom,
        "cause": scenario.cause,
        "fix": scenario.fix,
        "references": scenario.references,
        "old_name": scenario.old_name,
        "mode": "predicted" if result.missing else "measured",
        "missing": result.missing,
        "rule_diff": rule_diff(scenario),
        "ok": result.ok,
        "expected": result.outcomes("expected"),
        "predicted": result.outcomes("predicted"),
        "measured": result.outcomes("measured"),
        "runs": list(result.records),
    }


def differences(result: ScenarioResult) -> list[tuple[str, ...]]:
    """Return (scenario, run, step, expected, predicted, measured) for each step with an unexpected outcome."""
    mismatches: list[tuple[str, ...]] = []
    for record in result.records:
        for step_name, expected in record["expected"].items():
            error_summary, _, _ = record["error"].partition("\n")
            measured = record["measured"].get(step_name, error_summary or "not measured")
            if not is_as_expected(record, step_name):
                predicted = record["predicted"].get(step_name, NO_PREDICTION)
                mismatches.append((result.scenario.name, record["name"], step_name, expected, predicted, measured))
    return mismatches


def format_summary(results: Sequence[ScenarioResult]) -> str:
    """Return what went wrong, if anything, and then the results."""
    return "\n\n".join([*failure_headlines(results), _format_results(results)])


def _format_results(results: Sequence[ScenarioResult]) -> str:
    """Return a table of results per scenario, followed by the evidence for each kind of failure."""
    counts = [
        (
            result.scenario.name,
            f"{sum(record['ok'] for record in result.records)} of {len(result.records)}"
            + (" (predicted)" if result.missing else ""),
            f"{sum(record['seconds'] for record in result.records):.1f}",
        )
        for result in results
    ]
    parts = [*_prediction_notice(results), table(("scenario", "passing runs", "seconds"), counts)]
    mismatches = [line for result in results for line in differences(result)]
    if mismatches:
        parts.append(table(("scenario", "run", "step", "expected", "predicted", "measured"), mismatches))
        for result in results:
            if not result.missing:
                parts += _failures(result)
    total = f"{sum(result.ok for result in results)} of {len(results)} scenarios as expected"
    if predicted_count := sum(bool(result.missing) for result in results):
        total += f" ({predicted_count} only predicted)"
    return "\n\n".join([*parts, total])


def _failures(result: ScenarioResult) -> list[str]:
    """Return the evidence of the failed runs. Of those that fail in the same steps, only the first is shown."""
    alike: dict[tuple[str, ...], list[dict[str, Any]]] = {}
    for record in result.records:
        if not record["ok"]:
            failed_steps = [step for step in record["expected"] if not is_as_expected(record, step)]
            alike.setdefault((record["error"], *failed_steps), []).append(record)
    parts = []
    for first, *others in alike.values():
        evidence = format_evidence(first | {"decoded": ()})  # the decoded frames mostly repeat the packets
        lines = [f"{result.scenario.name}, {first['name']}:", *first["error"].splitlines(), *evidence]
        if others:
            lines.append(f"(runs that fail in the same steps: {len(others)} more. --report DIR saves their evidence)")
        parts.append("\n  ".join(lines))
    return parts


def _prediction_notice(results: Sequence[ScenarioResult]) -> list[str]:
    missing = dict.fromkeys(entry for result in results for entry in result.missing)
    if not missing:
        return []
    heading = "PREDICTION by meshnet's simulator: the predicted runs sent no traffic. Real traffic needs:"
    return ["\n  - ".join([heading, *missing])]


def write_report(results: Sequence[ScenarioResult], directory: Path, referenced: Sequence[ScenarioResult] = ()) -> None:
    """Write ``index.html``, ``report.json`` and ``report.txt`` to ``directory``."""
    data = report_data(results)
    directory.mkdir(parents=True, exist_ok=True)
    directory.joinpath("index.html").write_text(render_page(results, referenced), encoding="utf-8")
    directory.joinpath("report.json").write_text(json.dumps(with_old_keys("lab", data), indent=1), encoding="utf-8")
    directory.joinpath("report.txt").write_text(format_details(results, referenced), encoding="utf-8")


def format_stories(results: Sequence[ScenarioResult], referenced: Sequence[ScenarioResult] = ()) -> str:
    """Return each scenario's cause, fix and outcomes, followed by the summary.

    ``referenced`` has the problems and fixes that belong to other scenarios.
    """
    variants = [variant for result in (*results, *referenced) for variant in group_by_variant(result)]
    stories = ("\n".join(_story(result, variants)) for result in results)
    return "\n\n".join([*failure_headlines(results), *stories, _format_results(results)])


def _story(result: ScenarioResult, all_variants: list[VariantResult]) -> list[str]:
    scenario = result.scenario
    lines = [f"== {scenario.name}: {scenario.about}".removesuffix(": ")]
    descriptions = {"symptom": scenario.symptom, "cause": scenario.cause, "fix": scenario.fix}
    lines += [paragraph(text, f"   {key}: ") for key, text in descriptions.items() if text]
    lines += [f"   the fix sets {line}" for line in spec_changes(scenario)]
    lines += [f"   see: {url}" for url in scenario.references]
    if changes := rule_diff(scenario):
        lines += ["", "   what differs (- only in the problem, + only in the fix):"]
        lines += [f"   {line}" for line in changes]
    variants = group_by_variant(result)
    problem, fix = find_problem_and_fix(result, all_variants)
    examples = {"problem": problem, "fix": fix} if problem or fix else {"first variant": variants[0]}
    for role, variant in examples.items():
        if variant is not None:
            lines += ["", *_example_run(role, variant)]
    rows = [(*cells, measured) for variant in variants for cells, measured, _ in measurement_rows(variant)]
    header = ("variant", "step", "family", "backends", "expected", "predicted", "measured")
    return [*lines, "", table(header, rows, indent="   ")]


def _example_run(role: str, variant: VariantResult) -> list[str]:
    run, record = variant.shown_run
    lines = [f"-- the {role}, {record.get('mode', 'measured')} in {variant.scenario_name} ({run.name})"]
    lines += [f"   {step.title}: {split_outcome(record, step)[0]}" for step in run.steps if step.expect]
    return lines + [f"   {line}" for line in (*record["error"].splitlines(), *format_packets(record))]


def format_details(results: Sequence[ScenarioResult], referenced: Sequence[ScenarioResult] = ()) -> str:
    """Return the full text report, which ends with the evidence of every measured run."""
    lines = [format_stories(results, referenced)]
    for result in results:
        if result.missing:
            continue
        lines += ["", f"== all runs of {result.scenario.name}"]
        for record in result.records:
            lines += ["", f"-- {record['name'] or 'default'}: {'as expected' if record['ok'] else 'NOT as expected'}"]
            lines += [f"   {line}" for line in (*record["error"].splitlines(), *format_evidence(record))]
    return "\n".join([*lines, ""])
