"""Let what was seen overrule what was predicted, and say where the two disagree."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from meshnet.core.model.observed.recording import Recording
from meshnet.diagnosis.doctor.findings.disagreements import OLD_ENTRY
from meshnet.diagnosis.doctor.findings.prerequisites import DISCOVERY
from meshnet.diagnosis.doctor.record.follow import PASSED_BACK, Followed
from meshnet.diagnosis.doctor.record.timeline import ENDS_BEYOND, STOPPED_HERE, End
from meshnet.diagnosis.doctor.report import SEVERITIES, CheckedPath, Diagnosis, Finding
from meshnet.diagnosis.snapshot import Unseen

KINDS: dict[End, str] = {
    "dropped": "dropped",
    "reply-dropped": "lost-reply",
    "reply-vanished": "lost-reply",
    "reply-astray": "lost-reply",
}
"""The kinds of findings that existed before there were recordings. All other ends are ``attempt-failed``."""

SUSPECTS: dict[End, tuple[str, ...]] = {
    "reply-astray": ("reply-address",),
    "vanished": ("conntrack-full",),
    "no-answer": ("listener-mode",),
    "onward-failed": ("loop", "listener-mode", "proxy-unhealthy"),
}
"""The kinds of warnings and notes that predict each end. The rules alone can't tell whether they do harm."""


DISPROVED_BY_ANSWER = ("reply-address", "listener-mode", "loop", "dropped")
"""The warnings that a connection may fail, depending on what a program does."""

GUESSED_FROM_CONNTRACK = "unanswered"
UNKNOWN_CAUSE = "start at the step that failed"
FURTHER_ON = "to follow it further, run doctor where the request went"
BEYOND_THE_RULES: tuple[End, ...] = (*PASSED_BACK, "not-accepted", "onward-failed", "no-reply", "refused-beyond")
LOST_ON_THE_WAY = ("dropped", "rejected", "unsent")


def overrule(
    diagnosis: Diagnosis,
    recording: Recording,
    followed: Followed,
    explain: Callable[[], Finding | None] = lambda: None,
    difference: str = "",
) -> Diagnosis:
    """Return the diagnosis with what was seen. ``explain`` is asked for a cause if no finding has one.

    ``difference`` says how the request took another path than in the simulator, which then explains nothing.
    """
    timeline = followed.timeline
    diagnosis = replace(diagnosis, timeline=timeline)
    if recording.trace_gap:
        diagnosis = replace(diagnosis, notes=(*diagnosis.notes, f"no rules were traced: {recording.trace_gap}"))
    if followed.path is None:
        remedy = "connect while doctor watches; if you did, the request took another way, or had no route"
        return replace(diagnosis, unseen=(*diagnosis.unseen, Unseen("traffic", timeline.summary, remedy)))
    predicted = {path.result for path in diagnosis.checked}
    is_wrong = bool(difference) or (followed.is_answered and "works" not in predicted)
    findings = []
    disagreements = [difference] if difference else []
    for finding in diagnosis.findings:
        if finding.kind == GUESSED_FROM_CONNTRACK:
            continue
        is_cause = finding.severity == "error" and finding.basis == "predicted"
        if is_cause and (is_wrong or _contradicts(finding, followed)):
            disagreements.append(f"the simulator expected something else: {finding.summary}")
            finding = replace(finding, severity="note", details=(*finding.details, "the recording contradicts this"))
        elif finding.severity == "error" and (followed.is_answered or _is_not_reached(finding, timeline.end)):
            finding = replace(finding, severity="warning")  # it didn't stop this connection
        elif followed.is_answered and finding.kind in DISPROVED_BY_ANSWER:
            finding = replace(finding, severity="note")
        findings.append(finding)
    if timeline.result == "fails":
        findings = _with_cause(findings, followed, None if difference else explain)
        cause = next((finding for finding in findings if finding.severity == "error"), None)
        findings.insert(0, _failure(recording, followed, cause))
        if predicted == {"works"} and cause is None and timeline.end not in BEYOND_THE_RULES:
            disagreements.append("the simulator expected the rules to let it through")
    return replace(
        diagnosis,
        findings=tuple(sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity))),
        checked=(_headline(followed.path, findings),),
        unseen=tuple(gap for gap in diagnosis.unseen if gap.kind not in ("paths", "connections")),
        disagreements=tuple(disagreements),
        route=() if disagreements else diagnosis.route,
    )


