"""Find a fix's side effects, by comparing the simulated traffic before and after it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

from meshnet.core.model.flow import Flow
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.verdicts import Accept
from meshnet.core.rules.stops import Stop
from meshnet.diagnosis.conversations.answers import Answer, answer
from meshnet.diagnosis.conversations.capture_rules import proxy_target, source_nat
from meshnet.diagnosis.doctor.fixes.commands import Edit
from meshnet.diagnosis.doctor.fixes.intention import diverts
from meshnet.diagnosis.doctor.map.from_survey import MAX_SERVERS, describe_classes, outcome
from meshnet.diagnosis.doctor.map.survey import Group, Survey
from meshnet.diagnosis.doctor.map.traffic_map import group_by
from meshnet.simulate.classes import FlowClass


class Change(NamedTuple):
    traffic: str
    target: str
    sender: str
    before: Answer
    after: Answer


class Review(NamedTuple):
    """What an edit changes, in words. ``harms`` is the part that isn't the failing traffic."""

    changes: tuple[str, ...]
    harms: tuple[str, ...]


class Reviewer:
    """Finds an edit's side effects by comparing the simulated traffic before and after it.

    ``answers`` are doctor's own, with the real connections. ``failures`` are those that it reports.
    """

    def __init__(self, survey: Survey, answers: Sequence[Answer], failures: Sequence[Answer]) -> None:
        self.survey = survey
        self._answers = answers
        self._failures = failures

    def review(self, edit: Edit, must_capture: bool) -> Review:
        may_capture = must_capture or not edit.deletes
        changes = list(self._map_changes(Survey(edit.system), may_capture))
        pairs = ((before, answer(edit.system, before.question)) for before in self._answers)
        asked = [_of_connection(old, new) for old, new in pairs if _state(old) != _state(new)]
        harms = [
            change
            for change in (*changes, *asked)
            if not (self._is_intended(change.before, change.after, may_capture) or _is_reconnected(edit, change.before))
            if not self._is_joined(edit, change)
        ]
        cured = (change for change in (*changes, *asked) if change.after.result == "works" != change.before.result)
        system = self.survey.system
        harms += [
            change
            for change in cured
            if edit.deletes and diverts(system, edit, change.before, change.after, must_capture=must_capture)
        ]
        moves = (move for change in (*changes, *asked) for move in self._moves(change))
        return Review((*dict.fromkeys(moves), *self._describe(changes or asked)), self._describe(harms))

    def _moves(self, change: Change) -> Iterator[str]:
        """Yield a line for the requests and for the replies, if the edit routes them by another interface."""
        before, after = change.before, change.after
        packets = [("replies", *pair) for pair in zip(before.traces[1:2], after.traces[1:2], strict=False)]
        if bool(before.onward) == bool(after.onward):
            subject = "the proxy's connections" if after.onward else f"{before.question.direction} connections"
            packets.append((subject, before.last_request, after.last_request))
        for subject, old, new in packets:
            link = self.survey.system.routed_link(old)
            if link and new.link not in ("", link):
                yield f"the route of {subject}: {link} becomes {new.link}"

    def _map_changes(self, after: Survey, may_capture: bool) -> Iterator[Change]:
        before = self.survey
        for sender, flow in self._flows_to_servers():
            if _state(old := before.ask(flow)) != _state(new := after.ask(flow)):
                place = "localhost " if before.system.routing.is_loopback(flow.destination) else ""
                yield Change(flow.transport.upper(), f"to {place}port {flow.port}", sender, old, new)
        classes: dict[tuple[Group, object], list[FlowClass]] = {}
        for group, flows in before.classes(before.groups, after):
            if flows and _state(old := before.ask(flows.flow)) != _state(new := after.ask(flows.flow)):
                kind = (old.result, new.result, new.proxy, self._is_intended(old, new, may_capture))
                classes.setdefault((group, kind), []).append(flows)
        for (group, _), alike in classes.items():
            selector = describe_classes(group, alike)
            target = f"to {group.target}" + (selector and f" ({selector})")
            flow = alike[0].flow
            yield Change(group.traffic.upper(), target, group.sender.name, before.ask(flow), after.ask(flow))

    def _flows_to_servers(self) -> Iterator[tuple[str, Flow]]:
        system = self.survey.system
        needed = {port for failure in self._failures for port in (failure.last.port, failure.last.source_port)}
        for server, sender in product(self.survey.servers[:MAX_SERVERS], self.survey.senders):
            flow = server.flow_from(system, sender)
            yield sender.name, flow
            if server.address not in (None, flow.destination) and server.port not in needed:
                yield sender.name, replace(flow, destination=server.address)  # route_localnet lets neighbours do this

    def _is_intended(self, before: Answer, after: Answer, may_capture: bool) -> bool:
        is_exempt = before.question.direction == "local" or self._is_from_proxy(before)
        is_switched = after.first.end == "forwarded" and not after.first.hops
        if before.is_intercepted and not (after.is_intercepted or is_exempt or is_switched):
            return False
        if before.result == "works" and _has_assumed_server(before) and after.first.link:
            return any(failure.flow.port == before.flow.port for failure in self._failures)
        if before.result == "works":
            is_captured_again = may_capture and after.proxy is not None and before.proxy is None
            return after.result == "works" and (is_captured_again or before.hides_client)
        if before.first.stop is Stop.NOT_FORWARDED and _is_meant_to_be_forwarded(after):
            return True
        is_opened = (before.result == "unknown" or _is_refused(before)) and not _is_refused(after)
        return not is_opened or is_exempt or any(_is_same_traffic(failure, before, after) for failure in self._failures)

    def _is_joined(self, edit: Edit, change: Change) -> bool:
        """Return whether the edit is meant for this traffic, which the same rule has stopped as a failure."""
        blocker = change.before.barrier
        is_on_path = edit.reorders or edit.joins == (change.before.flow.interface, change.after.first.link)
        return is_on_path and blocker is not None and any(blocker == failure.barrier for failure in self._failures)

    def _is_from_proxy(self, entry: Answer) -> bool:
        flow = entry.flow
        ways = (failure.way for failure in self._failures)
        return any(way and (way.uid == flow.uid or way.gid == flow.gid) for way in ways)

    def _describe(self, changes: list[Change]) -> tuple[str, ...]:
        senders = group_by(((change.traffic, change.target, self._effect(change)), change.sender) for change in changes)
        lines = group_by(((*key[1:], ", ".join(dict.fromkeys(names))), key[0]) for key, names in senders.items())
        return tuple(
            f"{', '.join(traffic)} {target}{names and f' from {names}'}: {effect}"
            for (target, effect, names), traffic in lines.items()
        )

    def _effect(self, change: Change) -> str:
        old = outcome(self.survey.system, change.before).result
        new = outcome(self.survey.system, change.after).result
        return f"{old} becomes {new}" if old != new else f"still {new}, but by another path or address"


