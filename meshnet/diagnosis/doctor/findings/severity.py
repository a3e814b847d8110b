"""Choose a failure's severity, from the evidence that the connection is needed or is blocked on purpose."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto

from meshnet.core.model.cidr import LINK_LOCAL
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.verdicts import Drop, Jump
from meshnet.diagnosis.conversations.answers import Answer
from meshnet.diagnosis.conversations.capture_rules import (
    conditions,
    is_own,
    of_kind,
    proxy_target,
    required,
    target_ports,
)
from meshnet.diagnosis.conversations.peers import is_private
from meshnet.diagnosis.conversations.questions import Question
from meshnet.diagnosis.conversations.roles import is_only_redirected
from meshnet.diagnosis.conversations.system import System
from meshnet.diagnosis.doctor.findings.near_miss import accepted_elsewhere, is_selective, late_accept
from meshnet.diagnosis.doctor.fixes.owners import DOCKER_USER, is_network_policy
from meshnet.diagnosis.doctor.map.traffic_map import group_by
from meshnet.diagnosis.doctor.report import Severity
from meshnet.simulate.classes import contains

WEB_PORTS = (80, 443)


class ExpectedBy(Enum):
    STATED = auto()  # the user, a spec or the proxy's configuration says so
    RULE = auto()  # a capture rule that works for no connection
    TRAFFIC = auto()  # a client really tried
    VARIANT = auto()  # a rule captures it, and works for other connections
    HINT = auto()  # a published port, source NAT or a pod's listener that works for no connection
    LISTENER = auto()  # only a listener suggests it


class FailureKind(Enum):
    BROKEN = auto()  # nobody sets up a loop, a lost reply or a missing route
    CLOSED = auto()  # a policy or a general rule stops it
    FILTERED = auto()  # a rule singles out its port or address
    LISTED = auto()  # the same for a distant client, a server on a blocklist or a link-local service


SEVERITY: dict[ExpectedBy, tuple[Severity, Severity, Severity, Severity]] = {
    # BROKEN, CLOSED, FILTERED, LISTED
    ExpectedBy.STATED: ("error", "error", "error", "error"),
    ExpectedBy.RULE: ("error", "error", "error", "error"),
    ExpectedBy.TRAFFIC: ("error", "warning", "warning", "note"),
    ExpectedBy.VARIANT: ("error", "warning", "warning", "note"),
    ExpectedBy.HINT: ("warning", "warning", "warning", "warning"),
    ExpectedBy.LISTENER: ("warning", "note", "note", "note"),
}


def loses_replies(system: System, entry: Answer) -> bool:
    """Return whether a request gets to a real server or leaves for one, but the handshake fails on this host."""
    question = entry.question
    if entry.result != "fails" or entry.last is entry.last_request or entry.rests_on_guess:
        return False
    if entry.first.link and (
        entry.first.destination == entry.flow.source or not system.is_external(entry.first.destination)
    ):
        return False  # a class's example may be the client itself, or a broadcast address
    if entry.is_stopped_by_seal or (entry.blocker and is_own(entry.blocker.rule)):
        return False  # the spec blocks it
    if question.is_for_host and not (question.listener or entry.first.redirected):
        return False
    if question.direction == "forwarded" and system.is_uplink(entry.flow.interface) and len(system.addresses) > 1:
        return False  # a stranger that uses this host as its router
    return not _is_peer_banned(entry)


def _is_peer_banned(entry: Answer) -> bool:
    """Return whether the other host's address leads a packet to the rule that drops it."""
    blocker = entry.blocker
    if blocker is None or not isinstance(blocker.target, Drop | Reject):
        return False
    jumps = (hop for hop in entry.last.hops if isinstance(hop.target, Jump) and hop.target.chain == blocker.chain)
    matches = [match for hop in (blocker, *jumps) for match in conditions(hop)]
    side = "destination" if entry.question.is_for_host else "source"
    return bool(of_kind(matches, InSet)) or any(match.side == side for match in required(matches, Address))


def _is_unwanted(system: System, failure: Answer) -> bool:
    """Return whether a NetworkPolicy denies a connection, or it is for an address that serves only the way out."""
    if is_network_policy(system.rules, failure.blocker):
        return True
    return is_for_link_local(failure.question)


