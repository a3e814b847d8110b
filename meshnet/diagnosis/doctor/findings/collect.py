"""Turn the simulated conversations of one address family into findings and a list of what was checked."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cached_property

from meshnet.core.model.cidr import format_address
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.unknown import UnknownTarget
from meshnet.core.rules.stops import Stop
from meshnet.diagnosis.conversations.answers import Answer, answer, expected_tls
from meshnet.diagnosis.conversations.capture_rules import of_kind, position, targets
from meshnet.diagnosis.conversations.peers import ServerView, departure, server_view
from meshnet.diagnosis.conversations.proxy_model import envoy_listener
from meshnet.diagnosis.conversations.roles import is_only_redirected, is_plain_server
from meshnet.diagnosis.conversations.symptoms import describe_origin, evidence_questions
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings import escapes, omissions
from meshnet.diagnosis.doctor.findings.causes import Cause, as_finding, find_cause, name_place, with_fix
from meshnet.diagnosis.doctor.findings.caveats import find_caveat, wrong_reply_address
from meshnet.diagnosis.doctor.findings.evidence import with_evidence
from meshnet.diagnosis.doctor.findings.prerequisites import with_discovery
from meshnet.diagnosis.doctor.findings.selection import select_answers
from meshnet.diagnosis.doctor.findings.severity import Weights
from meshnet.diagnosis.doctor.fixes.choose import Problem, Remedies
from meshnet.diagnosis.doctor.fixes.commands import Edit
from meshnet.diagnosis.doctor.fixes.owners import owner_note
from meshnet.diagnosis.doctor.fixes.side_effects import Reviewer
from meshnet.diagnosis.doctor.map.survey import Survey
from meshnet.diagnosis.doctor.report import AS_ASKED, SEVERITIES, CheckedPath, Finding
from meshnet.diagnosis.known_proxies import is_relay
from meshnet.diagnosis.packet_path import describe_trace
from meshnet.diagnosis.snapshot import Unseen


class FindingCollector:
    def __init__(self, system: System) -> None:
        self.system = system
        self.survey = Survey(system)
        self.answers, truncated = select_answers(self.survey)
        self.survey.add_published(self.answers)
        self.answers += [answer(system, question) for question in evidence_questions(system)]
        remedy = "ask about the others with meshnet explain"
        self.unseen = [Unseen("paths", f"only the first {name} were checked", remedy) for name in truncated]
        self.edits: list[Edit] = []
        self._weights = Weights(system, self.answers)
        self._problems: dict[object, list[tuple[Cause, Answer]]] = {}
        self._reported: dict[int, Cause] = {}
        for index, entry in enumerate(self.answers):
            if system.snapshot.symptom and not entry.question.is_symptom:
                continue  # it only shows what works, and what a fix must not break
            self.unseen += _queues(entry)
            if entry.result == "unknown":
                self.unseen.append(Unseen("paths", entry.doubt, "send a real packet with meshnet trace"))
            elif (cause := self._judge(entry)) and cause.severity == "unknown":
                self.answers[index] = replace(entry, result="unknown")
                summary = "where the listener connects to, if anywhere: it would fail to reach the original destination"
                self.unseen.append(Unseen("connections", summary, "run doctor while it is handling traffic"))
            elif cause:
                self._reported[index] = cause
                self._problems.setdefault(_root(cause, entry), []).append((cause, entry))

    def _judge(self, entry: Answer) -> Cause | None:
        system = self.system
        question = entry.question
        may_escape = not question.hop and not entry.is_refused
        if may_escape and (escape := escapes.find_escape(system, entry, self._weights.is_never_captured(question))):
            return escapes.as_sealed(escape) if entry.is_stopped_by_seal else escape
        if may_escape and entry.first.stop is Stop.SEAL:
            return escapes.missed_proxy(system, entry)
        return find_caveat(system, entry, self.answers) if entry.result == "works" else self._weigh(entry)

    def _weigh(self, failure: Answer) -> Cause | None:
        question = failure.question
        cause = find_cause(self.system, failure)
        limit = self._weights.limit(failure)
        is_unexplained = "unknown" in (cause.severity, limit) and question.has_failed
        if is_unexplained and (reply := wrong_reply_address(self.system, replace(failure, way=None), self.answers)):
            cause = reply
            limit = "error"
        if limit is None or "unknown" in (limit, cause.severity):
            return limit and replace(cause, severity="unknown")
        severity = "error" if question.is_symptom else cause.severity
        return replace(cause, severity=max(severity, limit, key=SEVERITIES.index))

    @cached_property
    def reviewer(self) -> Reviewer:
        failures = [entry for group in self._problems.values() for cause, entry in group if cause.severity != "note"]
        return Reviewer(self.survey, self.answers, failures)

    def findings(self, other: FindingCollector | None = None) -> Iterator[Finding]:
        """``other`` is the verdict for the other family of a live namespace."""
        groups = sorted(
            (sorted(group, key=_urgency) for group in self._problems.values()), key=lambda g: _urgency(g[0])
        )
        problems = [_merged(self.system, group) for group in groups]
        remedies = Remedies(self.reviewer, self.answers, other.reviewer if other else None)
        problems = list(remedies.prescribe(problems, other.edits if other else ()))
        self.edits = [problem.edit for problem in problems if problem.edit]
        yield from map(self._finding, problems)
        if other and not any(problem.cause.severity == "error" for problem in problems):
            missing = list(self._omissions(other))
            self.unseen += of_kind(missing, Unseen)
            yield from (self._finding(Problem(cause, [])) for cause in of_kind(missing, Cause))

    def _omissions(self, other: FindingCollector) -> Iterator[Cause | Unseen]:
        if self.system.addresses:
            return omissions.find_omissions(self.system, self.answers, other.answers)
        return omissions.stranded_rules(self.system, other.system)

    def _finding(self, problem: Problem) -> Finding:
        system = self.system
        cause = problem.cause
        edit = problem.edit
        finding = as_finding(system, replace(cause, candidates=()))
        for example in problem.failures[:1]:
            steps = example.conversation.steps
            details = cause.details
            shown = example.first if cause.must_capture else example.recaptured or example.last
            if cause.kind in ("loop", "lost-reply", "dropped", "earlier-rule", "no-listener"):
                details += describe_origin(example.question)
            number = next(number for number, step in enumerate(steps, 1) if step.trace is shown)
            paths = tuple(describe_trace(step.trace, system.snapshot.loaded_rules, step.title) for step in steps)
            finding = replace(finding, details=details, steps=paths, failing_step=number)
        if edit is None:
            reasons = (*owner_note(system.rules, cause.hop), *filter(None, [problem.objection]))
            return replace(finding, details=(*finding.details, *reasons))
        return with_fix(finding, with_discovery(edit, problem.failures[0]))

    def is_reported(self, index: int) -> bool:
        """Return whether the answer with this index has led to a finding."""
        return index in self._reported

    def checked(self) -> list[CheckedPath]:
        """Return one example of each kind of path, and the path to every real listener."""
        paths: dict[object, CheckedPath] = {}
        fronts = {entry.question.listener for entry in self.answers if entry.question.upstream}
        for index, entry in enumerate(self.answers):
            question, flow = entry.question, entry.flow
            is_published = question.purpose == "publish"
            is_relevant = any(
                (question.hop, question.listener, question.reply_table, is_published, entry.result == "unknown")
            )
            is_first_leg = question.listener in fronts and not question.upstream and entry.result == "works"
            is_unwanted = entry.result == "fails" and index not in self._reported and not question.listener
            is_hidden = question.direction == "local" or not is_relevant or is_first_leg or is_unwanted
            if not question.is_symptom and (is_hidden or self.system.snapshot.symptom):
                continue
            path = replace(
                _describe_path(self.system, entry), remark=_remark(self.system, entry, self._reported.get(index))
            )
            server = question.listener or ((is_published or question.reply_table) and flow.port)
            kind = (path.direction, path.transport, path.result, path.proxy_port, path.reply_via, path.backend)
            paths.setdefault((kind, server), path)
        return list(paths.values())


def _queues(entry: Answer) -> Iterator[Unseen]:
    for hop in (hop for trace in entry.traces if trace.assumptions for hop in trace.hops):
        if any(target.is_queue for target in of_kind(targets(hop.rule), UnknownTarget)):
            summary = f"what the program behind the queue in {name_place(hop)} decides; doctor assumes that it accepts"
            yield Unseen("paths", summary, "watch a real attempt with --from, --to and --watch")


def _remark(system: System, entry: Answer, cause: Cause | None) -> str:
    condition = expected_tls(system, entry).condition
    if entry.question.is_symptom:
        names_devices = any(of_kind(rule.matches, FromMac) for rule in system.host_rules)
        if names_devices and entry.flow.direction == "in" and not entry.question.source_mac:
            return f"{AS_ASKED}; the client's MAC address is unknown, and assumed to be in no rule"
        return f"{AS_ASKED}; {condition}" if condition else AS_ASKED
    if entry.result == "fails" and (cause is None or cause.severity == "note"):
        return cause.summary if cause else f"the packet {entry.last.reason}"
    if entry.result == "works" and entry.question.reply_table:
        mac = entry.question.source_mac
        return "not checked: that the front proxy has this address" + (f" and the MAC address {mac}" if mac else "")
    return condition


def _describe_path(system: System, entry: Answer) -> CheckedPath:
    def text(address: int | None) -> str | None:
        return None if address is None else system.format(address)

    question, flow = entry.question, entry.flow
    is_server = is_plain_server(system, entry)
    is_final = entry.result == "works" and (entry.way or is_server or not entry.proxy)
    configured = envoy_listener(system, entry.proxy) if entry.proxy and not question.is_for_host else None
    is_relayed = configured is not None and configured.is_relayed  # nothing here shows what the server sees
    relay = entry.way.connect_to if entry.way and is_relayed else None
    onward = question.backend or relay
    app_sees = entry.conversation.app_sees if is_final and not is_relayed else None
    owners = (
        socket.process
        for socket in system.snapshot.sockets
        if (socket.transport, socket.port) == (flow.transport, entry.first.port)
        if socket.address in (None, entry.first.destination)
    )
    # Only a recording shows where a proxy without rules or known backends passes its clients on.
    ends_at_proxy = app_sees is not None and not entry.proxy and any(map(is_relay, owners))
    proxy_port = None if is_server else entry.proxy_port
    listener = str(entry.owner or "an unseen program") if is_only_redirected(system, entry) else ""
    view = ServerView(None) if is_relayed or listener or entry.server_sees is None else _server_view(system, entry)
    is_guess = entry.way is not None and not entry.way.is_observed
    tun_owner = system.tun_owners.get(entry.first.link)
    return CheckedPath(
        flow.family,
        question.direction,
        flow.transport,
        format_address(flow.family, flow.source),
        system.endpoint(flow.destination, flow.port),
        entry.result,
        entry.first.port if ends_at_proxy and question.is_symptom else proxy_port,
        text(None if ends_at_proxy else app_sees),
        is_guess or (view.address is not None and not view.is_certain),
        text(view.address),
        text(entry.last.gateway if question.reply_table and entry.result == "works" else None),
        system.endpoint(*onward) if onward else None,
        tunnel=f"{entry.first.link}, which belongs to {tun_owner}" if tun_owner else "",
        listener=listener,
        is_made_up=question.is_made_up,
    )


def _server_view(system: System, entry: Answer) -> ServerView:
    """A file's network is made up, so nothing lies beyond it."""
    return server_view(system, departure(entry)) if system.is_live else ServerView(entry.server_sees, is_certain=True)


