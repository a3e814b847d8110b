"""Choose a fix for each problem: one that cures it on the model, and changes nothing else."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice

from meshnet.core.rules.extensions.ports import Port
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import is_own
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings.causes import Cause
from meshnet.diagnosis.doctor.findings.near_miss import late_accept
from meshnet.diagnosis.doctor.fixes import commands, owner_terms, propose
from meshnet.diagnosis.doctor.fixes.bans import lifted_ban
from meshnet.diagnosis.doctor.fixes.commands import Edit
from meshnet.diagnosis.doctor.fixes.intention import diverts
from meshnet.diagnosis.doctor.fixes.owners import rule_owner
from meshnet.diagnosis.doctor.fixes.side_effects import Review, Reviewer

MAX_CANDIDATES = 24
REVIEW_COST = 3
RULE_BUDGET = 200_000
"""Every trial compiles the rules again. This limits the rules of all trials together."""


@dataclass
class Problem:
    """One cause and the connections that it breaks. ``refused`` would cure it, but for the ``objection``."""

    cause: Cause
    failures: list[Answer]
    edit: Edit | None = None
    refused: Edit | None = None
    objection: str = ""
    has_late_accept: bool = False

    def refuse(self, edit: Edit, objection: str) -> None:
        """Note the first objection."""
        if self.refused is None:
            self.refused = edit
            self.objection = objection

    def is_cured_by(self, edit: Edit) -> bool:
        return all(self._works(edit.system, failure) for failure in self.failures)

    def _works(self, system: System, before: Answer) -> bool:
        after = answer(system, before.question)
        if before.question.direction != "local" and before.first.redirected and not after.first.redirected:
            return False  # a published port is not cured by withdrawing it
        if after.last_request.link and system.routing.is_loopback(after.last_request.source):
            return False  # no other host answers that address
        was_captured = before.question.hop is not None and before.question.direction != "local"
        return after.result == "works" and (after.is_intercepted or not (self.cause.must_capture or was_captured))

    @property
    def examples(self) -> list[Answer]:
        """The first failure for each interface and direction. One fix may have an exception for each."""
        firsts = {(failure.flow.interface, failure.question.direction): failure for failure in reversed(self.failures)}
        return list(firsts.values())

    @property
    def is_fixable(self) -> bool:
        # Whether a firewall should open a port that nothing is redirected to is for its owner to say.
        example = self.failures[0]
        question = self.failures[0].question
        is_firewall = example.is_refused and not example.is_blocked_by(Port) and not self.has_late_accept
        is_wanted = any((question.purpose, question.hop, question.upstream, question.reply_table, question.is_symptom))
        needs_decision = self.cause.kind in ("half-excluded", "bypass", "client-address", "reply-address")
        needs_decision |= self.cause.needs_decision
        needs_decision |= example.result == "works" and not self.cause.must_capture  # no trial could show a cure
        needs_decision |= self.cause.kind == "wrong-port" and example.recaptured is not None  # keep the other rules
        needs_decision |= question.is_misdirected or example.is_rejected_by_spec or self.cause.severity == "note"
        return not needs_decision and (is_wanted or not is_firewall)


def _keep_own_rules(problems: list[Problem]) -> None:
    """Withdraw a fix that deletes one of meshnet's rules, if an error remains that may need that rule restored."""
    errors = [problem for problem in problems if problem.cause.severity == "error"]
    for problem in problems:
        edit = problem.edit
        if (
            edit
            and any(is_own(hop.rule) for hop in edit.deleted)
            and not all(other.is_cured_by(edit) for other in errors)
        ):
            problem.edit = None


