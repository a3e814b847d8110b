"""Render the lab's results as a standalone HTML page: an overview table, then each problem next to its fix."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from typing import Any

from meshnet.lab.arrows import APPLICATION, STEP
from meshnet.lab.report.files import NO_PREDICTION, format_evidence
from meshnet.lab.report.outcomes import (
    NOT_MEASURED,
    VariantResult,
    find_problem_and_fix,
    group_by_variant,
    rate,
    split_outcome,
)
from meshnet.lab.report.picture import draw_sequence
from meshnet.lab.runner import ScenarioResult
from meshnet.lab.scenario import Step
from meshnet.testbed.topology import ADDRESSES

SYMBOLS = {"good": "✓\N{NO-BREAK SPACE}", "bad": "✗\N{NO-BREAK SPACE}", "neutral": ""}
UNEXPECTED = ' <span class="bad">✗ not as expected</span>'
PATH_DESCRIPTIONS = {
    "direct": "not intercepted",
    "inbound": "via the inbound proxy",
    "outbound": "via the outbound proxy",
    "both": "via both proxies",
}


def render_page(results: Sequence[ScenarioResult]) -> str:
    """Return the complete HTML report."""
    style = Path(__file__).with_suffix(".css").read_text(encoding="utf-8")
    all_variants = [variant for result in results for variant in group_by_variant(result)]
    overview_rows = "".join(_overview_row(result, all_variants) for result in results)
    sections = "".join(_scenario_section(result, all_variants) for result in results)
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1"><link rel="icon" href="data:,">'
        f"<title>meshnet lab</title><style>{style}</style></head><body>"
        "<h1>Which client address does the application see?</h1>"
        f"<p>{sum(result.ok for result in results)} of {len(results)} scenarios ran as expected. Many of them "
        f"reproduce a bug on purpose. The client is {' or '.join(ADDRESSES['client'].values())}.</p>"
        '<p><span class="good">✓ Green</span>: the application saw its real client.<br>'
        '<span class="bad">✗ Red</span>: the client\'s address was lost, or the connection failed.</p>'
        f'<section><table class="overview">{_table_row(("Scenario", "REDIRECT mode", "TPROXY mode"), "th")}'
        f"{overview_rows}</table></section>{sections}</body></html>\n"
    )


def _table_row(cells: Iterable[str], tag: str = "td") -> str:
    """Return a table row. The cells must already be HTML."""
    return "<tr>" + "".join(f"<{tag}>{cell}</{tag}>" for cell in cells) + "</tr>"


def _colour_outcomes(step: Step, outcomes: Iterable[str]) -> str:
    """Return a step's outcomes as HTML, each with the colour and symbol of its rating."""
    ratings = {outcome: rate(step, outcome) for outcome in outcomes}
    return " ".join(
        f'<span class="{rating}">{SYMBOLS[rating]}{escape(outcome)}</span>' for outcome, rating in ratings.items()
    )


def _overview_row(result: ScenarioResult, all_variants: list[VariantResult]) -> str:
    """Return a scenario's row in the overview table, with one cell for each interception mode.

    ``all_variants`` has the results of every scenario, because another scenario may demonstrate the fix.
    """
    name, variants = escape(result.scenario.name), group_by_variant(result)
    warning = "" if result.ok else UNEXPECTED
    title = f'<a href="#{name}">{name}</a>{warning}<small>{escape(result.scenario.about)}</small>'
    step_to_show = _step_changed_by_fix(*find_problem_and_fix(result, all_variants))
    # A pod without rules has no mode, so it appears in both columns as the baseline.
    cells = [
        _overview_cell([variant for variant in variants if variant.mode in (mode, "none")], step_to_show)
        for mode in ("redirect", "tproxy")
    ]
    return _table_row([title, *cells])


def _step_changed_by_fix(broken: VariantResult | None, fixed: VariantResult | None) -> str | None:
    """Compare a scenario's broken and fixed variants. Return the name of the first step that differs, or None."""
    if broken is None or fixed is None:
        return None
    return next((step.name for step in broken.checked_steps if step not in fixed.checked_steps), None)


def _overview_cell(variants: list[VariantResult], key_step: str | None) -> str:
    """Return an overview cell that groups the variants by outcome.

    There is room for only one step per variant. Prefer the step named ``key_step``, then a step that went wrong.
    """
    names_by_outcome: dict[str, list[str]] = {}
    for result in variants:
        candidates = [step for step in result.checked_steps if step.name == key_step]
        candidates += result.bad_steps() + result.checked_steps
        if candidates:
            step = candidates[0]
            names = names_by_outcome.setdefault(_colour_outcomes(step, result.outcomes(step)), [])
            if result.variant.name != result.mode:  # the table already shows the inbound mode
                names.append(result.variant.name)
    entries = [
        f"<p><small>{escape(' · '.join(names))}</small>{outcome}</p>" for outcome, names in names_by_outcome.items()
    ]
    return "".join(entries) or "<small>not tested</small>"


