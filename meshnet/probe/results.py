"""The results of ``verify``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from meshnet.core.model.rule_id import RuleId
from meshnet.probe.findings import Findings
from meshnet.probe.findings import ProbeResult as ProbeResult
from meshnet.probe.findings import Skipped as Skipped
from meshnet.probe.findings import SkippedCheck as SkippedCheck
from meshnet.probe.findings import SkippedInterface as SkippedInterface
from meshnet.probe.findings import UntouchedRule as UntouchedRule
from meshnet.probe.report import ONWARD_LEGS as ONWARD_LEGS
from meshnet.probe.report import SYMPTOMS as SYMPTOMS
from meshnet.probe.report import first_line, format_report

if TYPE_CHECKING:
    from meshnet.probe.cases.flows import Probe


@dataclass(frozen=True, slots=True)
class Verification(Findings):
    """The result of ``verify``: its findings, and their report. It is false if anything failed."""

    @property
    def ok(self) -> bool:
        """Whether something was tested, and nothing failed."""
        return self.passes()

    @property
    def answer(self) -> str:
        """One sentence that says what failed, or what was shown to work."""
        return first_line(self)

    def __bool__(self) -> bool:
        return self.ok

    def __str__(self) -> str:
        return self.text(verbose=True)

    def text(self, *, verbose: bool) -> str:
        """Return the report. Only ``verbose`` lists the probes that passed, and the rules that none proves."""
        return format_report(self, verbose=verbose)


def probe_result(probe: Probe, outcome: str) -> ProbeResult:
    """Return the result of a probe that had this outcome."""
    predicted = probe.predicted
    return ProbeResult(
        probe.name, probe.flow, predicted.disposition, predicted.reason, outcome, "", predicted.spec, predicted.port
    )


def merge(*parts: Verification) -> Verification:
    """Return one result with the findings of all parts. The backend and the spec's origin are the first one's."""
    return replace(
        parts[0],
        probes=tuple(probe for part in parts for probe in part.probes),
        not_probed=tuple(dict.fromkeys(skipped for part in parts for skipped in part.not_probed)),
        notices=tuple(dict.fromkeys(notice for part in parts for notice in part.notices)),
        rules_untouched=tuple(rule for part in parts for rule in part.rules_untouched),
        rules_unproven=tuple(rule for part in parts for rule in part.rules_unproven),
        rules_missing=tuple(dict.fromkeys(rule_id for part in parts for rule_id in part.rules_missing)),
        routes_missing=tuple(dict.fromkeys(route for part in parts for route in part.routes_missing)),
        has_stand_ins=any(part.has_stand_ins for part in parts),
        has_untested_legs=any(part.has_untested_legs for part in parts),
        program_faults=tuple(fault for part in parts for fault in part.program_faults),
        connections=tuple(connection for part in parts for connection in part.connections),
        attempts=tuple(attempt for part in parts for attempt in part.attempts),
        destinations=tuple(destination for part in parts for destination in part.destinations),
        causes=tuple(dict.fromkeys(cause for part in parts for cause in part.causes)),
        doctor_command=next((part.doctor_command for part in parts if part.doctor_command), ""),
        mismatch=next((part.mismatch for part in parts if part.mismatch), ""),
        stages=tuple(stage for part in parts for stage in part.stages),
    )


def noting(*notices: str) -> Verification:
    """Return a part that has only notes."""
    return Verification(notices=notices)


def combine(results: Mapping[str, Verification]) -> Verification:
    """Return one result for several specs. A note names each spec that the others' probes would hide as untested."""
    parts = list(results.values())
    if len(parts) == 1:
        return parts[0]
    untested = [f"nothing of {name} was tested" for name, part in results.items() if not part.probes]
    merged = merge(*parts, noting(*untested))
    # A rule that the specs share is proven if the probes of any of them need it.
    counts = Counter(merged.rules_unproven)
    unproven = (rule for rule, count in counts.items() if RuleId(rule.id).spec_name or count == len(parts))
    return replace(merged, rules_unproven=tuple(unproven))
