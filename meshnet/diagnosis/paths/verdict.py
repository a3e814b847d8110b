"""Turn the answers for one address family into findings and a list of what was checked."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain

from meshnet.diagnosis.finding import SEVERITIES, CheckedPath, Finding, Severity
from meshnet.diagnosis.paths import escapes, fixes
from meshnet.diagnosis.paths.answers import Answer, answer
from meshnet.diagnosis.paths.causes import Cause, find_cause, unrouted_mark
from meshnet.diagnosis.paths.edits import Edit
from meshnet.diagnosis.paths.questions import Question, derive_questions
from meshnet.diagnosis.paths.system import System
from meshnet.diagnosis.snapshot import Unseen
from meshnet.model.cidr import format_address
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.ports import Port


class Verdict:
    def __init__(self, system: System) -> None:
        self.system = system
        questions, truncated = derive_questions(system)
        self.answers = [answer(system, question) for question in questions]
        remedy = "ask about the others with meshnet explain"
        self.unseen = [Unseen("paths", f"only the first {name} were checked", remedy) for name in truncated]
        self._captured = {id(question.capture) for question in questions if question.hop}
        self._working = {_purpose(entry.question) for entry in self.answers if _serves_purpose(entry)}
        self._problems: dict[object, list[tuple[Cause, Answer]]] = {}
        for index, entry in enumerate(self.answers):
            cause = self._judge(entry)
            if entry.result == "unknown":
                summary = f"a packet {entry.last.reason}"
                self.unseen.append(Unseen("paths", summary, "send a real packet with meshnet trace"))
            elif cause and cause.severity == "unknown":
                self.answers[index] = replace(entry, result="unknown")
                summary = "where the proxy connects to: it loops unless the rules exclude that destination"
                self.unseen.append(Unseen("connections", summary, "run doctor while the proxy is handling traffic"))
            elif cause:
                hop = cause.hop
                key = (hop.table, hop.chain, hop.number) if hop else cause.summary
                self._problems.setdefault((cause.kind, key), []).append((cause, entry))

    def _judge(self, entry: Answer) -> Cause | None:
        system, question = self.system, entry.question
        if entry.result == "unknown":
            return None
        if not question.hop and not (entry.blocker and len(entry.conversation.steps) == 1):
            if escape := escapes.find_escape(system, entry, id(question.capture) not in self._captured):
                return escape
        if entry.result == "works":
            return escapes.half_excluded(system, entry)
        cause = find_cause(system, entry)
        limit = self._worst_severity(entry, cause)
        if limit is None or cause.severity == "unknown":
            return limit and cause
        return replace(cause, severity=max(cause.severity, limit, key=SEVERITIES.index))

    def _worst_severity(self, entry: Answer, cause: Cause) -> Severity | None:
        """A firewall is meant to block some traffic, so weigh the evidence that this traffic is wanted."""
        system, question, blocker = self.system, entry.question, entry.blocker
        rule = blocker.rule if blocker else None
        is_total = _purpose(question) not in self._working
        is_first_packet = len(entry.conversation.steps) == 1
        purpose = question.capture.purpose if question.capture else ""
        if rule and rule.comment.startswith("meshnet:") and not question.hop:
            return None  # the spec blocks it
        if question.direction == "local":
            return "error" if cause.kind == "loop" else "warning" if system.mesh and question.listener else None
        if question.upstream:
            return "error"
        if purpose == "publish":
            return "warning" if is_total else None
        if not question.hop and (purpose != "proxy" or not is_total):
            if not question.listener or ("listener", question.listener) in self._working:
                return (
                    "warning"
                    if purpose == "proxy" and _names(entry, Port) and question.flow.port in (80, 443)
                    else None
                )
            is_wanted = (system.mesh and system.mesh.is_in_pod) or question.listener.process in system.proxies
            is_wanted = is_wanted or (system.delivery_marks and not system.captures and _names(entry, Port))
            return "warning" if question.flow.transport == "tcp" and (is_wanted or not is_first_packet) else "note"
        if not question.hop and id(question.capture) in self._captured:
            return None
        if "no route" in entry.last.reason and question.direction == "outbound" and is_first_packet:
            return "warning" if system.family == 4 or not _has_ipv4(system) else None
        is_gateway = not system.mesh and ("forwarded", id(question.capture)) in self._working
        if is_gateway and question.direction == "inbound" and (blocker or not question.listener):
            return None
        if is_total or not (blocker or "route" in entry.last.reason):
            return "error"
        if question.direction == "inbound" and not _names(entry, Address):
            is_served = ("listener", question.listener) in self._working
            return "warning" if is_served else "error" if question.listener or _names(entry, Port) else None
        return "warning" if _names(entry, Port) or _names(entry, Address) or not blocker else None

    def findings(self, other_family: Sequence[Answer] = ()) -> Iterator[Finding]:
        system = self.system
        trials = fixes.Trials(system, self.answers)
        groups = [sorted(group, key=_urgency) for group in self._problems.values()]
        offered: list[Edit] = []
        for group in sorted(groups, key=lambda group: _urgency(group[0])):
            cause, example = group[0]
            failures = [entry for other, entry in group if other.severity == cause.severity]
            edit = None
            if cause.severity != "note" and cause.kind not in ("half-excluded", "bypass"):
                if any(other.commands for other in offered if trials.first_cure([other], failures, cause.must_capture)):
                    continue  # another symptom of a problem that is already reported
                candidates = chain(cause.candidates, fixes.for_any_failure(system, failures))
                edit = trials.first_cure(candidates, failures, cause.must_capture)
            if edit and any(edit.chains & other.chains for other in offered):
                edit = Edit(f"{edit.description} (run doctor again after the fix above for the command)", edit.system)
            offered += [edit] if edit else []
            yield self._finding(cause, example, edit)
        is_explained = any(group[0][0].severity == "error" for group in groups)
        if system.is_live and system.addresses and not is_explained:
            yield from (self._finding(cause) for cause in self._missing_parts(other_family))

    def _missing_parts(self, other_family: Sequence[Answer]) -> Iterator[Cause]:
        system = self.system
        if system.snapshot.loaded_rules.unread or any(entry.first.end == "undecided" for entry in self.answers):
            return
        # Without a route, no packet shows what the rules would capture.
        if any(entry.first.end == "unsent" and not entry.first.hops[:-1] for entry in self.answers):
            if not any(entry.question.hop for entry in self.answers if entry.question.direction == "outbound"):
                return
        yield from escapes.missing_captures(system, self.answers, other_family)
        if system.captures or any(entry.question.upstream for entry in self.answers):
            return
        marks = [*system.delivery_marks, *(system.restored_marks if system.mesh and system.mesh.is_in_pod else ())]
        for mark in marks:
            if not system.delivers_locally(mark.number):
                details = ("a proxy that connects from its client's address gets no replies",)
                yield replace(unrouted_mark(system, mark.number, details), severity="warning")
        if marks:
            summary = "the proxy's connections to its servers, because it has none open"
            self.unseen.append(Unseen("connections", summary, "run doctor while a client is connecting"))

    def _finding(self, cause: Cause, example: Answer | None = None, edit: Edit | None = None) -> Finding:
        system = self.system
        steps = example.conversation.steps if example else ()
        shown = (example.first if cause.must_capture else example.recaptured or example.last) if example else None
        commands = edit.commands if edit else ()
        fix = edit.description if edit else cause.advice
        is_about_packet = example and cause.kind in ("loop", "lost-reply", "dropped", "earlier-rule")
        return Finding(
            cause.kind,
            system.family,
            cause.summary,
            (
                *cause.details,
                *([f"example connection: {example.question.flow}"] if example and is_about_packet else []),
            ),
            f"{fix}: {'; '.join(commands)}" if commands else fix,
            system.locate(cause.hop),
            steps=system.context.describe_steps(steps),
            failing_step=next((number for number, step in enumerate(steps, 1) if step.trace is shown), 0),
            severity=cause.severity,
            commands=commands,
            tried=edit is not None,
        )

    def checked(self) -> list[CheckedPath]:
        """Return one example of each kind of path, and the path to every real listener."""
        paths: dict[object, CheckedPath] = {}
        for entry in self.answers:
            question, flow = entry.question, entry.question.flow
            is_published = question.capture is not None and question.capture.purpose == "publish"
            is_relevant = question.hop or question.listener or is_published or entry.result == "unknown"
            if question.direction == "local" or not is_relevant:
                continue
            seen = entry.conversation.app_sees if entry.result == "works" else None
            path = CheckedPath(
                flow.family,
                question.direction,
                flow.transport,
                format_address(flow.family, flow.source),
                self.system.endpoint(flow.destination, flow.port),
                entry.result,
                entry.proxy.port if entry.proxy else None,
                None if seen is None else format_address(flow.family, seen),
                entry.way is not None and not entry.way.is_observed,
            )
            server = question.listener or (is_published and flow.port)
            paths.setdefault((path.direction, path.transport, path.result, path.proxy_port, server), path)
        return list(paths.values())


def _purpose(question: Question) -> tuple[str, object]:
    if question.capture is None:
        return "listener", question.listener
    if question.capture.purpose == "publish":
        return "publish", id(question.capture.last.rule)
    return question.direction, id(question.capture)


def _serves_purpose(entry: Answer) -> bool:
    capture = entry.question.capture
    is_diverted = capture is None or capture.purpose == "publish" or entry.is_intercepted
    return entry.result != "fails" and is_diverted and entry.question.direction != "local"


def _names(entry: Answer, kind: type[Address | Port]) -> bool:
    """Return whether the rule that blocks the connection selects it by address or by port."""
    rule = entry.blocker.rule if entry.blocker else None
    return rule is not None and any(isinstance(match, kind) for match in rule.matches)


def _has_ipv4(system: System) -> bool:
    return any(address.family == 4 for link in system.network.links if link.name != "lo" for address in link.addresses)


def _urgency(problem: tuple[Cause, Answer]) -> tuple[int, bool]:
    cause, entry = problem
    return SEVERITIES.index(cause.severity), entry.question.direction == "local"