def _of_connection(before: Answer, after: Answer) -> Change:
    traffic = "the made-up connection" if before.question.is_made_up else "the connection"
    return Change(traffic, before.flow.endpoints, "", before, after)


def _state(entry: Answer) -> object:
    if entry.result != "works":
        return entry.result, _is_refused(entry)
    last = entry.last_request
    return entry.proxy_port, last.source, last.destination, last.port, last.link, last.gateway


def _has_assumed_server(entry: Answer) -> bool:
    return entry.question.is_for_host and not (entry.question.listener or entry.first.redirected)


def _is_reconnected(edit: Edit, before: Answer) -> bool:
    last = before.last
    is_unroutable = last.stop in (Stop.NO_ROUTE, Stop.KERNEL)
    return is_unroutable and edit.reconnects is not None and edit.reconnects.contains(last.family, last.destination)


def _is_meant_to_be_forwarded(entry: Answer) -> bool:
    """Return whether a rule, and not only a chain's policy, lets a connection through."""
    hops = (hop for hop in entry.first.hops if hop.hook == "FORWARD" and hop.rule)
    return entry.first.redirected or any(isinstance(hop.target, Accept) for hop in hops)


def _is_refused(entry: Answer) -> bool:
    """Return whether the client's first packet meets something that may be there to keep it out."""
    first, blocker = entry.first, entry.blocker
    if first.stop is Stop.RULE:
        return blocker is not None and not first.tproxy_miss and not proxy_target(blocker.rule, first.family)
    return first.stop in (Stop.NOT_FORWARDED, Stop.NO_ROUTE, Stop.LOCALNET, Stop.KERNEL) and not entry.is_intercepted


def _is_same_traffic(failure: Answer, before: Answer, after: Answer) -> bool:
    """Return whether a connection that a fix lets in has the origin, the obstacle and the service of a failure."""

    def origin(entry: Answer) -> object:
        flow = entry.flow
        return flow.direction == "in" and flow.interface, entry.last.stop, entry.blocker_position

    def service(entry: Answer) -> object:
        first = entry.first
        server = (first.destination, first.port) if first.redirected else entry.question.direction
        return server, entry.flow.transport, entry.flow.port

    if failure.question.purpose == "share" and not failure.question.hop:
        shared = source_nat(after.first)  # the rule that shows which traffic is meant to be forwarded
        is_shared = shared is not None and shared.rule == failure.question.capture.last.rule
        return origin(failure) == origin(before) and (is_shared or service(failure) == service(before))
    is_for_proxy = failure.question.hop or failure.question.purpose not in ("", "publish")
    is_alike = after.is_intercepted if is_for_proxy else service(failure) == service(before)
    return origin(failure) == origin(before) and is_alike