class Remedies:
    """Chooses a fix for each problem of one address family.

    ``sibling`` reviews the other family, which shares the rules of nft's inet tables.
    """

    def __init__(self, reviewer: Reviewer, answers: Sequence[Answer], sibling: Reviewer | None) -> None:
        self._system = reviewer.survey.system
        self._answers = answers
        self._reviewer = reviewer
        self._sibling = sibling
        self._remaining = max(RULE_BUDGET // (self._system.rule_count + 1000), 3)

    def prescribe(self, problems: list[Problem], of_sibling: Iterable[Edit] = ()) -> Iterator[Problem]:
        """Yield the problems with their fixes, except those that are only another symptom of an earlier one.

        ``of_sibling`` are the fixes for the other family, which may cure this one too.
        """
        # An application that runs as the proxy's user also trips over other rules for the proxy.
        restarts = [edit for problem in problems if problem.cause.kind == "bypass" for edit in problem.cause.candidates]
        problems = [
            problem
            for problem in problems
            if problem.failures[0].result != "fails" or not any(map(problem.is_cured_by, restarts))
        ]
        for problem in problems:
            problem.has_late_accept = late_accept(self._system, problem.failures[0]) is not None
            problem.failures += self._other_victims(problem)
        twins = ((edit, commands.in_other_family(edit, self._system)) for edit in of_sibling)
        shared = [replace(edit, system=twin.system) for edit, twin in twins if twin]
        self._find_cures([problem for problem in problems if problem.is_fixable], shared)
        _keep_own_rules(problems)
        offered: list[Edit] = []
        refused: list[Edit] = []
        for problem in problems:
            if problem.is_fixable and any(map(problem.is_cured_by, offered if problem.edit else offered + refused)):
                continue
            if edit := problem.edit:
                self._withhold(problem, edit, offered)
                offered.append(edit)
            elif problem.refused:
                refused.append(problem.refused)
            yield problem

    def _other_victims(self, problem: Problem) -> list[Answer]:
        """An exception for some of what a stray rule blocks would hide the mistake, so a fix must cure it all."""
        example = problem.failures[0]
        if example.question.is_symptom or problem.has_late_accept or not propose.is_stray(self._system, example):
            return []
        known = set(map(id, problem.failures))
        survey = self._reviewer.survey
        servers = [server for server in survey.servers[:MAX_CANDIDATES] if server.port not in self._system.proxy_ports]
        served = (survey.ask(server.flow_from(self._system, sender)) for server in servers for sender in survey.senders)
        blocked = (entry for entry in (*self._answers, *served) if entry.blocker_position == example.blocker_position)
        return [
            entry for entry in blocked if id(entry) not in known and (entry.question.hop or entry.question.listener)
        ]

    def _withhold(self, problem: Problem, edit: Edit, offered: list[Edit]) -> None:
        if edit.commands and (gap := self._gap(problem)):
            problem.edit = None
            problem.objection = f"no command is offered, because the check is incomplete: {gap}"
        elif any(edit.chains & other.chains for other in offered):
            description = f"{edit.description} (run doctor again after the fix above for the command)"
            problem.edit = replace(edit, description=description, commands=())

    def _gap(self, problem: Problem) -> str:
        """Return what doctor couldn't see on the paths that fail."""
        snapshot = self._system.snapshot
        failures = problem.failures
        gaps = [entry.what for entry in snapshot.loaded_rules.unread]
        is_guess = all(failure.rests_on_guess for failure in failures)
        is_guess &= problem.cause.kind != "no-policy-rule"  # the rules show that, whatever the proxy does
        gaps += [entry.summary for entry in snapshot.unseen if entry.kind == "rules" or is_guess]
        rules = {id(failure.question.rule) for failure in failures if failure.question.hop}
        gaps += [entry.doubt for entry in self._answers if id(entry.question.rule) in rules]
        return next(filter(None, gaps), "")

    def _find_cures(self, problems: list[Problem], shared: list[Edit]) -> None:
        system = self._system
        for problem in problems:
            cures = filter(problem.is_cured_by, [*shared, *(problem.edit for problem in problems if problem.edit)])
            earlier = (edit for edit in cures if self._keeps_intention(problem, edit))
            candidates = chain(problem.cause.candidates, propose.for_any_failure(system, problem.failures))
            problem.edit = next(earlier, None) or self._best(problem, candidates)
        if first := next((problem.edit for problem in problems if problem.edit and problem.edit.commands), None):
            self._extend(first, problems)
        for problem in problems:
            example = problem.failures[0]
            is_wanted = example.question.is_symptom or problem.has_late_accept
            needs_steps = not problem.edit and (is_wanted or not propose.is_stray(system, example))
            if needs_steps and self._remaining > 2 * propose.MAX_STEPS:
                self._remaining -= propose.MAX_STEPS
                problem.edit = self._best(problem, propose.in_sequence(system, problem.failures))

    def _extend(self, first: Edit, problems: list[Problem]) -> None:
        """Deleting a wrong rule may cure one path and leave another in need of the right rule."""
        for problem in problems:
            if problem.edit and not (problem.edit.chains & first.chains and not problem.is_cured_by(first)):
                continue
            remaining = [answer(first.system, failure.question) for failure in problem.failures]
            if both := self._best(problem, map(first.then, propose.for_any_failure(first.system, remaining))):
                for other in problems:
                    other.edit = both if other is problem or other.edit is first else other.edit
                return

    def _best(self, problem: Problem, candidates: Iterable[Edit]) -> Edit | None:
        """Of the edits that cure and do no harm, return the first that leaves the fewest other failures."""
        best: tuple[int, Edit] | None = None
        pod = self._system.snapshot.pod_state
        example = problem.failures[0]
        # A wider exception would leave fewer failures, but those aren't the question.
        is_for_one_client = example.blocker is not None and owner_terms.asked_client(example) is not None
        for edit in islice(candidates, max(min(self._remaining, MAX_CANDIDATES), 0)):
            self._remaining -= 1
            # A cure that was refused names the real cause, which deleting one of meshnet's rules would only hide.
            # And a pod that follows its spec has only the rules that its owner asked for.
            keeps_own_rules = problem.refused is not None or (pod is not None and not pod.mismatch)
            hides_cause = keeps_own_rules and any(is_own(hop.rule) for hop in edit.deleted)
            if hides_cause or not problem.is_cured_by(edit) or not self._keeps_intention(problem, edit):
                continue
            count = self._count_failures(edit)
            if best is not None and count >= best[0]:
                continue
            lifted_bans = (lifted_ban(self._system, example, edit) for example in problem.examples)
            if banned := next(filter(None, lifted_bans), ""):
                problem.refuse(edit, f"doctor won't {edit.description}, because that also lifts the ban on {banned}")
                continue
            changes, harms = self._review(edit, problem.cause.must_capture)
            if harms:
                problem.refuse(edit, f"doctor won't {edit.description}, because that also changes {harms[0]}")
                continue
            best = count, replace(edit, changes=changes)
            if is_for_one_client or edit.reorders or not count or not edit.commands:
                break
        return best[1] if best else None

    def _keeps_intention(self, problem: Problem, edit: Edit) -> bool:
        """Return whether an edit leaves other programs' rules alone, and each request on its way to its server."""
        if any(rule_owner(self._system.rules, hop) for hop in edit.deleted):
            return False
        must_capture = problem.cause.must_capture
        pairs = ((before, answer(edit.system, before.question)) for before in problem.failures)
        return not any(diverts(self._system, edit, *pair, must_capture=must_capture) for pair in pairs)

    def _count_failures(self, edit: Edit) -> int:
        answers = [answer(edit.system, before.question) for before in self._answers]
        count = sum(after.result == "fails" for after in answers if after.question.hop or after.question.listener)
        return count + sum(after.hides_client for after in answers)

    def _review(self, edit: Edit, must_capture: bool) -> Review:
        self._remaining -= REVIEW_COST
        changes, harms = self._reviewer.review(edit, must_capture)
        if self._sibling and (twin := commands.in_other_family(edit, self._sibling.survey.system)):
            harms += tuple(f"IPv{twin.system.family} {text}" for text in self._sibling.review(twin, must_capture).harms)
        return Review(changes, harms)