def is_for_link_local(question: Question) -> bool:
    """Return whether a connection is for a link-local address of this host, to which no server is bound."""
    flow = question.flow
    is_bound = question.listener is not None and question.listener.address == flow.destination
    is_named = any(match.side == "destination" for match in question.capture.requires(Address))
    is_link_local = question.is_for_host and LINK_LOCAL[4].contains(flow.family, flow.destination)
    return is_link_local and not (is_bound or is_named)


def _is_singled_out(failure: Answer) -> bool:
    """Return whether a rule was written to stop just this request, for which only a NAT rule speaks."""
    blocker = failure.blocker
    if blocker is None or not failure.is_refused or failure.question.purpose not in ("publish", "share"):
        return False
    return blocker.chain == DOCKER_USER or is_selective(blocker)


def _is_banned(failure: Answer) -> bool:
    """Return whether a rule stops a request by its client, its server, or a port that nothing shows to be needed."""
    flow = failure.flow
    if failure.last is not failure.last_request:
        return False
    if any(map(failure.is_blocked_by, (Address, InSet, FromMac))):
        return True
    if not failure.is_blocked_by(Port) or failure.question.listener or flow.port in (*WEB_PORTS, 53):
        return False
    ports = required(conditions(failure.blocker), Port)
    return any(match.side == "destination" and contains(match.ranges, flow.port) for match in ports)


