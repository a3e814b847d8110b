"""Send one request from a made-up application through the proxy's outbound listener, to a made-up server."""

from __future__ import annotations

import secrets
from contextlib import AbstractContextManager, ExitStack

from meshnet.core.kernel import links
from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.sockets import read_connections
from meshnet.core.model.cidr import format_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.hostname import join_host_port
from meshnet.probe.connect.answers import Answer, http_request
from meshnet.probe.connect.control import connect, receive, send
from meshnet.probe.connect.diversion import HELD, IP, LOOPED, attach_servers, diverting, has_counted
from meshnet.probe.connect.outbound_verdict import CallEvidence, OutboundFacts, judge_call, outbound_result
from meshnet.probe.legs.scene import Scene
from meshnet.probe.stage_results import ConnectionResult
from meshnet.probe.traffic import sink
from meshnet.probe.traffic.client import open_as_sender
from meshnet.probe.traffic.connections import open_socket, readable, reset_on_close
from meshnet.probe.traffic.network import ProbeTestbed

ANSWER_SECONDS = 5.0
STEP_SECONDS = 0.05
MAX_SYNS = 12
"""More connections than these for one request are a loop, which would go on until the proxy has no descriptors."""


def call_server(testbed: ProbeTestbed, scene: Scene, flow: Flow, facts: OutboundFacts) -> ConnectionResult:
    """Make the flow's connection, and return the verdict. Call this in the pod."""
    attach_servers(testbed, flow.interface)
    links.add_local_route(testbed.peer, format_address(flow.family, flow.destination))
    source_port = testbed.reserve(flow, testbed.client_ports())
    evidence = CallEvidence()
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
    status, kind, problem, fix = judge_call(flow.family, evidence, facts, testbed.spec.outbound.port)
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


def _converse(testbed: ProbeTestbed, flow: Flow, source_port: int, evidence: CallEvidence) -> None:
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
