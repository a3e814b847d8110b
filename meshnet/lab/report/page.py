"""Render the lab's results as a standalone HTML page: an overview table, then each problem next to its fix."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from meshnet.lab.diagram.arrows import APPLICATION, STEP
from meshnet.lab.report.evidence import format_evidence, lane_names
from meshnet.lab.report.headlines import failure_headlines
from meshnet.lab.report.outcomes import (
    PATHS,
    VariantResult,
    expect_the_same,
    find_problem_and_fix,
    group_by_variant,
    is_as_expected,
    is_failure,
    measurement_rows,
    split_outcome,
)
from meshnet.lab.report.picture import TEMPLATES, draw_sequence
from meshnet.lab.report.rule_diff import rule_diff, spec_changes
from meshnet.lab.runs.runner import ScenarioResult
from meshnet.lab.scenario import Scenario, Step
from meshnet.lab.testbed.topology import ADDRESSES, address

POD_BUGS = "Sidecars"
HOST_BUGS = "Front proxies, gateways, UDP and services"
RULE_BUGS = "Sidecars with raw rules"
WITHOUT_BUG = "Other setups"


@dataclass(frozen=True, slots=True)
class Section:
    """A scenario's results, with the variants that show its problem and its fix, if it has those."""

    result: ScenarioResult
    variants: list[VariantResult]
    problem: VariantResult | None
    fix: VariantResult | None

    def key_step(self, variant: VariantResult) -> Step:
        """Return a variant's step for the overview: an unexpected one, or else the first that the fix changes."""
        steps = variant.checked_steps
        _, record = variant.shown_run
        unexpected = [name for name in record["expected"] if not is_as_expected(record, name)]
        by_name = {step.name: step for step in steps}
        return next((by_name[name] for name in (*unexpected, *self._changed_steps()) if name in by_name), steps[0])

    def shows_path(self, variant: VariantResult) -> bool:
        """Return whether the overview must also say which way the key step took, because that is what differs."""
        step = self.key_step(variant)
        compared = [other for each in (self.problem, self.fix) if each for other in each.checked_steps]
        paths = {other.through for other in compared if other.name == step.name and other.through}
        return len(paths) > 1 or not self.result.ok

    @property
    def example(self) -> VariantResult:
        """The first variant with an unexpected result, or else the fix, or else the first."""
        failed = (variant for variant in self.variants if not all(record["ok"] for _, record in variant.runs))
        return next(failed, self.fix or self.variants[0])

    def _changed_steps(self) -> list[str]:
        if self.problem is None or self.fix is None:
            return []
        goals = {step.name: step for step in self.fix.checked_steps}
        steps = self.problem.checked_steps
        return [step.name for step in steps if not expect_the_same(step, goals.get(step.name, step))]


def render_page(results: Sequence[ScenarioResult], referenced: Sequence[ScenarioResult] = ()) -> str:
    """Return the complete HTML report. ``referenced`` has the problems and fixes that belong to other scenarios."""
    all_variants = [variant for result in (*results, *referenced) for variant in group_by_variant(result)]
    sections = [Section(each, group_by_variant(each), *find_problem_and_fix(each, all_variants)) for each in results]
    overview: dict[str, list[Section]] = {title: [] for title in (POD_BUGS, HOST_BUGS, RULE_BUGS, WITHOUT_BUG)}
    for section in sections:
        overview[_table_title(section.result.scenario)].append(section)
    return TEMPLATES.get_template("page.html").render(
        results=results,
        sections=sections,
        overview=overview,
        paths=PATHS,
        failure_headlines=failure_headlines,
        client_addresses=ADDRESSES["client"].values(),
        addresses=ADDRESSES,
        annotate_arrows=_annotate_arrows,
        draw_sequence=draw_sequence,
        format_evidence=format_evidence,
        measurement_rows=measurement_rows,
        lane_names=lane_names,
        rule_diff=rule_diff,
        spec_changes=spec_changes,
        split_outcome=split_outcome,
    )


def _table_title(scenario: Scenario) -> str:
    """Return the title of the overview's table that lists a scenario."""
    if not scenario.problem_variant:
        return WITHOUT_BUG
    if scenario.use != "sidecar":
        return HOST_BUGS
    return RULE_BUGS if all(variant.rules for variant in scenario.variants) else POD_BUGS


def _annotate_arrows(result: VariantResult) -> list[dict[str, Any]]:
    """Return the diagram's arrows, with a warning on each SYN that timed out or has the wrong source address."""
    run, record = result.shown_run
    steps = run.steps
    steps_by_name = {step.title: step for step in steps}
    step = steps[0]
    arrows = [dict(arrow) for arrow in record["arrows"]]
    for arrow in arrows:
        if arrow["kind"] == STEP:  # a heading that marks the start of the next step
            step = steps_by_name[arrow["text"]]
        outcome, _ = split_outcome(record, step)
        is_intended_failure = step.expect and is_failure(outcome) and result.rate(step, run, record) != "bad"
        if is_intended_failure and result.variant.name == run.scenario.fix_variant:
            arrow["problem"] = ""
        if arrow["kind"] not in ("SYN", "datagram") or arrow["problem"] or result.rate(step, run, record) != "bad":
            continue
        # The outcome is either a failure or the source address that the application saw.
        if outcome == "timeout" and run.scenario.use == "sidecar":
            arrow["problem"] = "the connection times out"
        elif arrow["to"] == APPLICATION and outcome != address(step.origin, run.family) and _is_from(arrow, outcome):
            arrow["problem"] = "client address lost"
    return arrows


def _is_from(arrow: dict[str, Any], address: str) -> bool:
    return bool(arrow["text"].partition(" ")[2].startswith((f"{address}:", f"[{address}]:")))