class Weights:
    def __init__(self, system: System, answers: Sequence[Answer]) -> None:
        self._system = system
        self._is_pod = system.is_pod
        questions = [entry.question for entry in answers]
        self._captured = {(id(question.capture), question.flow.transport) for question in questions if question.hop}
        passing = [entry for entry in answers if entry.result != "fails" and entry.question.direction != "local"]
        self._reachable = {entry.question.listener for entry in passing}
        self._fronts = {entry.question.listener for entry in passing if entry.question.upstream}
        working = [entry.question for entry in passing if entry.first.redirected or entry.first.link]
        # An exception shows which clients source NAT is meant for, even if it comes too late.
        shared = (entry for entry in answers if entry.question.purpose == "share")
        working += [entry.question for entry in shared if late_accept(system, entry)]
        self._working = group_by((_purpose(question), question) for question in working)
        self._questions = questions
        self._proxied = [entry for entry in passing if entry.proxy]
        self._is_gateway = not self._is_pod and any(q.hop and q.direction == "forwarded" for q in questions)

    @property
    def _serves_applications(self) -> bool:
        return any(entry.question.listener for entry in self._proxied)

    def is_never_captured(self, question: Question) -> bool:
        return (id(question.capture), question.flow.transport) not in self._captured

    def limit(self, failure: Answer) -> Severity | None:
        """Return the highest severity that a failure deserves, or None if it is no problem."""
        if failure.question.is_made_up and _is_unwanted(self._system, failure):
            return None
        source = self._source(failure)
        if source is None and failure.question.is_made_up and loses_replies(self._system, failure):
            return "note" if self._is_far_fetched(failure) else "warning"
        if source and failure.question.hop and self._may_dial_elsewhere(failure):
            return "unknown"
        if failure.question.is_made_up and source is ExpectedBy.HINT and _is_singled_out(failure):
            return "note"
        if failure.question.is_made_up and source is ExpectedBy.VARIANT and _is_banned(failure):
            return "note"
        return SEVERITY[source][self._outcome(failure).value - 1] if source else None

    def _is_far_fetched(self, failure: Answer) -> bool:
        """Return whether a connection is for a proxy's backend or an unrouted private address, or from a proxy."""
        system = self._system
        flow = failure.flow
        if failure.question.is_for_host:
            return self._is_backend(flow.port)
        if is_private(system, flow.destination) and system.network_of(flow.destination) is None:
            return True
        return any(proxy.uid == flow.uid or proxy.gid == flow.gid for proxy in system.proxies)

    def _is_backend(self, port: int) -> bool:
        return any(question.upstream and question.upstream.peer_port == port for question in self._questions)

    def _outcome(self, failure: Answer) -> FailureKind:
        flow, blocker = failure.flow, failure.blocker
        if blocker is None or proxy_target(blocker.rule, flow.family):
            return FailureKind.BROKEN
        if not failure.is_blocked_by(Address):
            return FailureKind.FILTERED if failure.is_blocked_by(Port) else FailureKind.CLOSED
        is_distant = flow.direction == "in" and not self._system.is_from_neighbour(flow)
        is_server_blocked = failure.last.source == flow.destination and not failure.question.is_for_host
        is_listed = is_distant or (is_server_blocked and not failure.question.attempt)
        is_listed |= LINK_LOCAL[4].contains(flow.family, flow.destination)
        return FailureKind.LISTED if is_listed else FailureKind.FILTERED

    def _source(self, failure: Answer) -> ExpectedBy | None:
        question = failure.question
        if question.is_presumed:
            return None if question.listener in self._fronts else ExpectedBy.HINT
        if question.is_symptom or question.upstream or question.reply_table:
            return ExpectedBy.STATED
        if failure.blocker and is_own(failure.blocker.rule) and not question.hop:
            return None  # the spec blocks it
        if question.attempt:
            return self._traffic_source(failure)
        if question.direction == "local":
            if failure.recaptured:
                return ExpectedBy.RULE
            return ExpectedBy.HINT if question.listener else None
        if question.purpose in ("publish", "share"):
            is_needed = _purpose(question) not in self._working or late_accept(self._system, failure)
            return ExpectedBy.HINT if is_needed else None
        return self._captured_source(failure) if question.hop else self._uncaptured_source(failure)

    def _traffic_source(self, failure: Answer) -> ExpectedBy | None:
        question = failure.question
        attempt = failure.question.attempt
        if attempt and attempt.is_answered and attempt.transport == "tcp" and not failure.proxy:
            return None  # the kernel has seen it work
        if question.is_for_host and not question.listener and not failure.proxy:
            return ExpectedBy.HINT if failure.first.redirected else None  # otherwise it is a port scan
        if attempt and attempt.transport == "udp" and not question.hop:
            return ExpectedBy.HINT  # it may expect no reply
        return ExpectedBy.RULE if question.hop and _purpose(question) not in self._working else ExpectedBy.TRAFFIC

    def _captured_source(self, failure: Answer) -> ExpectedBy | None:
        question = failure.question
        is_live = self._system.is_live
        is_unserved = question.direction == "inbound" and not question.listener
        if question.direction == "forwarded" and self._is_for_own_programs(question):
            return None
        if question.is_misdirected or (self._is_pod and question.direction == "forwarded" and not is_live):
            return ExpectedBy.HINT  # nothing shows that a client uses this host as its router
        is_by_accident = self._is_gateway and question.direction == "inbound" and not _names_this_host(question)
        if is_by_accident and is_live and (is_unserved or failure.is_refused):
            return None  # the rule is meant for the connections that pass through
        if not self._works_for_others(failure):
            return ExpectedBy.HINT if self._is_side_rule(question) else ExpectedBy.RULE
        if is_unserved and not failure.is_blocked_by(Address):
            is_unlikely = question.flow.port == 53 or self._outcome(failure) is FailureKind.CLOSED
            if is_unlikely:
                return None
            return ExpectedBy.HINT if self._serves_applications else ExpectedBy.RULE
        return self._variant_source(failure)

    def _works_for_others(self, failure: Answer) -> bool:
        """A rule that fails for the whole internet, or for the whole web, is broken even if the rest works."""
        question = failure.question
        others = self._working.get(_purpose(failure.question), [])
        if not self._uses_uplink(question):
            return bool(others)
        is_web = question.flow.transport == "tcp" and question.flow.port in WEB_PORTS and failure.is_blocked_by(Port)
        return any(self._uses_uplink(other) and (not is_web or other.flow.port in WEB_PORTS) for other in others)

    def _uses_uplink(self, question: Question) -> bool:
        return not question.is_for_host and self._system.egress(question.flow.destination) == self._system.uplink

    def _variant_source(self, failure: Answer) -> ExpectedBy | None:
        question = failure.question
        # TPROXY keeps the port, so the ports that a host opens for itself work by accident.
        is_input_closed = failure.is_refused and failure.last.hops[-1].hook == "INPUT"
        if self._outcome(failure) is FailureKind.CLOSED and not (question.sender or question.listener):
            return ExpectedBy.RULE if is_input_closed else None
        if question.listener and not failure.is_blocked_by(Address):
            return ExpectedBy.HINT if question.listener in self._reachable else ExpectedBy.RULE
        return ExpectedBy.HINT if failure.last.end == "unsent" else ExpectedBy.VARIANT

    def _uncaptured_source(self, failure: Answer) -> ExpectedBy | None:
        question = failure.question
        blocker = failure.blocker
        listener = failure.question.listener
        is_for_proxy = question.purpose == "proxy"
        if is_for_proxy and blocker and failure.is_refused and blocker.hook == question.capture.last.hook:
            if self.is_never_captured(question):
                return ExpectedBy.RULE
            is_web = question.flow.port in WEB_PORTS and failure.is_blocked_by(Port)
            if question.flow.transport == "tcp" and (question.sender or is_web):  # QUIC is often blocked
                return ExpectedBy.VARIANT
        if listener is None:
            is_routed = self._is_gateway and self._system.is_forwarding
            is_meant = (is_for_proxy and failure.first.end == "unsent") or (
                is_routed and question.direction == "forwarded"
            )
            return ExpectedBy.HINT if is_meant and self._outcome(failure) is FailureKind.BROKEN else None
        return self._listener_source(failure)

    def _listener_source(self, failure: Answer) -> ExpectedBy | None:
        listener = failure.question.listener
        assert listener is not None
        if self._is_opened_elsewhere(failure):
            return ExpectedBy.HINT
        if self._is_backend(listener.port) or listener in self._reachable:
            return None
        if listener.transport == "udp" or self._is_capture_port(listener.port):
            return None
        is_wanted = self._is_pod or listener.process in self._system.proxies or late_accept(self._system, failure)
        return ExpectedBy.HINT if is_wanted or not failure.is_refused else ExpectedBy.LISTENER

    def _is_opened_elsewhere(self, failure: Answer) -> bool:
        """Return whether one table opens the very port that another table's default closes."""
        if not failure.is_refused or failure.blocker is None or is_selective(failure.blocker):
            return False
        other = accepted_elsewhere(self._system, failure)
        return other is not None and bool(other.requires(Port))

    def _is_capture_port(self, port: int) -> bool:
        """A proxy that the rules use in one family is no public service in the other."""
        rule_sets = self._system.snapshot.loaded_rules.rules
        return any(
            port in target_ports(proxy_target(rule, rule_set.family))
            for rule_set in rule_sets
            for rule in rule_set.rules()
        )

    def _is_for_own_programs(self, question: Question) -> bool:
        """Return whether a host that routes for nobody shares a rule between PREROUTING and OUTPUT."""
        system = self._system
        rule = question.rule
        is_shared = any(path.last.hook == "OUTPUT" and path.last.rule is rule for path in system.captures)
        return is_shared and system.is_live and not system.mesh and not system.network.forwarding_families

    def _is_side_rule(self, question: Question) -> bool:
        """Return whether the rule is for traffic that nothing seems to send or receive."""
        flow = question.flow
        names_port = bool(required((*question.capture.matches, *conditions(question.hop)), Port))
        if question.listener:
            return False
        if question.direction == "inbound" and (
            self._serves_applications or (flow.transport == "udp" and not names_port)
        ):
            return True
        has_sibling = self._system.is_live and any(
            _purpose(entry.question)[:2] == _purpose(question)[:2] for entry in self._proxied
        )
        return has_sibling and names_port and flow.port not in (53 if flow.transport == "udp" else 80, 443)

    def _may_dial_elsewhere(self, failure: Answer) -> bool:
        """A DNS proxy has its own resolvers, and a captured range may be virtual addresses that stand for names."""
        question, way = failure.question, failure.way
        if self._is_pod or not way or way.connect_to or failure.last_request is failure.first:
            return False
        if is_only_redirected(self._system, failure):
            return True
        if question.sender:
            return False
        if question.flow.port == 53:
            return not way.is_observed
        paths = (path for path in self._system.captures if path.last.rule is question.rule)
        is_range = all(path.requires(Address) for path in paths)
        return (
            is_range and failure.recaptured is not None and any(entry.proxy == failure.proxy for entry in self._proxied)
        )


def _names_this_host(question: Question) -> bool:
    """Return whether the capturing rule is a Host's for the destination ``host``."""
    return is_own(question.rule) and AddressType("destination", ("LOCAL",)) in conditions(question.hop)


def _purpose(question: Question) -> tuple[object, ...]:
    """Return a key shared by the questions about the same traffic."""
    if question.purpose in ("publish", "share"):
        return (id(question.capture.last.rule),)
    return question.direction, question.flow.transport, id(question.rule)


Source = ExpectedBy  # deprecated
Outcome = FailureKind  # deprecated
