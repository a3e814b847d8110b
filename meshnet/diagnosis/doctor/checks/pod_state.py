"""Fit the findings to a pod whose spec is known: what the spec asks for is no fault, and what is lost is restored."""

from __future__ import annotations

import shlex
from dataclasses import replace

from meshnet.core.model.observed.pod_state import PodState
from meshnet.core.model.rule_id import RuleId
from meshnet.diagnosis.doctor.checks.lost_rules import SOCKET_KINDS
from meshnet.diagnosis.doctor.report import Finding

EXCLUSION_KINDS = ("earlier-rule", "half-excluded", "not-redirected")
OMISSION_KINDS = ("half-rules", "not-redirected")


def with_pod_state(findings: list[Finding], pod: PodState, namespace_option: str, *, is_asked: bool) -> list[Finding]:
    """Return the findings for a pod. If the user ``is_asked`` about one connection, none is added."""
    findings = [finding for finding in findings if not _is_wanted(finding, pod)]
    if pod.has_losses:
        # A look-alike rule would cure the symptom, but verify would still fail, and remove would leave it behind.
        fix, commands = _restoration(pod, namespace_option)
        findings = [
            replace(finding, fix=fix, commands=commands, tried=bool(commands)) if _patches_rules(finding) else finding
            for finding in findings
        ]
    if is_asked:
        return findings
    if pod.mismatch and not any(_explains(finding, pod) for finding in findings):
        findings.insert(0, _describe_mismatch(pod, namespace_option))
    if pod.unknown and not any(finding.severity == "unknown" for finding in findings):
        summary = "cannot tell whether the pod follows its spec"
        findings.append(Finding("unreadable-rules", None, summary, (pod.unknown,), "", severity="unknown"))
    if pod.record_problem:
        fix = "apply the pod's spec again, or recreate the pod"
        findings.append(Finding("damaged-record", None, pod.record_problem, (), fix, severity="warning"))
    return findings


def _describe_mismatch(pod: PodState, namespace_option: str) -> Finding:
    if pod.culprit:
        summary = "another program's rule changes what the pod intercepts"
        return Finding("diverted", None, summary, (pod.culprit, pod.mismatch), "remove or narrow that rule")
    fix, commands = _restoration(pod, namespace_option)
    details = (pod.mismatch, "`meshnet diff` shows all differences")
    summary = "the pod's rules no longer follow its spec"
    return Finding("lost-rules", None, summary, details, fix, commands=commands, tried=bool(commands))


def _explains(finding: Finding, pod: PodState) -> bool:
    """Return whether a finding already reports the pod's mismatch."""
    if finding.severity != "error" or finding.kind in SOCKET_KINDS:
        return False
    if pod.culprit:
        return finding.culprit is not None and pod.culprit.endswith(finding.culprit.rule)
    return not _blames_foreign_rule(finding)


def _patches_rules(finding: Finding) -> bool:
    return bool(finding.commands) and not _blames_foreign_rule(finding)


def _is_wanted(finding: Finding, pod: PodState) -> bool:
    if finding.kind == "one-family":
        return pod.names_families
    if _blames_foreign_rule(finding):
        return False
    has_other_own_rules = pod.mismatch and not pod.culprit
    if finding.culprit is None:
        # A spec that is read from the rules can't excuse an error, because it lacks whatever they have lost.
        is_excused = bool(pod.spec_json) or finding.severity != "error"
        return finding.kind in OMISSION_KINDS and is_excused and not (has_other_own_rules or pod.unknown)
    is_refusal = RuleId.from_comment(finding.culprit.comment).has_pass("closed-port")
    return not has_other_own_rules and (finding.kind in EXCLUSION_KINDS or is_refusal)


def _blames_foreign_rule(finding: Finding) -> bool:
    return finding.culprit is not None and not RuleId.from_comment(finding.culprit.comment)


def _restoration(pod: PodState, namespace_option: str) -> tuple[str, tuple[str, ...]]:
    """Return the advice that restores meshnet's own rules and routes, and its command if the spec fits in one."""
    if not pod.spec_json:
        return "apply the pod's spec again, or recreate the pod", ()
    command = f"printf %s {shlex.quote(pod.spec_json)} | meshnet apply -{namespace_option}"
    return f"apply the pod's spec again: {command}", (command,)
