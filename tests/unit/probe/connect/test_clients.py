"""Which connections are made, and how the proxy's own connection is recognised."""

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from meshnet.core.model import value
from meshnet.core.model.cidr import format_address
from meshnet.core.rules.packet import ACK, FIN, RST, SYN
from meshnet.probe.connect import control, run, visit
from meshnet.probe.connect.answers import Answer, Opening
from meshnet.probe.connect.calls import UNUSUAL_PORTS, dns_query, outbound_calls
from meshnet.probe.connect.control import Control
from meshnet.probe.connect.onward import Onward, OnwardWatch
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.probe.connect.request import ProxyFacts, choose_requests, control_flow, is_made_up, why_no_remote_client
from meshnet.probe.connect.visit import Evidence
from meshnet.probe.legs.scene import Identity
from tests.unit.probe.layouts import number, spec
from tests.unit.probe.scenes import (
    APPLICATION,
    CLOSED,
    ETH0,
    FLOW,
    GREETING,
    LAYOUT,
    LOCALHOST,
    NEIGHBOUR,
    PASSTHROUGH,
    POD,
    PROXY,
    REMOTE,
    REQUEST,
    SETTINGS,
    SILENCE,
    TLS,
    http,
    scene,
    segment,
)

SPEC = spec("families: [ipv4]")
LOOPBACK = spec("families: [ipv4]\ninbound: {connectTo: loopback, ports: [8080]}")
ETH1 = replace(ETH0, interface="eth1", address=number("10.1.0.2"), neighbour=number("10.1.0.253"), remote=None)
LOCAL = replace(APPLICATION, address=LOCALHOST)
GET = REQUEST.first_bytes(Opening.HTTP)


def test_the_addresses_and_clients_of_a_port():
    def chosen(text, *listeners):
        pod = scene(*listeners, attachments=(ETH0, ETH1))
        groups = choose_requests(spec(text), pod, LAYOUT, 8080)
        return [(group[0].flow.interface, len(group), group[0].is_intercepted) for group in groups]

    assert (
        chosen("")
        == chosen("inbound: {connectTo: loopback, ports: [8080]}", LOCAL)
        == [("eth0", 2, True), ("eth1", 1, True)]
    )
    assert chosen("", replace(APPLICATION, address=ETH1.address)) == [("eth1", 1, True)]
    assert chosen("", LOCAL) == chosen("interfaces: {exclude: [eth1]}") == [("eth0", 2, True)]
    assert chosen("interfaces: {exclude: [eth1]}", replace(APPLICATION, address=ETH1.address)) == [("eth1", 1, False)]
    ((alone,),) = choose_requests(SPEC, scene(attachments=()), LAYOUT, 8080)
    assert alone.flow.interface == "mnprobe0" and alone.listeners == (APPLICATION,)


def test_a_load_balancer_names_the_client():
    balanced = spec("inbound: {clientAddress: proxy-protocol, trustedPeers: [10.9.0.0/16]}")
    ((_, request),) = choose_requests(balanced, scene(), LAYOUT, 8080)
    assert format_address(4, request.flow.source).startswith("10.9.")
    assert request.sent_by(REMOTE).proxy_header(7) == b"PROXY TCP4 10.0.0.253 10.0.0.2 7 8080\r\n"
    assert REQUEST.sent_by(NEIGHBOUR).client == NEIGHBOUR


def test_what_each_opening_sends():
    starts = {Opening.TLS: b"\x16", Opening.HTTP2: b"PRI", Opening.HTTP2_REQUEST: b"PRI", Opening.LINE: b"meshnet"}
    for opening, start in (starts | {Opening.HTTP: b"GET /ok "}).items():
        data = replace(REQUEST, path="/ok").first_bytes(opening)
        assert data.startswith(start) and (REQUEST.token.encode() in data) == (opening is not Opening.HTTP2)


