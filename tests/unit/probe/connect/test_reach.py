"""How a real server's name is looked up, and what the connections to it prove."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet.core.kernel.netns import NamespaceRef
from meshnet.core.model import value
from meshnet.core.rules.packet import ACK, RST, SYN
from meshnet.probe.connect import names, reach
from meshnet.probe.connect.answers import Answer, Opening
from meshnet.probe.connect.endpoints import Destination
from meshnet.probe.connect.names import PodFiles, Reply, resolve
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.probe.connect.reach_verdict import Call, Passage, follow, judge_proxy
from meshnet.probe.legs.scene import Identity
from meshnet.probe.stage_results import Cause
from tests.unit.probe.layouts import spec
from tests.unit.probe.scenes import (
    CLOSED,
    ETH0,
    FLOW,
    GREETING,
    INBOUND,
    LOCALHOST,
    NEIGHBOUR,
    POD,
    REMOTE,
    SETTINGS,
    SILENCE,
    TLS,
    assert_verdict,
    http,
    scene,
    segment,
)

FILES = PodFiles("nameserver 10.9.0.1\nnameserver 10.9.0.2\nsearch a.test b.test", "fd00::7 fixed", "", "")
OK = http(200)
FOUND = Reply(0, ("10.5.0.1",))
SEEN = Passage(is_intercepted=True, is_passed_on=True, may_be_passed_on=True)
ELSEWHERE = Passage(is_intercepted=True, may_be_passed_on=True)
KEPT = Passage(is_intercepted=True)


def test_a_name_is_looked_up_as_libc_does():
    dead, failing, unknown = Reply(), Reply(2), Reply(3)
    for host, families, replies, otherwise, outcome, queries in [
        ("db", {4}, {"1 db.b.test 4": FOUND}, unknown, "10.5.0.1", 2),
        ("db.", {4}, {"1 db.b.test 4": FOUND}, unknown, "10.9.0.1 knows no IPv4 address for db", 1),
        ("db", {4, 6}, {"1 db.a.test 6": Reply(0, ("fd00::5",))}, Reply(0), "fd00::5", 2),
        ("db", {4, 6}, {"1 db.a.test 4": FOUND}, dead, "10.5.0.1", 2),
        ("db", {4}, {"2 db.a.test 4": unknown, "2 db.b.test 4": FOUND}, dead, "10.5.0.1", 3),
        ("db", {4}, {"1 db.b.test 4": FOUND}, failing, "10.5.0.1", 3),
        ("db", {4}, {}, dead, "10.9.0.1 does not answer", 4),
        ("db.", {4}, {"2 db 4": failing}, dead, "10.9.0.2 answers SERVFAIL", 2),
        ("fixed", {4, 6}, {}, dead, "fd00::7", 0),
        ("fixed", {4}, {}, unknown, "knows no", 3),
    ]:
        asked = []

        def ask(server, name, family, asked=asked, replies=replies, otherwise=otherwise):
            asked.append(f"{server[-1]} {name} {family}")
            return replies.get(asked[-1], otherwise)

        lookup = resolve(Destination(host, 80), FILES, families, ask)
        assert outcome in (lookup.problem or lookup.addresses) and len(asked) == queries, (lookup, asked)


def test_nsswitch_can_turn_dns_off():
    for line, host, is_found in [
        ("hosts: files", "db", False),
        ("hosts: files myhostname # dns", "db", False),
        ("hosts: files", "fixed", True),
        ("hosts: files dns", "db", True),
        ("hosts: files resolve [!UNAVAIL=return]", "db", True),
        ("passwd: files", "db", True),
    ]:
        lookup = resolve(Destination(host, 80), PodFiles("", "10.5.0.2 fixed", line, ""), {4}, lambda *_: FOUND)
        assert lookup.addresses if is_found else "nsswitch.conf" in lookup.fix, line


def test_a_truncated_answer_is_not_called_a_dead_resolver(monkeypatch):
    monkeypatch.setattr(names, "_ask_over_udp", lambda *_: bytes([0, 0, 0x82, 0]))
    for transport, error, problem in [
        ("udp", TimeoutError(), "truncates its answer over UDP, and over TCP does not answer"),
        ("udp", OSError(111, "refused"), "truncates its answer over UDP, and over TCP cannot be reached (refused)"),
        ("tcp", TimeoutError(), "does not answer"),
    ]:
        monkeypatch.setattr(names, "_ask_over_tcp", Mock(side_effect=error))
        assert names.ask_resolver(value.replace(FLOW, transport=transport), "db", 4).problem == problem


def test_whose_files_count(monkeypatch):
    def server(ref, pids, *present):
        def read_file(root, path):
            if (place := root.rstrip("/") + path.removesuffix("/resolv.conf")) not in present:
                raise FileNotFoundError
            return f"nameserver 10.9.0.{present.index(place)}".encode()

        monkeypatch.setattr(names, "read_file", read_file)
        return names.read_host_files(ref, pids, "db").servers[0].host

    named, by_pid = NamespaceRef("name", "pod"), NamespaceRef("pid", "7")
    assert server(named, [7], "/proc/7/root/etc", "/etc/netns/pod") == "10.9.0.1"
    assert server(named, [], "/etc") == server(by_pid, [6, 7], "/proc/7/root/etc", "/etc") == "10.9.0.0"
    assert server(by_pid, [7], "/etc") == "127.0.0.1"


def test_what_the_packets_show():
    flow = value.replace(FLOW, source=POD, destination=REMOTE, port=443, source_port=5000)
    client, proxy, server = (POD, 5000), (POD, 5001), (REMOTE, 443)
    for packet, field in [
        (("lo", segment(client, (LOCALHOST, 15001), SYN)), ["is_intercepted"]),
        (("eth0", segment(client, server, SYN)), ["has_left"]),
        (("eth0", segment(proxy, server, SYN)), []),
        (("eth0", segment(server, proxy, SYN | ACK)), ["is_passed_on", "may_be_passed_on"]),
        (("eth0", segment(server, client, SYN | ACK)), []),
        (("lo", segment(server, proxy, SYN | ACK)), []),
        (("eth0", segment((NEIGHBOUR, 80), proxy, SYN | ACK)), ["may_be_passed_on"]),
        (("eth0", segment(proxy, server, payload=b"GET token")), ["is_passed_on"]),
        (("lo", segment(client, server, payload=b"GET token")), []),
        (("eth0", segment(proxy, server, payload=b"PROXY TCP4")), ["has_proxy_header"]),
    ]:
        assert follow([packet], flow, b"token", is_complete=True) == Passage(**dict.fromkeys(field, True))
    assert follow([], flow, b"token", is_complete=False).may_be_passed_on
    request = ("eth0", segment(proxy, server, payload=b"GET token"))
    for interface, receiver, flags, is_cut_off in [
        ("eth0", proxy, RST, True),
        ("eth0", proxy, ACK, False),
        ("eth0", (POD, 5002), RST, False),
        ("lo", proxy, RST, False),
    ]:
        packets = [request, (interface, segment(server, receiver, flags))]
        assert follow(packets, flow, b"token", is_complete=True).is_cut_off == is_cut_off


def test_the_answer_through_the_proxy():
    for direct, answer, passage, relays_anything, expected in [
        (http(200), http(200), SEEN, True, "passed"),
        (http(500), http(500), SEEN, True, "passed"),
        (http(403), http(403), SEEN, True, "passed"),
        (SILENCE, SILENCE, SEEN, True, "passed"),
        (CLOSED, CLOSED, SEEN, True, "passed"),
        (SILENCE, GREETING.plus(b""), SEEN, True, "passed"),
        (SILENCE, CLOSED, SEEN, True, "failed"),
        (GREETING.plus(b""), CLOSED, replace(SEEN, is_cut_off=True), True, "passed"),
        (GREETING.plus(b""), CLOSED, SEEN, True, "failed"),
        (GREETING, CLOSED, replace(SEEN, is_cut_off=True), True, "failed"),
        (OK.plus(b""), CLOSED, replace(SEEN, is_cut_off=True), True, "failed"),
        (http(404), http(403), ELSEWHERE, False, "failed|HTTP 403, but a direct connection gets HTTP 404"),
        (CLOSED, http(403), SEEN, False, "failed"),
        (CLOSED, http(502), KEPT, False, "failed"),
        (GREETING, SILENCE, KEPT, False, "failed"),
        (CLOSED, CLOSED, KEPT, False, "failed|does not pass"),
        (SILENCE, SILENCE, KEPT, False, "failed|does not pass"),
        (http(200), http(200), KEPT, True, "failed|does not pass"),
        (http(200), http(200), KEPT, False, "passed"),
        (http(200), http(302), KEPT, False, "failed"),
        (http(200), http(302), ELSEWHERE, False, "passed"),
        (GREETING, Answer(b"denied"), KEPT, False, "failed"),
        (CLOSED, http(200), KEPT, False, "passed"),
        (http(503), http(503), KEPT, False, "skipped|not seen"),
        (SILENCE, SILENCE, ELSEWHERE, False, "skipped"),
        (TLS, CLOSED, ELSEWHERE, False, "skipped|own proxy"),
        (TLS, CLOSED, ELSEWHERE, True, "failed"),
        (TLS, CLOSED, SEEN, False, "failed"),
        (http(200), http(200), Passage(has_left=True), True, "failed|bypasses"),
        (GREETING, GREETING, replace(SEEN, has_proxy_header=True), True, "failed|PROXY header"),
        (GREETING, GREETING, replace(SEEN, has_proxy_header=True), False, "passed"),
    ]:
        relayed = Call(answer=answer, passage=passage)
        assert_verdict(judge_proxy(Call(answer=direct), relayed, relays_anything=relays_anything), expected)


@pytest.fixture
def try_to_reach(monkeypatch):
    """Each of ``direct`` and ``relayed`` is a call or an answer, or has one for each opening."""

    def run(direct=OK, relayed=OK, *, text="", is_lost=False, small=None, dns=None, pod=None, **facts):
        def call(caller, opening, _seconds, segment_bytes=0):
            is_direct = caller.flow.uid == 1337 or "excludePorts" in text
            outcome = direct if is_direct else relayed
            outcome = small if segment_bytes and small else outcome
            opening = Opening.HTTP if opening is Opening.IF_NEEDED else opening
            outcome = outcome.get(opening, CLOSED) if isinstance(outcome, dict) else outcome
            if isinstance(outcome, Answer):
                return Call(opening, outcome, passage=Passage() if is_direct else SEEN)
            return outcome

        monkeypatch.setattr(reach._Caller, "call", call)
        monkeypatch.setattr(reach._Caller, "send_full_packet", lambda _: (1448, is_lost))
        monkeypatch.setattr(reach, "route_to", lambda *_: SimpleNamespace(kind="unicast", device="eth0"))
        monkeypatch.setattr(reach, "ask_resolver", lambda flow, *_: (dns or {}).get(flow.uid, FOUND))
        reacher = reach.Reacher(spec(text), (4,), pod or scene(), OutboundFacts(**facts), Identity(1000, 1000))
        (result,) = reacher.reach(Destination("db", 443), FILES)
        return result

    return run


def test_a_failure_names_its_step(try_to_reach):
    lost = Call(error=TimeoutError())
    excluded = "outbound: {excludePorts: [443]}"
    captured = "dns: {capture: all}"
    cut = Call(answer=CLOSED, is_unacknowledged=True)
    partial = Answer(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n")
    line = {Opening.HTTP: http(502), Opening.LINE: GREETING}
    for arguments, step, expected in [
        ({}, "proxy", "passed"),
        ({"text": excluded}, "network", "passed"),
        ({"text": excluded, "direct": lost}, "network", "failed|SYN of the application"),
        ({"text": "outbound: {cidrs: [10.6.0.0/16], otherwise: reject}"}, "network", "failed|the spec blocks"),
        ({"dns": {1000: Reply()}}, "lookup", "failed|10.9.0.1 does not answer fix"),
        ({"dns": {1000: Reply()}, "text": captured}, "lookup", "failed|knows the name, but through the DNS proxy"),
        ({"dns": {1000: Reply(), 1337: Reply()}, "text": captured}, "lookup", "failed|also when"),
        ({"direct": lost, "relayed": CLOSED}, "network", "failed|SYN of the proxy's user"),
        ({"direct": lost, "relayed": http(404)}, "network", "failed"),
        ({"direct": lost}, "proxy", "passed"),
        ({"direct": Call(error=OSError(111, "refused")), "relayed": http(503)}, "network", "failed|(refused)"),
        ({"direct": Call(is_unacknowledged=True)}, "network", "failed|never acknowledged"),
        ({"direct": Call(has_gap=True)}, "network", "failed|never arrives"),
        ({"direct": SILENCE, "relayed": SILENCE}, "proxy", "passed"),
        ({"direct": SILENCE, "small": OK}, "network", "failed|small packets|MTU"),
        ({"direct": partial, "small": partial.plus(b"ok")}, "network", "failed|small packets"),
        ({"direct": {Opening.TLS: SILENCE}, "small": TLS}, "network", "failed|small packets"),
        ({"direct": cut, "relayed": CLOSED}, "network", "skipped|cut off"),
        ({"direct": cut, "text": excluded}, "network", "skipped|cut off"),
        ({"direct": cut, "relayed": http(503)}, "proxy", "failed"),
        ({"direct": cut}, "proxy", "passed"),
        ({"direct": {Opening.HTTP: cut, Opening.TLS: TLS}, "relayed": TLS}, "proxy", "passed"),
        ({"is_lost": True}, "network", "failed|1448 bytes|MTU"),
        ({"direct": Call(passage=KEPT)}, "proxy", "failed|own connections|`sidecar`"),
        ({"pod": scene(proxy_sockets=(INBOUND,))}, "proxy", "failed|no proxy listens on port 15001"),
        ({"relayed": lost}, "proxy", "failed|cannot connect to the proxy"),
        ({"relayed": CLOSED, "defects": {4: Cause("it is broken", "mend it")}}, "proxy", "failed|broken|mend"),
        ({"direct": {Opening.TLS: TLS}, "relayed": {Opening.TLS: TLS}}, "proxy", "passed"),
        ({"direct": {Opening.TLS: TLS}, "relayed": CLOSED}, "proxy", "failed|TLS handshake"),
        ({"direct": {Opening.TLS: TLS}, "relayed": {Opening.HTTP: http(200)}}, "proxy", "passed"),
        (
            {"direct": {Opening.TLS: TLS}, "relayed": {Opening.HTTP: http(200)}, "relays_anything": True},
            "proxy",
            "failed",
        ),
        ({"direct": SETTINGS, "relayed": {Opening.HTTP2: SETTINGS}}, "proxy", "passed"),
        ({"direct": GREETING, "relayed": line}, "proxy", "passed"),
        ({"direct": GREETING, "relayed": http(400)}, "proxy", "failed"),
    ]:
        result = try_to_reach(**arguments)
        assert result.step == step, (arguments, result)
        assert_verdict(result, expected)


def test_a_server_that_was_slow_once_is_no_mtu_fault(monkeypatch):
    monkeypatch.setattr(reach._Caller, "call", Mock(side_effect=[Call(), Call(answer=OK), Call(answer=OK)]))
    assert reach._Caller(Destination("db", 80), FLOW).explore() == Call(answer=OK)


def test_a_client_falls_back_only_if_its_own_handshake_is_refused(monkeypatch):
    works, refused, lost = (
        Call(answer=OK, passage=SEEN),
        Call(error=ConnectionRefusedError()),
        Call(error=TimeoutError()),
    )
    monkeypatch.setattr(reach._Caller, "send_full_packet", lambda _: (1448, False))
    monkeypatch.setattr(reach, "route_to", lambda *_: SimpleNamespace(kind="unicast", device="eth0"))
    dual = scene(attachments=(ETH0, replace(ETH0, family=6)))
    files = PodFiles("", "10.5.0.1 db\nfd00::5 db", "", "")
    for text, calls, statuses in [
        ("outbound: {excludePorts: [443]}", {4: works, 6: refused}, ["passed", "skipped"]),
        ("outbound: {excludePorts: [443]}", {4: refused, 6: works}, ["skipped", "passed"]),
        ("outbound: {excludePorts: [443]}", {4: works, 6: lost}, ["passed", "failed"]),
        ("outbound: {excludePorts: [443]}", {4: refused, 6: refused}, ["failed", "failed"]),
        ("outbound: {excludeCidrs: [10.5.0.1]}", {4: works, 6: refused}, ["passed", "failed"]),
    ]:
        monkeypatch.setattr(reach._Caller, "call", lambda caller, *_, calls=calls: calls[caller.flow.family])
        reacher = reach.Reacher(spec(text), (4, 6), dual, OutboundFacts(), Identity(1000, 1000))
        assert [result.status for result in reacher.reach(Destination("db", 443), files)] == statuses, (text, calls)


def test_a_line_claims_only_what_was_tested(try_to_reach):
    start = "db:443 at 10.5.0.1, according to the resolver 10.9.0.1: the application got HTTP 200"
    packet = ", and a packet with 1448 bytes of data got through"
    assert str(try_to_reach()) == f"{start} through the proxy{packet}"
    assert str(try_to_reach(text="outbound: {excludePorts: [443]}")) == f"{start} without the proxy{packet}"
    assert str(try_to_reach(Call(error=TimeoutError()))).endswith("although no direct connection works")