def _root(cause: Cause, entry: Answer) -> object:
    """Return a key that the symptoms of one cause share."""
    hop = cause.hop
    if cause.kind == "no-proxy":
        return cause.kind
    if cause.kind == "no-listener" and entry.question.upstream and entry.owner:
        return cause.kind, entry.owner  # a range of ports has one question for each
    if hop is None:
        return cause.kind, cause.summary
    is_firewall = hop is entry.blocker and cause.kind in ("dropped", "lost-reply")
    return "dropped" if is_firewall else cause.kind, position(hop)


def _merged(system: System, group: list[tuple[Cause, Answer]]) -> Problem:
    first = group[0][0]
    worst = [(cause, entry) for cause, entry in group if cause.severity == first.severity]
    others = dict.fromkeys(cause.summary for cause, _ in worst if cause.summary != first.summary)
    first = with_evidence(system, group[0][1], first)
    details = (*first.details, *(f"for the same reason, {summary}" for summary in list(others)[:3]))
    served = (entry.flow for _, entry in worst if entry.question.listener and entry.is_refused)
    if len(ports := list(dict.fromkeys(f"{flow.transport} port {flow.port}" for flow in served))) > 1:
        more = " and more" if len(ports) > 8 else ""
        details += (f"it stops the clients of {', '.join(ports[:8])}{more}",)
    return Problem(replace(first, details=details), [entry for _, entry in worst])


def _urgency(problem: tuple[Cause, Answer]) -> tuple[int, bool, bool]:
    cause, entry = problem
    direction = entry.question.direction
    return SEVERITIES.index(cause.severity), direction == "local", direction != "inbound"


Verdict = FindingCollector  # deprecated