def test_why_no_remote_client_is_tried():
    near = [REQUEST.sent_by(NEIGHBOUR)]
    assert why_no_remote_client(scene(), [REQUEST, *near]) == ""
    assert "firewall" in why_no_remote_client(scene(), near)
    assert "default route" in why_no_remote_client(scene(attachments=(replace(ETH0, remote=None),)), near)
    assert "no IPv4 address" in why_no_remote_client(scene(attachments=()), near)
    assert why_no_remote_client(scene(attachments=(replace(ETH0, remote=None), replace(ETH1, remote=1))), near) == ""


def test_the_control_goes_past_the_proxy():
    def destination(pod_spec, *listeners):
        flow = control_flow(pod_spec, scene(), LAYOUT, replace(REQUEST, listeners=listeners))
        return flow and flow.destination

    assert destination(SPEC, APPLICATION) == POD and destination(SPEC) is None
    assert destination(SPEC, LOCAL) == destination(LOOPBACK, APPLICATION) == LOCALHOST


def test_the_made_up_applications_calls():
    first, second, *_ = outbound_calls(SPEC, scene(), LAYOUT, ETH0)
    assert is_made_up(first) and first.port in UNUSUAL_PORTS and second.port == 443 and first.uid != 1337
    assert {flow.destination for flow in outbound_calls(SPEC, scene(), LAYOUT, ETH1)} == {ETH1.neighbour}
    listed = outbound_calls(spec("outbound: {cidrs: [10.96.0.0/16]}"), scene(), LAYOUT, ETH0)
    assert listed and all(format_address(4, flow.destination).startswith("10.96.") for flow in listed)
    assert {
        flow.port for flow in outbound_calls(spec("outbound: {cidrs: [], ports: [81]}"), scene(), LAYOUT, ETH0)
    } == {81}
    assert dns_query(SPEC, LAYOUT, ETH0) is None
    resolvers = spec("dns: {capture: resolvers, resolvers: [10.96.0.10, 127.0.0.53]}")
    assert dns_query(resolvers, LAYOUT, ETH0).destination == number("10.96.0.10")
    local = dns_query(resolvers, LAYOUT, ETH1)
    assert (local.source, local.destination, local.interface) == (LOCALHOST, number("127.0.0.53"), "lo")


SERVER = POD, 8080


def handshake(source, port=1):
    proxy = source, port
    return [
        segment(proxy, SERVER, SYN, sequence=100 * port),
        segment(SERVER, proxy, SYN | ACK, sequence=100 * port + 50, acknowledged=100 * port + 1),
    ]


def asks(source, payload=GET, flags=ACK):
    return segment((source, 1), SERVER, flags, sequence=101, acknowledged=151, payload=payload)


def answers(source, payload, flags=ACK):
    return segment(SERVER, (source, 1), flags, sequence=151, payload=payload)


def watching(*segments):
    watch = OnwardWatch(REQUEST, 5000)
    for entry in segments:
        watch.add("lo", entry)
    return watch


def test_the_proxys_connection_is_followed():
    opened = handshake(REMOTE)
    refusal = segment(SERVER, (REMOTE, 1), RST | ACK, acknowledged=101)
    for segments, flags in [
        (opened[:1], set()),
        ([opened[0], refusal], {"is_refused", "is_reset_by_server"}),
        ([*opened, asks(REMOTE), answers(REMOTE, b"hi")], {"is_established", "has_our_request", "has_reacted"}),
        ([*opened, asks(REMOTE, b"other")], {"is_established", "has_other_request"}),
        ([*opened, asks(REMOTE, b"", FIN)], {"is_established", "is_abandoned"}),
        (
            [*opened, answers(REMOTE, b"", FIN), asks(REMOTE, b"", FIN)],
            {"is_established", "is_closed_by_server", "has_reacted"},
        ),
        ([asks(PASSTHROUGH), answers(PASSTHROUGH, b"hi")], {"is_established", "has_our_request", "has_reacted"}),
    ]:
        onward = watching(*segments).identified()
        assert {name for name in (*Onward.__slots__, "has_reacted") if getattr(onward, name) is True} == {
            "is_ours",
            *flags,
        }
    assert watching(*opened, asks(REMOTE)).has_request_in_http1()
    assert not watching(*opened, asks(REMOTE, REQUEST.first_bytes(Opening.HTTP2_REQUEST))).has_request_in_http1()


