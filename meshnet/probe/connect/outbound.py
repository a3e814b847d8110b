"""Send one request from a made-up application through the proxy's outbound listener, to a made-up server."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.sockets import read_connections
from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.errors import describe_error
from meshnet.core.model.flow import Flow
from meshnet.core.model.hostname import join_host_port
from meshnet.probe.connect.answers import Answer, http_request
from meshnet.probe.connect.control import connect, receive, send
from meshnet.probe.connect.diversion import HELD, IP, LOOPED, attach_servers, diverting, has_counted
from meshnet.probe.legs.scene import Scene
from meshnet.probe.outcome_kind import OutcomeKind
from meshnet.probe.stage_results import Cause, ConnectionResult, Path, Status
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.client import open_as_sender
from meshnet.probe.traffic.connections import open_socket, readable, reset_on_close
from meshnet.probe.traffic.network import ProbeTestbed
from meshnet.proxy.wire.proxy_header import V1_SIGNATURE, V2_SIGNATURE

ANSWER_SECONDS = 5.0
STEP_SECONDS = 0.05
MAX_SYNS = 12
"""More connections than these for one request are a loop, which would go on until the proxy has no descriptors."""


@dataclass(frozen=True, slots=True)
class OutboundFacts:
    """What the proxy's configuration says about its outbound listener.

    ``relays_anything``: it has no policy, so a refusal is a fault.
    ``defects``: for each family, why it can serve no connection.
    ``gateway``: a fixed server outside the pod, to which it passes connections.
    ``ports_with_routes``: those that it treats specially, and may lead to a real server whatever the address.
    """

    is_known: bool = False
    relays_anything: bool = False
    defects: Mapping[Family, Cause] = field(default_factory=dict)
    gateway: str = ""
    ports_with_routes: frozenset[int] = frozenset()


@dataclass(slots=True)
class _Evidence:
    """``request`` is what the server got. ``onward`` are the conntrack entries of the proxy's own connections."""

    error: OSError | None = None
    answer: Answer = Answer()
    request: Answer = Answer()
    is_direct: bool = False
    is_answered: bool = False
    onward: tuple[conntrack.Entry, ...] = ()
    has_looped: bool = False
    is_held: bool = False
    has_other_servers: bool = False


def outbound_result(
    flow: Flow, status: Status, kind: OutcomeKind, problem: str = "", *, path: Path = Path.OUTBOUND, **details: str
) -> ConnectionResult:
    """Return the result for a flow that the made-up application sends."""
    server = format_address(flow.family, flow.destination)
    client = format_address(flow.family, flow.source)
    return ConnectionResult(flow.port, server, client, status, kind, problem=problem, path=path, **details)


def call_server(testbed: ProbeTestbed, scene: Scene, flow: Flow, facts: OutboundFacts) -> ConnectionResult:
    """Make the flow's connection, and return the verdict. Call this in the pod."""
    attach_servers(testbed, flow.interface)
    links.add_local_route(testbed.peer, format_address(flow.family, flow.destination))
    source_port = testbed.reserve(flow, testbed.client_ports())
    evidence = _Evidence()
    earlier_calls = _calls_to_proxy(testbed, flow)
    with ExitStack() as stack:
        stack.callback(lambda: conntrack.delete_entries(_entries(flow)))
        stack.enter_context(_diverting(testbed, flow))
        _converse(testbed, flow, source_port, evidence)
        if not evidence.is_answered:
            evidence.onward = tuple(entry for entry in _entries(flow) if entry.original[0][1] != source_port)
            calls_itself = len(_calls_to_proxy(testbed, flow) - earlier_calls) > 1
            evidence.has_looped = calls_itself or has_counted(flow.family, LOOPED)
            evidence.is_held = has_counted(flow.family, HELD)
    if not (evidence.is_answered or facts.relays_anything):
        evidence.has_other_servers = _calls_other_hosts(testbed, scene)
    status, kind, problem, fix = _judge(flow.family, evidence, facts, testbed.spec.outbound.port)
    stand_in = "server" if evidence.is_answered else ""
    return outbound_result(flow, status, kind, problem, fix=fix, answer=str(evidence.answer), stand_in=stand_in)


def _diverting(testbed: ProbeTestbed, flow: Flow) -> AbstractContextManager[None]:
    ip = IP[flow.family]
    server = f"{format_address(flow.family, flow.destination)} . {flow.port}"
    timeout = f"flags timeout; timeout {sink.LIFETIME_SECONDS}s"
    marks = testbed.spec.marks  # with TPROXY, the inbound mark routes the application's packets to the proxy
    is_tproxy = testbed.spec.outbound.mode == "tproxy"
    unmarked = f"meta mark & {marks.mask} != {marks.inbound & marks.mask}" if is_tproxy else ""
    return diverting(
        testbed,
        flow.family,
        f"{ip} daddr . tcp dport @server",
        leaving=unmarked,
        looping=f"tcp flags syn limit rate over 1/hour burst {MAX_SYNS} packets",
        loop_priority=sink.AFTER_CONNTRACK,  # before NAT, each round of a loop still has the server's address
        extra=f"set server {{ type ipv{flow.family}_addr . inet_service; {timeout}; elements = {{ {server} }}; }}",
    )


