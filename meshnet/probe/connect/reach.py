"""Connect from a pod to a real destination, for ``verify --reach``.

    1. lookup    the application ──► the pod's resolver
    2. network   the proxy's user ──────────────► the server     with a small request, and then a full packet
    3. proxy     the application ──► the proxy ──► the server    with the same request

These are the only connections of ``verify`` that cross the pod's link.
"""

from __future__ import annotations

import fcntl
import secrets
import socket
import sys
import termios
import time
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from meshnet.core.compiler.meaning import predict
from meshnet.core.kernel.header_capture import HeaderCapture
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.model import value
from meshnet.core.model.cidr import LOCALHOST, Family, parse_address
from meshnet.core.model.flow import Flow, Prediction
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.probe.connect import http2
from meshnet.probe.connect.answers import BAD_REQUEST, Kind, Opening, client_hello, http_request, plain_line
from meshnet.probe.connect.control import GREETING_SECONDS, connect, read_answer, send
from meshnet.probe.connect.endpoints import Destination
from meshnet.probe.connect.names import Lookup, PodFiles, Reply, ask_resolver, resolve
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.probe.connect.reach_verdict import (
    Call,
    Verdict,
    follow,
    judge_network,
    judge_proxy,
    judge_size,
    other_opening,
)
from meshnet.probe.connect.visit import POLL_SECONDS, SETTLE_SECONDS
from meshnet.probe.legs.of_pod import DNS_PORT
from meshnet.probe.legs.scene import Identity, Scene
from meshnet.probe.stage_results import ReachResult, Status, Step
from meshnet.probe.traffic.client import open_with_mark
from meshnet.probe.traffic.connections import reset_on_close

WAIT_SECONDS = 5.0
"""For a handshake, an answer or an acknowledgement. The kernel repeats a lost packet at least twice in this time."""

SECOND_TRY_SECONDS = 2.0
PROXY_SECONDS = 10.0
"""For an answer through the proxy, which may first look for the protocol."""

MAX_ADDRESSES = 3
MAX_PACKET_BYTES = 9000
SMALL_SEGMENT_BYTES = 536  # fits every path
HTTP_PORT = 80
BLOCKED = ("dropped", "rejected")

# From linux/tcp.h.
TCP_ESTABLISHED = 1
TCP_CLOSE_WAIT = 8
RECEIVED_OUT_OF_ORDER = slice(224, 228)  # tcpi_rcv_ooopack, since Linux 5.4


class _Outcome(NamedTuple):
    """``is_refused``: the application's own handshake is refused, so it can turn to another address at once."""

    result: ReachResult
    is_refused: bool = False