def test_a_connection_without_our_marks_is_only_a_candidate():
    watch = watching(*handshake(PASSTHROUGH), answers(PASSTHROUGH, b"hi"))
    assert not watch.identified() and not watch.failed_attempt()
    assert watch.echoed_by(b"hi there") == [watch.only_candidate()] and not watch.echoed_by(b"no") + watch.echoed_by(
        b""
    )
    watch.add("eth0", segment((REMOTE, 5000), SERVER))
    assert watch.only_candidate()
    watch.add("eth0", segment((REMOTE, 5001), SERVER))
    assert not watch.only_candidate()
    assert not watching(*handshake(PASSTHROUGH), *handshake(PASSTHROUGH, 2)).only_candidate()
    assert watching(handshake(PASSTHROUGH)[0]).failed_attempt()


def test_a_visit_gathers_its_evidence(monkeypatch):
    def visiting(opening, segments, answer, *, has_socket=True, is_direct=False, **proxy):
        def find_socket(_self, _family, _local, peer):
            is_open = is_direct if peer[1] == 5000 else has_socket
            return (1, APPLICATION) if is_open else (0, None)

        pending = iter([("lo", entry) for entry in segments])
        capture = SimpleNamespace(segments=lambda: pending, has_lost_packets=lambda: False, close=lambda: None)
        sock = SimpleNamespace(getsockname=lambda: ("", 5000))
        monkeypatch.setattr(visit, "HeaderCapture", lambda _: capture)
        monkeypatch.setattr(visit, "receive", lambda *_: answer)
        monkeypatch.setattr(visit.Visit, "_find_open_socket", find_socket)
        facts = ProxyFacts(frozenset({PROXY.pid}), **proxy)
        evidence = visit.Visit(None, sock, REQUEST, facts, Control(opening)).run()
        return bool(evidence.onward), evidence.is_accepted, bool(evidence.sent)

    for name in ("connect", "send"):
        monkeypatch.setattr(visit, name, lambda *_: None)
    monkeypatch.setattr(visit.Visit, "_say_goodbye", lambda _: None)
    monkeypatch.setattr(visit, "time", SimpleNamespace(sleep=lambda _: None))
    monkeypatch.setattr(visit, "read_listeners", lambda _: {})
    monkeypatch.setattr(visit, "find_all_owners", lambda *_, **__: {1: PROXY})
    monkeypatch.setattr(visit, "route_to", lambda *_: SimpleNamespace(kind="local"))
    monkeypatch.setattr(visit, "_source_after_nat", lambda first: first.source)
    ours, anonymous = handshake(REMOTE), handshake(PASSTHROUGH)
    served = [*ours, asks(REMOTE), answers(REMOTE, b"hi")]
    for outcome, expected in [
        (visiting(Opening.HTTP, served, http(200)), (True, True, True)),
        (visiting(Opening.HTTP, served, SILENCE), (True, False, True)),
        (visiting(Opening.HTTP, served, TLS), (True, False, True)),
        (visiting(Opening.HTTP, [*served, answers(REMOTE, b"", RST)], CLOSED), (True, True, True)),
        (visiting(Opening.HTTP, [*ours, answers(REMOTE, b"", FIN)], CLOSED, has_socket=False), (True, True, True)),
        (visiting(Opening.HTTP, [*ours, asks(REMOTE, b"", FIN)], CLOSED), (True, False, True)),
        (visiting(Opening.HTTP, [asks(PASSTHROUGH)], SILENCE), (True, False, True)),
        (visiting(Opening.HTTP, [], http(200), is_direct=True), (False, True, True)),
        (visiting(Opening.HTTP, [], http(200)), (False, False, True)),
        (visiting(Opening.HTTP, anonymous[:1], CLOSED), (True, False, True)),
        (visiting(Opening.HTTP, [*anonymous, answers(PASSTHROUGH, b"coded")], http(200)), (True, True, True)),
        (visiting(Opening.WAIT, [*anonymous, answers(PASSTHROUGH, GREETING.data)], GREETING), (True, True, False)),
        (visiting(Opening.IF_NEEDED, ours, SILENCE), (True, True, False)),
        (visiting(Opening.IF_NEEDED, anonymous, SILENCE), (True, True, False)),
        (visiting(Opening.IF_NEEDED, ours, SILENCE, has_socket=False), (True, False, True)),
        (visiting(Opening.IF_NEEDED, ours, SILENCE, needs_data=True), (True, False, True)),
    ]:
        assert outcome == expected


