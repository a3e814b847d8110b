"""Render the lab's results as a standalone HTML page: an overview table, then each problem next to its fix."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshnet.lab.diagram.arrows import APPLICATION, STEP
from meshnet.lab.report.evidence import format_evidence, lane_names
from meshnet.lab.report.outcomes import (
    VariantResult,
    changing_steps,
    find_problem_and_fix,
    group_by_variant,
    measurement_rows,
    rate,
    split_outcome,
)
from meshnet.lab.report.picture import TEMPLATES, draw_sequence
from meshnet.lab.report.rule_diff import rule_diff
from meshnet.lab.runs.runner import ScenarioResult
from meshnet.lab.testbed.topology import ADDRESSES


def render_page(results: Sequence[ScenarioResult], referenced: Sequence[ScenarioResult] = ()) -> str:
    """Return the complete HTML report. ``referenced`` has the problems and fixes that belong to other scenarios."""
    all_variants = [variant for result in (*results, *referenced) for variant in group_by_variant(result)]
    return TEMPLATES.get_template("page.html").render(
        results=results,
        sections=[
            (result, group_by_variant(result), *find_problem_and_fix(result, all_variants)) for result in results
        ],
        client_addresses=ADDRESSES["client"].values(),
        addresses=ADDRESSES,
        annotate_arrows=_annotate_arrows,
        draw_sequence=draw_sequence,
        format_evidence=format_evidence,
        measurement_rows=measurement_rows,
        overview_cell=_overview_cell,
        changing_steps=changing_steps,
        lane_names=lane_names,
        rule_diff=rule_diff,
        split_outcome=split_outcome,
    )


def _step_changed_by_fix(broken: VariantResult | None, fixed: VariantResult | None) -> str | None:
    """Compare a scenario's broken and fixed variants. Return the name of the first step that differs, or None."""
    if broken is None or fixed is None:
        return None
    return next((step.name for step in broken.checked_steps if step not in fixed.checked_steps), None)


def _overview_cell(
    variants: list[VariantResult], mode: str, broken: VariantResult | None, fixed: VariantResult | None
) -> dict[tuple[tuple[str, str], ...], list[str]]:
    """Return the names of one mode's variants, grouped by their (outcome, rating) pairs.

    There is room for only one step per variant. Prefer the step that the fix changes, then a step that went wrong.
    """
    key_step = _step_changed_by_fix(broken, fixed)
    names_by_outcome: dict[tuple[tuple[str, str], ...], list[str]] = {}
    for result in variants:
        candidates = [step for step in result.checked_steps if step.name == key_step]
        candidates += result.bad_steps() + result.checked_steps
        if candidates and result.mode in (mode, "none"):  # a pod without rules is the baseline of both modes
            step = candidates[0]
            outcomes = tuple((outcome, rate(step, outcome)) for outcome in result.outcomes(step))
            names = names_by_outcome.setdefault(outcomes, [])
            if result.variant.name != result.mode:  # the table already shows the inbound mode
                names.append(result.variant.name)
    return names_by_outcome


def _annotate_arrows(result: VariantResult) -> list[dict[str, Any]]:
    """Return the diagram's arrows, with a warning on each SYN that timed out or has the wrong source address."""
    run, record = result.shown_run
    steps = result.variant.steps
    steps_by_name = {step.title: step for step in steps}
    step = steps[0]
    arrows = [dict(arrow) for arrow in record["arrows"]]
    for arrow in arrows:
        if arrow["kind"] == STEP:  # a heading that marks the start of the next step
            step = steps_by_name[arrow["text"]]
        outcome, _ = split_outcome(record, step)
        if arrow["kind"] not in ("SYN", "datagram") or arrow["problem"] or result.rate(step, run, record) != "bad":
            continue
        # The outcome is either a failure or the source address that the application saw.
        if outcome == "timeout" and run.scenario.use == "sidecar":
            arrow["problem"] = "the connection times out"
        elif arrow["to"] == APPLICATION and outcome != ADDRESSES[step.origin][run.family] and _is_from(arrow, outcome):
            arrow["problem"] = "client address lost"
    return arrows


def _is_from(arrow: dict[str, Any], address: str) -> bool:
    return bool(arrow["text"].partition(" ")[2].startswith((f"{address}:", f"[{address}]:")))