@dataclass(frozen=True)
class Reacher:
    """Reaches destinations with the ids of a pod's ``application`` and its ``cgroup``. Use it in the pod."""

    spec: Spec
    families: tuple[Family, ...]
    scene: Scene
    facts: OutboundFacts
    application: Identity
    cgroup: str | None = None

    def reach(self, destination: Destination, files: PodFiles | None) -> list[ReachResult]:
        """Return a result for each family that both ends have, or one for a failed lookup. A name needs ``files``."""
        lookup = self._look_up(destination, files) if files else Lookup((destination.host,))
        if lookup.problem:
            return [ReachResult(str(destination), Status.FAILED, Step.LOOKUP, problem=lookup.problem, fix=lookup.fix)]
        by_family: dict[Family, list[str]] = {}
        for address in lookup.addresses:
            by_family.setdefault(parse_address(address)[0], []).append(address)
        outcomes = [self._reach_any(destination, addresses) for addresses in by_family.values()]
        return [replace(result, resolved_by=lookup.source) for result in _allow_fallback(outcomes)]

    def _look_up(self, destination: Destination, files: PodFiles) -> Lookup:
        families = self.scene.families_in_use or set(self.families)
        lookup = resolve(destination, files, families, partial(self._ask, self.application, files.transport))
        queries = (self._flow(self.application, files.transport, server.host, DNS_PORT) for server in files.servers)
        if not lookup.problem or lookup.fix:
            return lookup
        if all(self._predict(query).disposition != "dns-proxy" for query in queries):
            return lookup
        direct = resolve(destination, files, families, partial(self._ask, self.scene.proxy, files.transport))
        if direct.problem:
            return Lookup(problem=f"{direct.problem}, also when it is asked past the DNS proxy")
        return Lookup(problem=f"{direct.source} knows the name, but through the DNS proxy, {lookup.problem}")

    def _ask(self, sender: Identity, transport: Transport, server: str, name: str, family: Family) -> Reply:
        return ask_resolver(self._flow(sender, transport, server, DNS_PORT), name, family)

    def _reach_any(self, destination: Destination, addresses: list[str]) -> _Outcome:
        """Turn to the next address as a client would. Behind a proxy it never does, because its handshake succeeds."""
        failures = []
        for address in addresses[:MAX_ADDRESSES]:
            outcome = self._reach_address(destination, address)
            if outcome.result.status is not Status.FAILED or outcome.result.is_intercepted:
                return outcome
            failures.append(outcome)
        return min(failures, key=lambda failure: failure.is_refused)

    def _reach_address(self, destination: Destination, address: str) -> _Outcome:
        flow = self._flow(self.application, "tcp", address, destination.port)
        predicted = self._predict(flow)
        result = ReachResult(str(destination), Status.FAILED, Step.NETWORK, address)
        if predicted.disposition in BLOCKED:
            return _Outcome(replace(result, problem=f"the spec blocks this connection, with {predicted.reason}"))
        if predicted.disposition == "dns-proxy":
            return _Outcome(replace(result, status=Status.SKIPPED, problem="the DNS proxy answers on this port"))
        if predicted.disposition == "direct":
            result, direct = _test_network(_Caller(destination, flow), "the application", result)
            return _Outcome(result, isinstance(direct.error, ConnectionRefusedError))
        control = _Caller(destination, self._flow(self.scene.proxy, "tcp", address, destination.port))
        return _Outcome(self._test_both_ways(control, _Caller(destination, flow), replace(result, is_intercepted=True)))

    def _test_both_ways(self, control: _Caller, application: _Caller, result: ReachResult) -> ReachResult:
        result, direct = _test_network(control, "the proxy's user", result)
        if direct.passage.is_intercepted and control.flow.interface != "lo":
            problem = "the proxy's own connections are sent back to the proxy"
            fix = "give the proxy a user, group or mark that `sidecar` names"
            return _with(result, Step.PROXY, Verdict(Status.FAILED, problem, fix))
        if direct.error:  # only the proxy may know the way, as to a mesh's virtual address or through a gateway
            relayed = application.explore()
            if relayed.is_served and relayed.answer.status < BAD_REQUEST:
                return _with(result, Step.PROXY, Verdict(Status.PASSED), relayed)
        if result.status is Status.FAILED:
            return result
        port = self.spec.outbound.port
        if not any(sock.port == port and control.flow.family in sock.families for sock in self.scene.proxy_sockets):
            fix = f"start the proxy, for IPv{control.flow.family}"
            return _with(result, Step.PROXY, Verdict(Status.FAILED, f"no proxy listens on port {port}", fix))
        verdict, relayed = self._test_proxy(control, application, direct)
        if result.status is Status.SKIPPED and verdict.status is Status.PASSED and not relayed.is_served:
            return result  # the proxy does no worse than a connection that proved nothing
        return _with(result, Step.PROXY, verdict, relayed)

    def _test_proxy(self, control: _Caller, application: _Caller, direct: Call) -> tuple[Verdict, Call]:
        relays_anything = self.facts.relays_anything and control.flow.port not in self.facts.ports_with_routes
        relayed = application.repeat(direct)
        verdict = judge_proxy(direct, relayed, relays_anything=relays_anything)
        if verdict.status is Status.PASSED or relays_anything:
            return verdict, relayed
        opening = other_opening(direct, relayed)
        if opening is Opening.HTTP and (plain := application.call(opening, PROXY_SECONDS)).is_served:
            return Verdict(Status.PASSED), plain
        if opening is Opening.LINE:
            direct = control.call(opening, SECOND_TRY_SECONDS)
            line = application.repeat(direct)
            if judge_proxy(direct, line, relays_anything=False).status is Status.PASSED:
                return Verdict(Status.PASSED), line
        if verdict.status is Status.FAILED and (defect := self.facts.defects.get(control.flow.family)):
            return Verdict(Status.FAILED, f"{verdict.problem}, because {defect.summary}", defect.fix), relayed
        return verdict, relayed

    def _flow(self, sender: Identity, transport: Transport, server: str, port: int) -> Flow:
        """Return a flow as the spec sees it. The kernel chooses the real source."""
        family, address = parse_address(server)
        route = route_to(family, address)
        links = [link for link in self.scene.attachments if link.family == family]
        if route and route.kind == "local":
            flow = Flow("out", family, transport, address, address, port=port, interface="lo")
        else:
            source = links[0].address if links else LOCALHOST[family].network
            flow = Flow("out", family, transport, source, address, port=port, interface=route.device if route else "")
        return value.replace(sender.sending(flow), cgroup=self.cgroup if sender is self.application else None)

    def _predict(self, flow: Flow) -> Prediction:
        return predict(self.spec, flow) if flow.family in self.families else Prediction("direct", "families")


