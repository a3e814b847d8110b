"""The sidecar meets itself: a call that it makes is captured, and comes back to it."""

from __future__ import annotations

from meshnet.diagnosis.finding import Finding
from meshnet.diagnosis.grouped import FailureGroup, group_failures
from meshnet.rules.conversation import Step
from meshnet.rules.extensions.protocol import Protocol

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.diagnosis.calls import Own, Told
    from meshnet.diagnosis.finding import RulePlace
    from meshnet.diagnosis.patient import Patient
    from meshnet.rules.conversation import ConversationTrace, SidecarBehaviour
    from meshnet.rules.ruleset import RuleSet
    from meshnet.rules.trace import Hop, Trace

CAPTURES = ("REDIRECT", "TPROXY", "DNAT")
PROXIES = ("inbound-proxy", "outbound-proxy", "dns-proxy")


def redirect_loops(patient: Patient, told: Iterable[Told], own: Iterable[Own]) -> Iterator[Finding]:
    """One finding for each identity of the sidecar and each rule that sends its calls back."""
    settings = len(patient.hosts)
    for group in group_failures((_of_story(patient, item) for item in told), settings):
        yield _finding(patient, group)
    for group in group_failures((_of_own(patient, item) for item in own), settings):
        yield _finding(patient, group)


def _of_story(patient: Patient, told: Told) -> FailureGroup | None:
    story = told.story
    if story.disposition != "loop":
        return None
    again = recaptured(story)
    at = capture(patient, again) if again is not None else None
    return FailureGroup(told.flow, told.sidecar, told.setting, at, story.sentence, story.steps)


def _of_own(patient: Patient, own: Own) -> FailureGroup | None:
    trace = own.trace
    if trace.disposition not in PROXIES:
        return None
    name = {"dns-proxy": "its own DNS proxy"}.get(trace.disposition, "itself")
    step = Step(f"the sidecar (uid {own.sidecar.uid}, gid {own.sidecar.gid}) sends {own.flow}", trace, by_sidecar=True)
    sentence = f"what the sidecar itself sends out is taken back to {name} (port {trace.port})"
    return FailureGroup(own.flow, own.sidecar, own.setting, capture(patient, trace), sentence, (step,))


def capture(patient: Patient, trace: Trace) -> RulePlace | None:
    """The rule that took a packet elsewhere; where that one takes whatever comes, the one that led there."""
    hops = [hop for hop in trace.hops if hop.rule is not None]
    for place in range(len(hops) - 1, -1, -1):
        if hops[place].verdict.startswith(CAPTURES):
            hop = _decides(patient.rules, hops[: place + 1])
            return patient.place(hop.table, hop.chain, hop.number)
    return None


def _decides(rules: RuleSet, hops: list[Hop]) -> Hop:
    last = hops[-1]
    held = rules.table(last.table)
    chain = held.chain(last.chain) if held is not None else None
    assert chain is not None
    if all(isinstance(item, Protocol) for rule in chain.rules for item in rule.matches):
        leads = (f"to {last.chain}", f"goto {last.chain}")
        callers = [hop for hop in hops if hop.verdict in leads and (hop.hook, hop.table) == (last.hook, last.table)]
        return callers[-1] if callers else last
    return last


def recaptured(story: ConversationTrace) -> Trace | None:
    """The last of the sidecar's calls that came back to it."""
    again = [step.trace for step in story.steps if step.trace.captured and step.by_sidecar]
    return again[-1] if again else None


def _finding(patient: Patient, group: FailureGroup) -> Finding:
    sidecar = group.sidecar
    who = f"the sidecar (uid {sidecar.uid}, gid {sidecar.gid})"
    captured = [n for n, step in enumerate(group.steps, 1) if step.by_sidecar and step.trace.captured]
    return Finding(
        "loop",
        group.flow.family,
        f"redirect loop: {who} is redirected back to itself",
        (group.sentence, *group.details()),
        let_go(patient, sidecar, group.where),
        group.where,
        steps=patient.paths(group.steps),
        deciding=max(captured, default=0),
    )


def let_go(patient: Patient, sidecar: SidecarBehaviour, at: RulePlace | None) -> str:
    """The next step where the sidecar's own call is captured."""
    ahead = f"ahead of {at}" if at is not None else "ahead of what captures"
    if sidecar.uses_client_address and sidecar.mark:
        mark = f"{sidecar.mark:#x}"
        words = patient.in_words(f"-m mark --mark {mark} -j RETURN", f"meta mark {mark} return")
        return f"let calls with the sidecar's mark go {ahead}: {words}"
    uid = sidecar.uid
    words = patient.in_words(f"-m owner --uid-owner {uid} -j RETURN", f"meta skuid {uid} return")
    return f"let the sidecar's calls go {ahead}: {words}; or run the sidecar under the uid that the rules let go"