@pytest.fixture
def application(monkeypatch):
    """Make the control talk to a table of the application's answers, by the start of what it gets."""

    def start(table):
        def read_answer(sent, _seconds, _start=None):
            return next(
                (answer for start, answer in table.items() if b"".join(sent or [b"-"]).startswith(start)), SILENCE
            )

        monkeypatch.setattr(control, "_connection", lambda _: nullcontext([]))
        monkeypatch.setattr(control, "send", lambda sent, data: sent.append(data))
        monkeypatch.setattr(control, "read_answer", read_answer)

    return start


def test_the_control_learns_the_protocol(application):
    in_http2 = SETTINGS.plus(bytes([0, 0, 1, 1, 5, 0, 0, 0, 1, 0x88]))
    for table, opening, answer in [
        ({b"GET": http(404), b"\x16": TLS}, Opening.HTTP, http(404)),
        ({b"-": GREETING}, Opening.WAIT, GREETING),
        ({b"GET": http(400), b"\x16": TLS}, Opening.TLS, TLS),
        ({b"GET": http(400), b"PRI": http(505)}, Opening.HTTP, http(400)),
        ({b"-": SETTINGS}, Opening.HTTP2, SETTINGS),
        ({b"-": SETTINGS, b"PRI": in_http2}, Opening.HTTP2_REQUEST, in_http2),
        ({b"GET": CLOSED, b"PRI": in_http2}, Opening.HTTP2_REQUEST, in_http2),
        ({}, Opening.IF_NEEDED, SILENCE),
    ]:
        application(table)
        found = control.run_control(FLOW, REQUEST)
        assert (found.opening, found.answer, found.is_echo) == (opening, answer, False)
    line = REQUEST.first_bytes(Opening.LINE)
    application({b"GET": Answer(GET), b"meshnet": Answer(line)})
    assert control.run_control(FLOW, REQUEST).is_echo and control.run_line_control(FLOW, REQUEST).is_echo


