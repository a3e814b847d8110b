"""Say what a real connection proves. This module does no I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass

from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import describe_error
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.spec import Spec
from meshnet.probe.connect.onward import Onward
from meshnet.probe.connect.request import Request
from meshnet.probe.connect.visit import Evidence
from meshnet.probe.legs.scene import Scene
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import ConnectionResult, Status

HTTP_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})")
FIRST_SERVER_ERROR = 500


@dataclass(frozen=True, slots=True)
class Verdicts:
    """Writes the result of one request to a pod."""

    spec: Spec
    scene: Scene
    request: Request

    def judge(self, evidence: Evidence) -> ConnectionResult:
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
        return self._result(Status.SKIPPED, OutcomeKind.OTHER, problem=reason)

    def _without_handshake(self, error: OSError) -> ConnectionResult:
        flow = self.request.flow
        ports = self.spec.inbound.port
        has_proxy = any(ports.covers(sock.port) and flow.family in sock.families for sock in self.scene.proxy_sockets)
        if self.request.is_intercepted and not has_proxy:
            return self._failed(OutcomeKind.NO_LISTENER, f"no proxy listens on port {ports}")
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
            return self._failed(OutcomeKind.REJECTED, problem)
        if not onward.is_established:
            return self._unanswered(f"the proxy's connection from {source} to {server} gets no reply")
        if not evidence.is_accepted and (onward.is_abandoned or onward.response):
            return self._failed(OutcomeKind.DROPPED, f"the proxy connects to {server}, but does not relay the data")
        if not evidence.is_accepted:
            return self._failed(
                OutcomeKind.DROPPED, f"the application on {server} does not take the proxy's connection"
            )
        if self.spec.inbound.original_source and evidence.source != self.request.client:
            problem = (
                f"the application saw {source} instead of its client, although the spec has inbound.originalSource"
            )
            return self._result(Status.FAILED, OutcomeKind.WRONG_SOURCE, source, problem)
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
        if match := HTTP_STATUS.match(evidence.received):
            status = int(match[1])
            problem = f"HEAD / gets the status {status}, but was not seen to reach the application"
            if status < FIRST_SERVER_ERROR:  # for example from a policy that only admits known clients
                return self.untested(problem)
            return self._failed(OutcomeKind.REJECTED, problem)
        if evidence.received:
            return self._failed(
                OutcomeKind.REJECTED, "the client gets an answer, but not through the proxy's connection"
            )
        if evidence.is_closed:
            return self._failed(
                OutcomeKind.REJECTED, "the proxy closes the connection without reaching the application"
            )
        return self._failed(OutcomeKind.DROPPED, "the proxy has the connection, but does not pass it on")

    def _describe_listeners(self) -> str:
        if not self.request.listeners:
            return "no application listens on that port"
        return f"the application listens on {' and '.join(dict.fromkeys(map(str, self.request.listeners[:4])))}"

    def _failed(self, kind: OutcomeKind, problem: str) -> ConnectionResult:
        return self._result(Status.FAILED, kind, problem=problem)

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
        )
