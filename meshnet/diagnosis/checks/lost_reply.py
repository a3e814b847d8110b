"""Lost replies: an answer leaves by the wrong interface, or reaches its caller under a name that it never called."""

from __future__ import annotations

from meshnet.diagnosis.checks.redirect_loop import capture, let_go, recaptured
from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.rules.extensions.connmark import restores_mark, saves_mark

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.diagnosis.calls import Told
    from meshnet.diagnosis.patient import Patient
    from meshnet.rules.conversation import ConversationTrace


def lost_replies(patient: Patient, told: Iterable[Told]) -> Iterator[Finding]:
    for group in group_failures((_of(patient, item) for item in told), len(patient.hosts)):
        sidecar = group.sidecar
        yield Finding(
            "lost-reply",
            group.flow.family,
            f"reply lost, with the sidecar under uid {sidecar.uid}, gid {sidecar.gid}",
            (group.sentence, *group.details()),
            _next(patient, group),
            group.where,
            steps=patient.paths(group.steps),
            deciding=len(group.steps),
        )


def _of(patient: Patient, told: Told) -> FailureGroup | None:
    story = told.story
    if story.disposition != "lost-reply" or undecided(story):
        return None
    again = recaptured(story)
    if again is not None:  # the answer is lost because the call went astray
        return FailureGroup(told.flow, told.sidecar, told.setting, capture(patient, again), story.sentence, story.steps)
    last = [hop for hop in story.steps[-1].trace.hops if hop.rule is not None]
    at = patient.place(last[-1].table, last[-1].chain, last[-1].number) if last else None
    return FailureGroup(told.flow, told.sidecar, told.setting, at, story.sentence, story.steps)


def undecided(story: ConversationTrace) -> bool:
    """Whether the last packet met what nobody can answer: then nobody knows whether anything is lost."""
    return story.steps[-1].trace.end == "undecided"


def _next(patient: Patient, group: FailureGroup) -> str:
    sidecar = group.sidecar
    if any(step.trace.captured and step.by_sidecar for step in group.steps):
        return let_go(patient, sidecar, group.where)
    if group.where is not None and group.steps[-1].trace.end in ("dropped", "rejected"):
        words = patient.in_words("-p tcp -m conntrack --ctdir REPLY -j RETURN", "ct direction reply return")
        return f"let answers go ahead of {group.where}: {words}"
    if not sidecar.uses_client_address:
        return "follow the answer in the trace: what was translated on the way there isn't translated back"
    mark = f"{sidecar.mark:#x}"
    if not sidecar.mark:
        return "give the sidecar's calls a mark (SO_MARK), save it on the connection, and restore it to the answers"
    if not any(map(saves_mark, patient.rules.rules())):
        words = patient.in_words(
            f"mangle PREROUTING, -m mark --mark {mark} -j CONNMARK --save-mark",
            f"in a chain of prerouting behind conntrack, meta mark {mark} ct mark set meta mark",
        )
        return f"save the sidecar's mark on the connection: {words}"
    if not any(map(restores_mark, patient.rules.rules())):
        words = patient.in_words(
            f"mangle OUTPUT, -m connmark --mark {mark} -j CONNMARK --restore-mark",
            f"in an output chain of type route, ct mark {mark} meta mark set ct mark",
        )
        return f"give the connection's mark back to the application's answers: {words}"
    reply = group.steps[-1].trace.mark
    family = patient.rules.family
    lookups = [item for _, host in patient.hosts for item in host.lookups if item.family == family and item.mark]
    ip = f"ip -{family}"
    leading = [item for item in lookups if item.mark and item.mark.matches(sidecar.mark)]
    if not leading:
        everything = "0.0.0.0/0" if family == 4 else "::/0"
        return (
            f"lead answers with the mark back to lo: {ip} rule add fwmark {mark} lookup 133; "
            f"{ip} route add local {everything} dev lo table 133"
        )
    if not any(item.mark and item.mark.matches(reply) for item in leading):
        return (
            f"the answer has mark {reply:#x}, and the policy rule looks for {leading[0].mark}: give it a mask: "
            f"{ip} rule add fwmark {mark}/0xfff lookup {leading[0].table}"
        )
    return f"see in the trace whether the sidecar's call has mark {mark} when its connection is saved"