def _allow_fallback(outcomes: list[_Outcome]) -> list[ReachResult]:
    """Return each family's result. A server needn't listen in one family if its clients get through in the other."""
    is_reached = any(result.status is Status.PASSED for result, _ in outcomes)
    problem = "the connection is refused, so a client must use the other address family"
    return [
        replace(result, status=Status.SKIPPED, problem=problem) if is_reached and is_refused else result
        for result, is_refused in outcomes
    ]


def _test_network(caller: _Caller, sender: str, result: ReachResult) -> tuple[ReachResult, Call]:
    direct = caller.explore()
    verdict = judge_network(direct, sender)
    if not direct.error:
        result = replace(result, direct_answer=str(direct.answer))
    if verdict.status is Status.PASSED:
        size, is_lost = caller.send_full_packet()
        verdict = judge_size(size, is_lost=is_lost)
        result = replace(result, packet_bytes=0 if is_lost else size)
    return _with(result, Step.NETWORK, verdict, None if result.is_intercepted else direct), direct


def _with(result: ReachResult, step: Step, verdict: Verdict, call: Call | None = None) -> ReachResult:
    """Return the result after a step. ``call`` is the application's."""
    answer = str(call.answer) if call and not call.error else ""
    return replace(result, step=step, status=verdict.status, problem=verdict.problem, fix=verdict.fix, answer=answer)