def _converse(testbed: ProbeTestbed, flow: Flow, source_port: int, evidence: _Evidence) -> None:
    token = secrets.token_hex(8)
    keeps_port = testbed.spec.outbound.original_port
    address = format_address(flow.family, flow.destination)
    with ExitStack() as sockets:
        listener = open_socket(testbed.peer, flow.family, sockets)
        listener.bind(("", flow.port))
        listener.listen()
        client = sockets.enter_context(open_as_sender(flow))
        client.bind((format_address(flow.family, flow.source), source_port))
        try:
            connect(client, flow)
        except OSError as error:
            evidence.error = error
            return
        send(client, http_request(join_host_port(address, flow.port), token))
        server = None
        for _ in range(round(ANSWER_SECONDS / STEP_SECONDS)):
            ready = next(readable(client, server or listener, seconds=STEP_SECONDS), None)
            if ready is listener:
                server = sockets.enter_context(listener.accept()[0])
                evidence.is_direct = server.getpeername()[1] == source_port and not keeps_port
                server.setblocking(False)
                reset_on_close(server)
            elif ready is client:
                evidence.answer = receive(client, evidence.answer)
            elif server and ready and not evidence.request.data:
                evidence.request = receive(server, evidence.request)
                send(server, f"HTTP/1.1 200 OK\r\nContent-Length: {len(token)}\r\n\r\n{token}".encode())
            elif server and ready:
                receive(server, Answer())
            evidence.is_answered = token.encode() in evidence.answer.data and evidence.answer.status == 200
            if evidence.answer.is_final:
                return


def _entries(flow: Flow) -> list[conntrack.Entry]:
    entries = conntrack.iter_entries(flow.family, (conntrack.TCP,))
    return [entry for entry in entries if entry.port == flow.port and entry.original[1][0] == flow.destination]


def _calls_to_proxy(testbed: ProbeTestbed, flow: Flow) -> set[conntrack.Ends]:
    """Return the connections to the proxy's own port. A proxy makes one if it takes that for the destination."""
    port = testbed.spec.outbound.port
    entries = conntrack.iter_entries(flow.family, (conntrack.TCP,), conntrack.mentioning(flow.family, (), [port]))
    return {entry.original for entry in entries if entry.port == port}


def _calls_other_hosts(testbed: ProbeTestbed, scene: Scene) -> bool:
    """Return whether the proxy has a connection to another host, which may be a gateway that has our request."""
    users = {sock.uid for sock in scene.proxy_sockets} | {scene.proxy.uid}
    connections = read_connections(testbed.pod, scene.listeners).values()
    dialled = [sock for sock in connections if sock.outgoing and sock.uid in users and sock.transport == "tcp"]
    return any(not testbed.layout.is_own(sock.family, sock.peer_address) for sock in dialled)


class _Verdict(NamedTuple):
    status: Status
    kind: OutcomeKind
    problem: str = ""
    fix: str = ""


def _failed(kind: OutcomeKind, problem: str, fix: str = "") -> _Verdict:
    return _Verdict(Status.FAILED, kind, problem, fix)


def _untested(reason: str) -> _Verdict:
    return _Verdict(Status.SKIPPED, OutcomeKind.OTHER, reason)


def _judge(family: Family, evidence: _Evidence, facts: OutboundFacts, proxy_port: int) -> _Verdict:
    if evidence.error:
        problem = f"the application cannot connect to the proxy's port {proxy_port}"
        return _failed(OutcomeKind.REJECTED, f"{problem} ({describe_error(evidence.error)})")
    if evidence.is_direct:
        return _failed(OutcomeKind.DIRECT, "the application reaches the server directly")
    if evidence.request.data:
        return _judge_relayed(evidence, facts)
    if evidence.has_looped or any(entry.reply_port == proxy_port for entry in evidence.onward):
        problem = "the proxy's own connection is sent back to the proxy"
        fix = "give the proxy a user, group or mark that `sidecar` names" if evidence.onward else ""
        return _failed(OutcomeKind.MISROUTED, problem, fix)
    if evidence.is_held:
        return _untested("the proxy's connection cannot be led to a made-up server")
    if evidence.onward:
        return _failed(OutcomeKind.DROPPED, "the proxy connects onward, but the request does not reach the server")
    outcome = f"the application gets {evidence.answer}"
    if defect := facts.defects.get(family):
        return _failed(OutcomeKind.REJECTED, f"{outcome}, because {defect.summary}", defect.fix)
    if not evidence.answer.is_final and not evidence.has_other_servers:
        return _failed(OutcomeKind.DROPPED, "the proxy has the connection, but does not pass it on")
    if facts.relays_anything:
        return _failed(OutcomeKind.REJECTED, f"{outcome}, although the proxy's configuration refuses nothing")
    return _untested(f"{outcome}, which may be the proxy's policy for an unknown server")


def _judge_relayed(evidence: _Evidence, facts: OutboundFacts) -> _Verdict:
    if evidence.request.data.startswith((V1_SIGNATURE, V2_SIGNATURE)) and facts.relays_anything:
        problem = "the proxy sends a PROXY header to every server"
        return _failed(OutcomeKind.OTHER, problem, "remove the PROXY protocol from the proxy's outbound cluster")
    if evidence.is_answered:
        return _Verdict(Status.PASSED, OutcomeKind.OUTBOUND_PROXY)
    if not evidence.request.data.startswith(b"GET "):
        return _untested("the proxy speaks another protocol to the server, such as TLS")
    return _failed(OutcomeKind.LOST_REPLY, f"the server answers, but the application gets {evidence.answer}")
