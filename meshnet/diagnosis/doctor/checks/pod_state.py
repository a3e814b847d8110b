"""Fit the findings to a pod whose spec is known: what the spec asks for is no fault, and what is lost is restored."""

from __future__ import annotations

import shlex
from dataclasses import replace

from meshnet.core.model.observed.pod_state import PodState
from meshnet.core.model.rule_id import RuleId
from meshnet.diagnosis.doctor.checks.lost_rules import SOCKET_KINDS
from meshnet.diagnosis.doctor.report import Finding

EXCLUSION_KINDS = ("earlier-rule", "half-excluded", "not-redirected")


def with_pod_state(findings: list[Finding], pod: PodState, namespace_option: str, *, is_asked: bool) -> list[Finding]:
    """Return the findings for a pod with a record. If the user ``is_asked`` about one connection, none is added."""
    findings = [finding for finding in findings if not _is_wanted(finding, pod)]
    if not pod.mismatch:
        return findings
    fix, commands = _restoration(pod, namespace_option)
    revised = []
    for finding in findings:
        if pod.has_losses and finding.commands and not _blames_foreign_rule(finding):
            # A look-alike rule would cure the symptom, but verify would still fail, and remove would leave it behind.
            finding = replace(finding, fix=fix, commands=commands, tried=bool(commands))
        revised.append(finding)
    is_explained = any(finding.severity == "error" and finding.kind not in SOCKET_KINDS for finding in revised)
    if is_explained or is_asked:
        return revised
    details = (pod.mismatch, "`meshnet diff` shows all differences")
    drift = Finding("lost-rules", None, "the pod's rules no longer follow its spec", details, fix)
    others = (finding for finding in revised if finding.kind != drift.kind)
    return [replace(drift, commands=commands, tried=bool(commands)), *others]


def _is_wanted(finding: Finding, pod: PodState) -> bool:
    if finding.kind == "one-family":
        return pod.names_families
    blames_own_rule = finding.culprit is not None and not _blames_foreign_rule(finding)
    return not pod.mismatch and finding.kind in EXCLUSION_KINDS and blames_own_rule


def _blames_foreign_rule(finding: Finding) -> bool:
    return finding.culprit is not None and not RuleId.from_comment(finding.culprit.comment)


def _restoration(pod: PodState, namespace_option: str) -> tuple[str, tuple[str, ...]]:
    """Return the advice that restores meshnet's own rules and routes, and its command if the spec fits in one."""
    if not pod.spec_json:
        return "apply the pod's spec again, or recreate the pod", ()
    command = f"printf %s {shlex.quote(pod.spec_json)} | meshnet apply -{namespace_option}"
    return f"apply the pod's spec again: {command}", (command,)