def _scenario_section(result: ScenarioResult, all_variants: list[VariantResult]) -> str:
    """Return a scenario's section: the problem next to the fix, any unexpected results, and all measurements."""
    scenario = result.scenario
    variants = group_by_variant(result)
    if scenario.problem_variant:
        problem, fix = find_problem_and_fix(result, all_variants)
        # If either variant was not run, there is no result to show, so pass the variant's name instead.
        panels = _panel("Problem", scenario.symptom, problem or scenario.problem_variant)
        panels += _panel("Fix", scenario.fix, fix or scenario.fix_variant)
        shown_variants = [problem, fix]
    else:
        panels = _panel("Result", f"{scenario.symptom} {scenario.fix}", variants[0])
        shown_variants = [variants[0]]
    for variant in variants:
        if variant not in shown_variants and not all(record["ok"] for _, record in variant.runs):
            panels += _panel("Unexpected result", description="", result=variant)
    header = _table_row(("Variant", "Step", "Family", "Backends", "Expected", "Predicted", "Measured"), "th")
    rows = "".join(_measurement_rows(variant) for variant in variants)
    return (
        f'<section id="{escape(scenario.name)}"><h2>{escape(scenario.name)}{"" if result.ok else UNEXPECTED}</h2>'
        f'<p>{escape(scenario.about)}</p><div class="panels">{panels}</div>'
        f"<details{'' if result.ok else ' open'}><summary>All measurements</summary>"
        f'<div class="scroll"><table>{header}{rows}</table></div></details></section>'
    )


def _panel(heading: str, description: str, result: VariantResult | str) -> str:
    """Return a panel with the outcomes and packets of one variant.

    If the variant was not run, ``result`` is just the string "SCENARIO/VARIANT", and the panel suggests running it.
    """
    if isinstance(result, str):
        scenario_name = escape(result.partition("/")[0])
        body = f"<small>To see the packets, also run the {scenario_name} scenario.</small>"
    else:
        body = _run_details(result)
    return f'<div class="panel"><h3>{heading}</h3><p>{escape(description)}</p>{body}</div>'


def _run_details(result: VariantResult) -> str:
    """Return the outcomes, diagram and logs of one run of a variant, preferring a run with an unexpected result."""
    unexpected_runs = [(run, record) for run, record in result.runs if not record["ok"]]
    run, record = (unexpected_runs or result.runs)[0]
    title = " · ".join(filter(None, (result.scenario_name, result.variant.name, run.backend, f"IPv{run.family}")))
    items = [f"<li><small>{escape(title)}</small></li>"]
    for step in result.checked_steps:
        outcome, listener = split_outcome(record, step)
        path = f" ({escape(PATH_DESCRIPTIONS.get(listener, listener))})" if listener else ""
        items.append(f"<li>{escape(step.name)}: {_colour_outcomes(step, [outcome])}{path}</li>")
    arrows = _annotate_arrows(record, result.variant.steps)
    diagram = draw_sequence(arrows, record["omitted"], title) if arrows else ""
    evidence = "\n".join([*record["error"].splitlines(), *format_evidence(record)])
    details = f"<details><summary>Packets, sockets and counters</summary><pre>{escape(evidence)}</pre></details>"
    return f"<ul>{''.join(items)}</ul><div>{diagram}{details if evidence else ''}</div>"


def _annotate_arrows(record: dict[str, Any], steps: Sequence[Step]) -> list[dict[str, Any]]:
    """Return the diagram's arrows, with a warning on each SYN that timed out or has the wrong source address."""
    steps_by_name = {step.name: step for step in steps}
    step = steps[0]
    arrows = [dict(arrow) for arrow in record["arrows"]]
    for arrow in arrows:
        if arrow["kind"] == STEP:  # a heading that marks the start of the next step
            step = steps_by_name[arrow["text"]]
        outcome, _ = split_outcome(record, step)
        if arrow["kind"] != "SYN" or arrow["problem"] or rate(step, outcome) != "bad":
            continue
        # The outcome is either a failure or the source address that the application saw.
        if outcome == "timeout":
            arrow["problem"] = "the connection times out"
        elif arrow["to"] == APPLICATION and arrow["text"].startswith((f"SYN {outcome}:", f"SYN [{outcome}]:")):
            arrow["problem"] = "client address lost"
    return arrows


def _measurement_rows(result: VariantResult) -> str:
    """Return a table row for each step and address family. Backends with the same outcome share a row."""
    rows = []
    for step in result.checked_steps:
        backends_by_outcome: dict[tuple[int, str, str, str], list[str]] = {}
        for run, record in result.runs:
            expected = record["expected"][step.name]
            predicted = record["predicted"].get(step.name, NO_PREDICTION)
            measured = record["measured"].get(step.name, NOT_MEASURED)
            backends_by_outcome.setdefault((run.family, expected, predicted, measured), []).append(run.backend)
        for (family, expected, predicted, measured), backends in backends_by_outcome.items():
            all_agree = len(backends) > 1 and tuple(backends) == result.variant.backends
            backend_text = f"all {len(backends)}" if all_agree else ", ".join(backends)
            cells = (result.variant.name, step.name, f"IPv{family}", backend_text, expected, predicted)
            warning = "" if measured == expected else UNEXPECTED
            rows.append(_table_row([*map(escape, cells), escape(measured) + warning]))
    return "".join(rows)