def test_a_port_gets_further_connections_only_while_it_is_unclear(application, monkeypatch):
    def relayed(answer, request=GET):
        onward = Onward(handshake(REMOTE)[0], is_established=True, request=request, response=answer.data)
        return Evidence(sent=GET, answer=answer, onward=onward, source=REMOTE, is_accepted=True)

    def outcomes(table, visits, *, path="", demands_tls=False, **proxy):
        application(table)
        monkeypatch.setattr(run, "speaks_tls", lambda *_: demands_tls)
        monkeypatch.setattr(run._PortTest, "_visit", lambda _, __, found: visits[found.opening])
        test = run._PortTest(SimpleNamespace(spec=SPEC, layout=LAYOUT), scene(), ProxyFacts(frozenset(), **proxy))
        return [f"{result.status} {result.problem}" for result in test.run([replace(REQUEST, path=path)] * 2)]

    attached = []
    monkeypatch.setattr(run, "attach_client", lambda _, flows: attached.extend(flows))
    monkeypatch.setattr(run, "client_socket", lambda *_: nullcontext())
    web, refusal = {b"GET": http(200)}, {Opening.HTTP: Evidence(answer=CLOSED)}
    needs_header = {b"GET": http(400), b"PROXY": http(200)}
    crashes = {b"GET": CLOSED, b"PROXY": GREETING, b"OTHER": GREETING}
    commands = {b"GET": GREETING, b"meshnet": GREETING}
    bad_gateway = Evidence(answer=http(502))
    for found, count, start in [
        (outcomes(web, {Opening.HTTP: relayed(http(200))}), 2, "passed"),
        (outcomes(web, refusal), 2, "failed"),
        (outcomes(web, refusal, is_known=True), 1, "failed"),
        (outcomes(web, refusal, demands_tls=True), 2, "skipped the proxy demands TLS"),
        (outcomes(web, refusal, demands_tls=True, may_demand_tls=False), 2, "failed"),
        (outcomes(web, {}, obstacle="why"), 1, "skipped why"),
        (outcomes({b"GET": http(500)}, {}, obstacle="why", path="/"), 1, "failed GET /"),
        (outcomes(needs_header, {Opening.HTTP: relayed(http(400))}), 1, "skipped the application answers only after"),
        (
            outcomes(needs_header, {Opening.HTTP: relayed(http(400), b"PROXY ")}),
            1,
            "failed the application understands",
        ),
        (outcomes(needs_header, {Opening.HTTP: relayed(http(200), b"PROXY ")}), 2, "passed"),
        (outcomes(crashes, {Opening.HTTP: relayed(CLOSED)}), 2, "passed"),
        (outcomes(crashes, {Opening.HTTP: relayed(CLOSED)}, path="/"), 2, "failed GET / gets a closed connection from"),
        (outcomes({}, {Opening.HTTP: relayed(SILENCE)}, path="/"), 2, "failed GET / gets no answer"),
        (outcomes({}, {Opening.IF_NEEDED: relayed(CLOSED, b"PROXY ")}), 1, "failed"),
        (
            outcomes({b"\x16": TLS}, {Opening.TLS: Evidence(answer=http(400)), Opening.HTTP: relayed(http(200))}),
            2,
            "passed",
        ),
        (outcomes({b"\x16": TLS}, {Opening.TLS: Evidence(answer=http(400)), Opening.HTTP: bad_gateway}), 1, "failed"),
        (outcomes(commands, {Opening.HTTP: bad_gateway, Opening.LINE: relayed(GREETING)}), 2, "passed"),
        (outcomes(commands, {Opening.HTTP: bad_gateway, Opening.LINE: bad_gateway}), 1, "failed"),
        (
            outcomes(
                {b"GET": CLOSED, b"meshnet": http(400)}, {Opening.HTTP: replace(relayed(CLOSED), answer=http(503))}
            ),
            2,
            "skipped the application speaks HTTP",
        ),
    ]:
        assert len(found) == count and found[0].startswith(start), found
    assert set(attached) == {FLOW}


def test_a_made_up_call_never_goes_to_a_real_server(monkeypatch):
    def connector(pod_spec=SPEC, rehearse=lambda legs: [leg.flow for leg in legs]):
        return run.Connector(None, pod_spec, (4,), scene(), rehearse, has_address_rules=True)

    def call(facts, **options):
        (result,) = connector(**options).call_out(facts)
        return getattr(result, "problem", "called")

    monkeypatch.setattr(run.Connector, "_testbed", lambda *_: nullcontext(SimpleNamespace(layout=LAYOUT)))
    monkeypatch.setattr(run, "call_server", lambda *_: None)
    listed = spec("outbound: {cidrs: [10.96.0.0/16]}")
    assert call(OutboundFacts()) == call(OutboundFacts(is_known=True), pod_spec=listed) == "called"
    assert "might pass" in call(OutboundFacts(), pod_spec=listed)
    assert "might pass" in call(OutboundFacts(ports_with_routes=frozenset({443, *UNUSUAL_PORTS})))
    assert "real server: gateway" in call(OutboundFacts(gateway="gateway"))
    assert "don't let" in call(OutboundFacts(), rehearse=lambda _: [None])

    admitted = connector(rehearse=lambda _: [None, value.replace(FLOW, source=7)])._admitted([REQUEST] * 2)
    assert [request.client for request in admitted] == [7]
    assert connector(rehearse=lambda _: [None])._admitted([REQUEST]) == [REQUEST]
    applications = [Identity(1337, 5), Identity(5, 1337), Identity(5, 5)]
    assert connector().reacher(applications, OutboundFacts()).application == applications[-1]
