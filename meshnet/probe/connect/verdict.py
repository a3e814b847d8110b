"""Say what a real connection proves. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import describe_error
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.spec import Spec
from meshnet.probe.connect.answers import ACCESS_DENIED, BAD_REQUEST, Answer, Kind, Opening, StatusClass, is_worse
from meshnet.probe.connect.control import Control
from meshnet.probe.connect.onward import Onward
from meshnet.probe.connect.request import ProxyFacts, Request
from meshnet.probe.connect.visit import Evidence
from meshnet.probe.legs.scene import Scene
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import ConnectionResult, Status

REDIRECTS = range(300, 400)
RESTART = "resume or restart the application, which doesn't answer a direct connection either"
USE_HTTP2 = "make the proxy speak HTTP/2 to port {0}: use `--http2 {0}` for `meshnet envoy` or `meshnet inject`"


@dataclass(frozen=True, slots=True)
class Verdicts:
    """Writes the result of one request to a pod."""

    spec: Spec
    scene: Scene
    request: Request
    proxy: ProxyFacts
    control: Control

    def judge(self, evidence: Evidence) -> ConnectionResult:
        result = self._follow(evidence)
        if result.status is Status.PASSED:
            result = self._compare(evidence, result)
        if evidence.is_downgraded and not result.fix:  # even if a second try works, it loses uploads and streams
            result = replace(result, fix=USE_HTTP2.format(result.port))
        answer = str(evidence.answer) if evidence.has_answer else ""
        return replace(result, answer=answer, direct_answer=str(self.control.answer or ""))

    def weigh(self, outcomes: Sequence[tuple[ConnectionResult, Evidence]]) -> list[ConnectionResult]:
        """Return the results of an address's clients. If one is served, the proxy may refuse another on purpose."""
        is_served = any(self._is_served(result, evidence.answer) for result, evidence in outcomes)
        results = []
        for result, evidence in outcomes:
            if is_served and result.status is Status.FAILED and evidence.is_refusal and not self.proxy.is_known:
                reason = "the proxy refuses this client but not another, which may be its policy"
                result = replace(result, status=Status.SKIPPED, kind=OutcomeKind.OTHER, problem=reason)
            if self.request.path and (result.status is Status.PASSED or not is_served):
                result = self._demand_good_answer(result, evidence)
            results.append(result)
        return results

    def _is_served(self, result: ConnectionResult, answer: Answer) -> bool:
        return result.status is Status.PASSED and (answer.is_good or not self.request.path)

    def _demand_good_answer(self, result: ConnectionResult, evidence: Evidence) -> ConnectionResult:
        """Return the stricter result for a port whose path must answer."""
        answer = evidence.answer
        direct = self.control.answer
        if result.status is Status.FAILED or answer.is_good:
            return result
        request = f"GET {self.request.path}"
        if result.status is Status.PASSED and answer.is_tls:
            problem = f"the application speaks TLS, so {request} was not sent"
            return replace(result, status=Status.SKIPPED, kind=OutcomeKind.OTHER, problem=problem)
        if result.status is Status.PASSED:
            problem = f"{request} gets {answer}"
            if direct is not None and str(direct) == str(answer):
                problem += " from the application, also without the proxy"
                result = replace(result, fix="repair the application, or name a path that it serves")
        elif answer.status or (answer.kind is Kind.CLOSED and (self.proxy.has_policy or evidence.is_accepted)):
            problem = f"{request} gets {answer}: {result.problem}"
        elif direct is not None and direct.status > BAD_REQUEST and direct.status not in ACCESS_DENIED:
            problem = f"{request} gets {direct} from the application, without the proxy"
        else:
            return result
        return replace(result, status=Status.FAILED, kind=OutcomeKind.REJECTED, problem=problem)

    def _follow(self, evidence: Evidence) -> ConnectionResult:
        """Judge whether the connection has reached the application, and by the right way."""
        if evidence.error:
            return self._without_handshake(evidence.error)
        if evidence.is_direct:
            return self._direct()
        if not self.request.is_intercepted:
            return self._failed(OutcomeKind.DROPPED, "the application does not accept the connection")
        if evidence.onward:
            return self._relayed(evidence, evidence.onward)
        return self._not_relayed(evidence)

    def untested(self, reason: str) -> ConnectionResult:
        """Return that the proxy keeps a made-up client out. Without an application, no client would get through."""
        if not self.request.listeners:
            return self._failed(OutcomeKind.NO_LISTENER, self._describe_listeners())
        return self._skipped(reason)

    def without_its_header(self, evidence: Evidence) -> ConnectionResult:
        """Return that the application understands a request only after a PROXY header, which it didn't get."""
        if evidence.has_proxy_header:
            problem = "the application understands a PROXY header of version 1, but not the one that the proxy sends"
            return self._failed(OutcomeKind.REJECTED, problem, "make the proxy send version 1")
        # A load balancer may send it through the proxy.
        return self._skipped("the application answers only after a PROXY header, and the proxy sends none")

    def _compare(self, evidence: Evidence, passed: ConnectionResult) -> ConnectionResult:
        """Judge the answer to a connection that the application got."""
        onward = evidence.onward
        if onward and onward.response and onward.is_reset_by_server and not evidence.answer.data:
            first_line = onward.response.partition(b"\r\n")[0]  # the reset has overtaken the application's answer
            evidence = replace(evidence, answer=Answer(first_line, is_closed=True))
        answer = evidence.answer
        direct = self.control.answer
        if onward and (other := self._other_program(onward)):
            problem = f"the proxy passes the connection to {other} on port {onward.first.port}"
            if self._may_be_policy(answer):
                return self._skipped(f"{problem}, which answers {answer}")
            return self._failed(OutcomeKind.MISROUTED, problem, f"make the proxy connect to port {passed.port}")
        if direct is None and answer.kind is Kind.CLOSED:
            return self._skipped("the client gets a closed connection, and no direct connection shows if that is right")
        is_worse_off = direct is not None and is_worse(answer, direct)
        if not (is_worse_off or self._is_proxys_error(evidence) or self._is_confused(evidence)):
            return passed
        if direct == Answer() and answer.kind is Kind.DATA:
            return self._skipped(f"the client gets {answer} and then a closed connection, but a direct one is silent")
        sees_client = evidence.is_direct or evidence.source == self.request.client
        may_know_client = sees_client or not evidence.is_unchanged
        is_turned_away = answer.is_closed or bool(answer.data)
        if may_know_client and answer.status in ACCESS_DENIED:
            return self._skipped(f"the application answers {answer} to the made-up client")
        if sees_client and evidence.is_unchanged and is_turned_away and self._is_applications(evidence):
            return self._skipped(f"the application itself gives the made-up client {answer}")
        problem = self._contrast(answer)
        fix = self._fix_for_protocol(answer)
        if evidence.has_proxy_header:
            problem += ", because the proxy sends a PROXY header that the application doesn't expect"
            fix = f"make the proxy send no PROXY header to port {passed.port}, or make the application read it"
        return replace(self._failed(OutcomeKind.REJECTED, problem, fix), application_saw=passed.application_saw)

    def _is_applications(self, evidence: Evidence) -> bool:
        """Return whether the client got just what the application gave."""
        onward = evidence.onward
        if onward is None:
            return True
        if not onward.response:
            return onward.is_closed_by_server and not evidence.answer.data
        return evidence.answer.data.startswith(onward.response) and not evidence.answer.is_partial

    def _is_proxys_error(self, evidence: Evidence) -> bool:
        """Return whether the proxy reports an error that is not the application's answer."""
        answer = evidence.answer
        if not answer.status or answer.status_class is not StatusClass.SERVER_ERROR or evidence.onward is None:
            return False
        directly = self.control.answer.status if self.control.answer else 0
        return answer.status not in (Answer(evidence.onward.response).status, directly)

    def _is_confused(self, evidence: Evidence) -> bool:
        """Return whether an application that doesn't speak HTTP takes bytes that the proxy adds for the client's."""
        direct = self.control.answer
        answer = evidence.answer
        if evidence.is_unchanged or direct is None or direct.kind is not Kind.DATA:
            return False
        if self.control.is_echo:
            return not evidence.sent.startswith(answer.data)
        if self.control.opening is not Opening.WAIT or direct.is_closed:
            return False
        is_text = direct.data.isascii() and direct.data.endswith(b"\n")
        return answer.is_closed or (is_text and answer.data.count(b"\n") > direct.data.count(b"\n"))

    def _other_program(self, onward: Onward) -> str:
        """Return the program that got the connection in place of the one that listens on the port, or ""."""
        expected = {sock.process for sock in self.request.listeners}
        if onward.first.port == self.request.flow.port or self.control.answer is None or None in expected:
            return ""
        listeners = [sock for sock in self.scene.listeners if (sock.transport, sock.port) == ("tcp", onward.first.port)]
        others = [sock.process for sock in listeners if sock.process and sock.process not in expected]
        return str(others[0]) if others else ""

    def _may_be_policy(self, answer: Answer) -> bool:
        return answer.status in ACCESS_DENIED or answer.status in REDIRECTS

    def _contrast(self, answer: Answer) -> str:
        if self.control.answer is None:
            return f"the client gets {answer}"
        return f"the client gets {answer}, but a direct connection gets {self.control.answer}"

    def _fix_for_protocol(self, answer: Answer) -> str:
        """Return the fix if the proxy speaks HTTP on a port where the application speaks something else."""
        direct = self.control.answer
        if answer.kind is Kind.HTTP and direct and direct.data and direct.kind not in (Kind.HTTP, Kind.HTTP2):
            return f"let the proxy relay port {self.request.flow.port} as TCP instead of HTTP"
        return ""

    def _without_handshake(self, error: OSError) -> ConnectionResult:
        flow = self.request.flow
        ports = self.spec.inbound.port
        has_proxy = any(ports.covers(sock.port) and flow.family in sock.families for sock in self.scene.proxy_sockets)
        if self.request.is_intercepted and not has_proxy:
            return self._failed(
                OutcomeKind.NO_LISTENER, f"no proxy listens on port {ports}", f"start the proxy, for IPv{flow.family}"
            )
        if isinstance(error, TimeoutError):
            return self._failed(OutcomeKind.DROPPED, "the client's SYN gets no answer")
        problem = f"the client cannot connect ({describe_error(error)})"
        if not self.request.is_intercepted:
            problem += f": {self._describe_listeners()}"
        return self._failed(OutcomeKind.REJECTED, problem)

    def _direct(self) -> ConnectionResult:
        client = format_address(self.request.flow.family, self.request.flow.source)
        if self.request.is_intercepted:
            return self._result(
                Status.FAILED, OutcomeKind.DIRECT, client, "the client reaches the application directly"
            )
        return self._result(Status.PASSED, OutcomeKind.DIRECT, client)

    def _relayed(self, evidence: Evidence, onward: Onward) -> ConnectionResult:
        first = onward.first
        source = format_address(first.family, evidence.source)
        server = join_host_port(format_address(first.family, first.destination), first.port)
        if self._loops(onward):
            return self._failed(
                OutcomeKind.MISROUTED, f"the proxy's connection from {source} is sent back to the proxy"
            )
        if onward.is_refused:
            problem = f"the proxy's connection to {server} is refused: {self._describe_listeners()}"
            return self._failed(OutcomeKind.REJECTED, problem, self._listen_on(onward))
        if not onward.is_established:
            return self._unanswered(f"the proxy's connection from {source} to {server} gets no reply")
        if self._ends_at_proxy(evidence.answer) and not (evidence.is_accepted and onward.response):
            return self._answered_by_proxy(evidence.answer)
        if not evidence.is_accepted and (onward.is_abandoned or onward.response):
            return self._failed(OutcomeKind.DROPPED, f"the proxy connects to {server}, but does not relay the data")
        if not evidence.is_accepted:
            problem = f"the application on {server} does not take the proxy's connection"
            is_stalled = self.control.answer == Answer()
            return self._failed(OutcomeKind.DROPPED, problem, RESTART if is_stalled else "")
        if self.spec.inbound.original_source and evidence.source != self.request.client:
            problem = (
                f"the application saw {source} instead of its client, although the spec has inbound.originalSource"
            )
            result = self._result(Status.FAILED, OutcomeKind.WRONG_SOURCE, source, problem)
            return replace(result, fix="make the proxy bind its client's address, or set inbound.originalSource: false")
        return self._result(Status.PASSED, OutcomeKind.INBOUND_PROXY, source)

    def _loops(self, onward: Onward) -> bool:
        first = onward.first
        if any((sock.transport, sock.port) == ("tcp", first.port) for sock in self.scene.proxy_sockets):
            return True
        # TPROXY leaves the port as it is.
        inbound = self.spec.inbound
        is_to_itself = first.source == first.destination == self.request.flow.destination
        return inbound.mode == "tproxy" and inbound.own_pod and is_to_itself

    def _unanswered(self, problem: str) -> ConnectionResult:
        if not self.request.listeners:
            return self._failed(OutcomeKind.NO_LISTENER, f"{problem}: {self._describe_listeners()}")
        return self._failed(OutcomeKind.LOST_REPLY, problem)

    def _not_relayed(self, evidence: Evidence) -> ConnectionResult:
        """Judge a connection that wasn't seen to reach the application."""
        answer = evidence.answer
        direct = self.control.answer
        if answer.kind is Kind.SILENCE:
            return self._held_back()
        if answer.kind is Kind.CLOSED:
            return self._closed()
        if self._ends_at_proxy(answer):
            return self._answered_by_proxy(answer)
        if self._may_be_policy(answer):
            return self.untested(f"the proxy answers {answer} itself, which may be its policy for this client")
        if answer.status:
            is_worse_off = direct is not None and is_worse(answer, direct)
            is_fault = is_worse_off or answer.status_class <= StatusClass.SERVER_ERROR
        else:
            is_fault = direct is not None and answer.data != direct.data and not self.proxy.has_policy
        if is_fault:
            problem = f"the proxy answers itself: {self._contrast(answer)}"
            return self._failed(OutcomeKind.REJECTED, problem, self._fix_for_protocol(answer))
        reason = f"the client gets {answer}, but was not seen to reach the application"
        return self.untested(reason) if answer.status > BAD_REQUEST else self._skipped(reason)

    def _closed(self) -> ConnectionResult:
        problem = "the proxy closes the connection without reaching the application"
        if defect := self.proxy.defects.get(self.request.flow.family):
            return self._failed(OutcomeKind.REJECTED, f"{problem}: {defect.summary}", defect.fix)
        if self.proxy.has_policy:
            return self.untested("the proxy closes the connection, which may be its policy for this client")
        return self._failed(OutcomeKind.REJECTED, problem)

    def _held_back(self) -> ConnectionResult:
        direct = self.control.answer
        if self.control.opening is not Opening.WAIT or direct is None or not direct.data:
            return self._failed(OutcomeKind.DROPPED, "the proxy has the connection, but does not pass it on")
        if self.proxy.waits_for_mutual_tls:
            return self._skipped("the application speaks first, which this proxy allows only with mutual TLS")
        problem = f"the application speaks first, with {direct}, but the proxy does not pass a silent client on"
        return self._failed(OutcomeKind.DROPPED, problem, self.proxy.fix_for_waiting)

    def _ends_at_proxy(self, answer: Answer) -> bool:
        """Return whether a proxy can give this answer before it needs the application."""
        return answer.is_tls or (answer.kind is Kind.HTTP2 and self.control.opening is not Opening.HTTP2_REQUEST)

    def _answered_by_proxy(self, answer: Answer) -> ConnectionResult:
        if answer.is_tls:
            return self.untested("the proxy demands TLS, as with mutual TLS")
        return self.untested("the proxy speaks HTTP/2 itself, and no request was sent")

    def _describe_listeners(self) -> str:
        if not self.request.listeners:
            return "no application listens on that port"
        return f"the application listens on {' and '.join(dict.fromkeys(map(str, self.request.listeners[:4])))}"

    def _listen_on(self, onward: Onward) -> str:
        first = onward.first
        server = join_host_port(format_address(first.family, first.destination), first.port)
        if first.port != self.request.flow.port and self.request.listeners:
            return f"make the proxy connect to port {self.request.flow.port}"
        addresses = {sock.address for sock in self.request.listeners if first.family in sock.families}
        return "" if addresses & {None, first.destination} else f"make the application listen on {server}"

    def _failed(self, kind: OutcomeKind, problem: str, fix: str = "") -> ConnectionResult:
        return replace(self._result(Status.FAILED, kind, problem=problem), fix=fix)

    def _skipped(self, reason: str) -> ConnectionResult:
        return self._result(Status.SKIPPED, OutcomeKind.OTHER, problem=reason)

    def _result(self, status: Status, kind: OutcomeKind, source: str = "", problem: str = "") -> ConnectionResult:
        flow = self.request.flow
        return ConnectionResult(
            port=flow.port,
            address=format_address(flow.family, flow.destination),
            client=format_address(flow.family, self.request.client),
            status=status,
            kind=kind,
            application_saw=source,
            problem=problem,
            http_path=self.request.path,
        )