class _Caller:
    """Makes the connections of one flow."""

    def __init__(self, destination: Destination, flow: Flow) -> None:
        self.flow = flow
        self._host = destination.name or destination.host
        self._token = secrets.token_hex(8)

    def explore(self) -> Call:
        """Return a call that shows how the server answers."""
        first = self.call(Opening.IF_NEEDED, WAIT_SECONDS)
        if first.answer.kind is Kind.HTTP2:  # such a server may speak first, but its clients never wait
            return replace(first, opening=Opening.HTTP2)
        first = self._blame_size(first)
        is_lost = first.is_unacknowledged and not first.answer.is_closed
        if first.error or is_lost or first.has_gap or first.needs_small_packets or first.answer.is_useful:
            return first
        handshake = self._blame_size(self.call(Opening.TLS, SECOND_TRY_SECONDS))
        return handshake if handshake.answer.is_tls or handshake.has_gap or handshake.needs_small_packets else first

    def _blame_size(self, call: Call) -> Call:
        """See whether an answer is missing because its packets are too large. No gap shows if all of them are lost."""
        if not call.is_stalled:
            return call
        small = self.call(call.opening, SECOND_TRY_SECONDS, segment_bytes=SMALL_SEGMENT_BYTES).answer
        if len(small.data) <= len(call.answer.data):
            return call
        again = self.call(call.opening, WAIT_SECONDS)  # the server may only have been slow the first time
        return replace(again, needs_small_packets=again.is_stalled)

    def repeat(self, direct: Call) -> Call:
        """Say what another call said. If that got no answer, don't wait until the server gives up on us."""
        is_silent = direct.answer.kind is Kind.SILENCE
        return self.call(direct.opening, SECOND_TRY_SECONDS if is_silent else PROXY_SECONDS)

    def call(self, opening: Opening, seconds: float, segment_bytes: int = 0) -> Call:
        flow = self.flow
        symptom = Symptom(flow.family, "tcp", flow.destination, flow.port)
        with closing(HeaderCapture(symptom)) as capture, open_with_mark(flow) as sock:
            capture.select(is_narrow=True)
            if segment_bytes:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment_bytes)
            sock.bind(("", 0))
            flow = value.replace(flow, source_port=sock.getsockname()[1])
            try:
                connect(sock, flow, WAIT_SECONDS)
            except OSError as error:
                call = Call(opening, error=error)
            else:
                call = self._converse(sock, opening, seconds)
            time.sleep(SETTLE_SECONDS)
            packets = list(capture.segments())
            passage = follow(packets, flow, self._token.encode(), is_complete=not capture.has_lost_packets())
        return replace(call, passage=passage)

    def send_full_packet(self) -> tuple[int, bool]:
        """Return the size of the largest segment, and whether it is lost. The size is 0 if the server didn't wait.

        One segment is sent alone, because a veth passes a batch of them whatever its MTU.
        """
        with open_with_mark(self.flow) as sock, suppress(OSError):
            connect(sock, self.flow, WAIT_SECONDS)
            size = min(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), MAX_PACKET_BYTES)
            request = http_request(self._authority, self._token, size=size)
            sock.send(request, socket.MSG_NOSIGNAL)
            for _ in range(round(WAIT_SECONDS / POLL_SECONDS)):
                if not _is_open(sock):
                    return 0, False
                if not _unacknowledged_bytes(sock):
                    read_answer(sock, GREETING_SECONDS)
                    reset_on_close(sock, is_on=False)
                    return size, False
                time.sleep(POLL_SECONDS)
            return size, True
        return 0, False

    def _converse(self, sock: socket.socket, opening: Opening, seconds: float) -> Call:
        if opening is Opening.IF_NEEDED:
            greeting = read_answer(sock, GREETING_SECONDS)
            if greeting.kind is not Kind.SILENCE:
                reset_on_close(sock, is_on=False)
                return Call(Opening.WAIT, greeting)
            opening = Opening.HTTP
        send(sock, self._first_bytes(opening))
        answer = read_answer(sock, seconds)
        is_waiting = not answer.is_final
        is_unacknowledged = (is_waiting or not answer.data) and _unacknowledged_bytes(sock) > 0
        has_gap = is_waiting and any(_tcp_info(sock)[RECEIVED_OUT_OF_ORDER])
        reset_on_close(sock, is_on=is_unacknowledged)  # many servers log a reset as an error
        return Call(opening, answer, is_unacknowledged=is_unacknowledged, has_gap=has_gap)

    def _first_bytes(self, opening: Opening) -> bytes:
        match opening:
            case Opening.WAIT:
                return b""
            case Opening.TLS:
                return client_hello(self._host)
            case Opening.HTTP2:
                return http2.PREFACE
            case Opening.LINE:
                return plain_line(self._token)
        return http_request(self._authority, self._token)

    @property
    def _authority(self) -> str:
        return join_host_port(self._host, self.flow.port).removesuffix(f":{HTTP_PORT}")


def _tcp_info(sock: socket.socket) -> bytes:
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, RECEIVED_OUT_OF_ORDER.stop)


def _is_open(sock: socket.socket) -> bool:
    return _tcp_info(sock)[0] in (TCP_ESTABLISHED, TCP_CLOSE_WAIT)


def _unacknowledged_bytes(sock: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
