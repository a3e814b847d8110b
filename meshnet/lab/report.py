"""What a run showed, as data, as text, and as files: one page, the data, and the packets."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from meshnet.lab.story import STEP
from meshnet.model.layout import table

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from meshnet.lab.runner import ScenarioResult

NO_PREDICTION = "-"


def report_data(ran: Sequence[ScenarioResult]) -> dict[str, Any]:
    """Everything, ready for JSON: ``expected``, ``predicted`` and ``measured`` are by row and step."""
    return {"ok": all(item.ok for item in ran), "scenarios": [_scenario(item) for item in ran]}


def _scenario(item: ScenarioResult) -> dict[str, Any]:
    scenario = item.scenario
    return {
        "name": scenario.name,
        "about": scenario.about,
        "symptom": scenario.symptom,
        "fix": scenario.fix,
        "ok": item.ok,
        "expected": item.outcomes("expected"),
        "predicted": item.outcomes("predicted"),
        "measured": item.outcomes("measured"),
        "rows": list(item.records),
    }


def differences(item: ScenarioResult) -> list[tuple[str, ...]]:
    """A row of a table for each step that came out otherwise than expected."""
    made: list[tuple[str, ...]] = []
    for record in item.records:
        for name, expected in record["expected"].items():
            measured = record["measured"].get(name, record["error"].split("\n")[0] or "not measured")
            if measured != expected:
                said = record["predicted"].get(name, NO_PREDICTION)
                made.append((item.scenario.name, record["name"], name, expected, said, measured))
    return made


def format_summary(ran: Sequence[ScenarioResult]) -> str:
    """How each scenario came out, and the evidence of the rows that are otherwise than expected."""
    counts = [
        (
            *(item.scenario.name, f"{sum(record['ok'] for record in item.records)} of {len(item.records)}"),
            f"{sum(record['seconds'] for record in item.records):.1f}",
        )
        for item in ran
    ]
    parts = [table(("scenario", "rows as expected", "seconds"), counts)]
    wrong = [line for item in ran for line in differences(item)]
    if wrong:
        parts.append(table(("scenario", "row", "step", "expected", "predicted", "measured"), wrong))
        for item in ran:
            for record in item.records:
                if not record["ok"]:
                    told = [*record["error"].splitlines(), *format_evidence(record)]
                    parts.append("\n".join([f"{item.scenario.name}, {record['name']}:", *(f"  {x}" for x in told)]))
    return "\n\n".join([*parts, f"{sum(item.ok for item in ran)} of {len(ran)} scenarios as expected"])


def format_evidence(record: dict[str, Any]) -> list[str]:
    """What tells why, of one row, as lines of text."""
    told: list[str] = []
    if record["arrows"]:
        told.append(f"packets ({record['packets']} captured):")
        for arrow in record["arrows"]:
            if arrow["kind"] == STEP:
                told.append(f"  {arrow['text']}:")
                continue
            wrong = f"   <-- {arrow['problem']}" if arrow["problem"] else ""
            ends = f"{arrow['from']} > {arrow['to']}"
            told.append(f"  {arrow['at']:9.3f} ms  {arrow['interface']:<5} {ends:<24} {arrow['text']}{wrong}")
        if record["omitted"]:
            told.append(f"  and {record['omitted']} more in between")
    sidecar = record["sidecar"]
    if sidecar["kind"] != "none":
        counts = ", ".join(f"{key} {sidecar[key]}" for key in ("inbound", "outbound", "refused", "failed"))
        told.append(f"the sidecar counted: {counts}")
    for key, title in (("sockets", "sockets"), ("conntrack", "connection tracking"), ("counters", "matched rules")):
        if record[key]:
            told += [f"{title}:", *(f"  {line}" for line in record[key])]
    for name, text in record["logs"].items():
        told += [f"{name} said:", *(f"  {line}" for line in text.splitlines()[-20:])]
    return told


def write_report(ran: Sequence[ScenarioResult], folder: Path) -> None:
    """``index.html``, ``report.json`` and ``report.txt`` in a folder, beside the packets that are there already."""
    from meshnet.lab.page import page

    found = report_data(ran)
    folder.mkdir(parents=True, exist_ok=True)
    folder.joinpath("index.html").write_text(page(found), encoding="utf-8")
    folder.joinpath("report.json").write_text(json.dumps(found, indent=1), encoding="utf-8")
    folder.joinpath("report.txt").write_text(format_details(ran), encoding="utf-8")


def format_details(ran: Sequence[ScenarioResult]) -> str:
    """Every scenario with its rows and the evidence of each."""
    told: list[str] = []
    for item in ran:
        scenario = item.scenario
        told += [f"== {scenario.name}: {scenario.about}", f"   symptom: {scenario.symptom}"]
        told += [f"   fix: {scenario.fix}"] if scenario.fix else []
        for record in item.records:
            told += ["", f"-- {record['name'] or 'one way'}: {'as expected' if record['ok'] else 'NOT as expected'}"]
            for label, expected in record["expected"].items():
                measured = record["measured"].get(label, "not measured")
                said = record["predicted"].get(label, NO_PREDICTION)
                told.append(f"   {label}: expected {expected}, predicted {said}, measured {measured}")
            told += [f"   {line}" for line in (*record["error"].splitlines(), *format_evidence(record))]
        told.append("")
    return "\n".join(told)