def _is_not_reached(finding: Finding, end: End) -> bool:
    """Return whether a fault would stop the server's reply, although no reply ever came."""
    return end in ENDS_BEYOND and finding.failing_step > 1 and finding.steps[0].end in ("left", "forwarded")


def _has_error(findings: list[Finding]) -> bool:
    return any(finding.severity == "error" for finding in findings)


def _with_cause(
    findings: list[Finding], followed: Followed, explain: Callable[[], Finding | None] | None
) -> list[Finding]:
    """Return the findings with the cause of a failed attempt as their first error, if it is known."""
    families = (None, followed.path.family if followed.path else None)
    own = [finding for finding in findings if finding.family in families]
    if not _has_error(own):
        own = [replace(finding, severity="error") if finding.kind == OLD_ENTRY else finding for finding in own]
    if explain and not _has_error(own):
        own = [_confirmed(finding, followed.timeline.end) for finding in own]
        if not _has_error(own) and (suspect := explain()):
            others = (other for other in own if (other.kind, other.culprit) != (suspect.kind, suspect.culprit))
            own = [suspect, *others]
    own.sort(key=lambda finding: followed.culprit is not None and finding.culprit != followed.culprit)
    return [*own, *(finding for finding in findings if finding.family not in families)]


def _confirmed(finding: Finding, end: End) -> Finding:
    """Make a suspicion the cause, if the attempt ended as it predicts."""
    if finding.kind not in SUSPECTS.get(end, ()):
        return finding
    return replace(finding, severity="error", summary=f"possible cause: {finding.summary}")


def _contradicts(finding: Finding, followed: Followed) -> bool:
    """Return whether a predicted fault lies at another step than the one that was seen to fail."""
    end = followed.timeline.end
    is_connected = end == "no-fault" and followed.path is not None and followed.path.transport == "tcp"
    if finding.namespace or finding.kind == DISCOVERY:  # these predict that there is no handshake
        is_past_handshake = end in PASSED_BACK and followed.path is not None and followed.path.transport == "tcp"
        return is_connected or is_past_handshake or end in ("dropped", "reply-dropped")
    if not (followed.timeline.result == "fails" or is_connected) or not finding.steps:
        return False
    is_at_request = finding.failing_step == 1
    first = finding.steps[0]
    if end == "no-answer" and followed.path is not None and followed.path.transport == "udp":
        return False  # nothing shows that the datagram reached a socket
    if end not in STOPPED_HERE:
        return is_at_request and first.end in LOST_ON_THE_WAY
    if end == "vanished" and finding.failing_step == 2 and first.end == "delivered":
        return False  # a reply that has no route, or that an untraced rule drops, is never captured
    if end == "no-next-hop" or not is_at_request:
        return True
    seen = followed.culprit
    return seen is not None and not any(
        (hop.table, hop.chain, hop.number) == (seen.table, seen.chain, seen.number) for hop in first.hops
    )


def _failure(recording: Recording, followed: Followed, cause: Finding | None) -> Finding:
    timeline = followed.timeline
    end = followed.failed_onward.ending.end if followed.failed_onward else timeline.end
    next_step = FURTHER_ON if end in ("no-reply", "refused-beyond") else UNKNOWN_CAUSE
    fix = cause.fix if cause and cause.fix else next_step
    details = tuple(step.text for step in timeline.steps if step.worked)
    kind = KINDS.get(timeline.end, "attempt-failed")
    family = recording.symptom.family
    return Finding(kind, family, timeline.summary, details, fix, followed.culprit, basis="observed", is_timeline=True)


def _headline(path: CheckedPath, findings: list[Finding]) -> CheckedPath:
    """Return what was seen, unless that decides nothing and a finding says that the connection fails."""
    if path.result != "unknown" or not _has_error(findings):
        return path
    return replace(
        path, result="fails", basis="predicted", outcome="", is_faultless=False, app_sees=None, server_sees=None
    )
