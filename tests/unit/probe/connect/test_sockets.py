"""The evidence that real sockets on loopback give, and the order of the steps around them."""

import contextlib
import socket
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshnet.core.model import value
from meshnet.core.rules.packet import SYN
from meshnet.probe.connect import lookup, names, outbound, reach
from meshnet.probe.connect.answers import Opening
from meshnet.probe.connect.endpoints import Destination
from meshnet.probe.connect.outbound_verdict import OutboundFacts
from meshnet.proxy.wire import dns_message
from tests.unit.probe.layouts import spec
from tests.unit.probe.scenes import FLOW, LAYOUT, LOCALHOST, POD, REMOTE, http, scene, segment

LOCAL = value.replace(FLOW, direction="out", source=LOCALHOST, destination=LOCALHOST, interface="lo")


@pytest.fixture
def serve(monkeypatch):
    """Return a function that answers one client with ``respond(request)``, and returns the flow to that server."""

    def open_socket(flow):
        kind = socket.SOCK_DGRAM if flow.transport == "udp" else socket.SOCK_STREAM
        return socket.socket(type=kind | socket.SOCK_NONBLOCK)

    def answer(server, respond):
        if server.type == socket.SOCK_DGRAM:
            request, client = server.recvfrom(4096)
            server.sendto(b"a stray datagram", client)
            server.sendto(respond(request), client)
            return
        with server.accept()[0] as connection, contextlib.suppress(OSError):
            connection.sendall(respond(connection.recv(65536)))
            connection.recv(1)

    def start(respond, transport="tcp"):
        flow = value.replace(LOCAL, transport=transport)
        server = stack.enter_context(open_socket(flow))
        server.settimeout(20)
        server.bind(("127.0.0.1", 0))
        if transport == "tcp":
            server.listen()
        thread = threading.Thread(target=answer, args=(server, respond))
        thread.start()
        stack.callback(thread.join)
        return value.replace(flow, port=server.getsockname()[1])

    monkeypatch.setattr(reach, "open_with_mark", open_socket)
    monkeypatch.setattr(names, "open_with_mark", open_socket)
    with contextlib.ExitStack() as stack:
        yield start


def test_a_call_has_its_answer_and_its_own_packets(serve, monkeypatch):
    def packets():
        return [("lo", segment((LOCALHOST, port), (LOCALHOST, 1), SYN)) for port in ports]

    def connect(sock, *arguments, real=reach.connect):
        ports.append(sock.getsockname()[1])
        real(sock, *arguments)

    ports, requests = [], []
    monkeypatch.setattr(reach, "HeaderCapture", lambda _: Mock(segments=packets, has_lost_packets=lambda: False))
    monkeypatch.setattr(reach, "connect", connect)
    monkeypatch.setattr(reach, "GREETING_SECONDS", 0.01)

    def caller():
        return reach._Caller(Destination("db.", 1), serve(lambda request: requests.append(request) or http(200).data))

    call = caller().explore()
    assert (call.opening, call.answer.status, call.is_unacknowledged, call.has_gap) == (Opening.HTTP, 200, False, False)
    assert call.passage.is_intercepted and not call.passage.may_be_passed_on
    assert caller().send_full_packet() == (reach.MAX_PACKET_BYTES, False)
    assert caller().call(Opening.TLS, 20).answer.data
    assert b"Host:db:" in requests[0] and len(requests[1]) == reach.MAX_PACKET_BYTES and requests[2][0] == 0x16


def test_a_resolver_is_asked_over_either_transport(serve):
    def reply(message):
        return dns_message.build_reply(dns_message.parse_query(message), [bytes([10, 5, 0, 1])])

    def framed(stream):
        return len(message := reply(stream[2:])).to_bytes(2) + message

    for flow in (serve(reply, "udp"), serve(framed)):
        assert names.ask_resolver(flow, "db", 4) == names.Reply(0, ("10.5.0.1",))
    assert "malformed" in names.ask_resolver(serve(lambda query: query[:3], "udp"), "db", 4).problem


@pytest.fixture
def testbed():
    return Mock(layout=LAYOUT, families=(4,), **{"reserve.return_value": 5000})


def test_only_the_calls_own_conntrack_entries_count_and_are_deleted(testbed, monkeypatch):
    def entry(source_port, server, port):
        return SimpleNamespace(original=((POD, source_port), (server, port)), port=port, reply_port=port)

    def call(*entries, is_answered=False):
        def converse(_testbed, _flow, _port, evidence):
            evidence.is_answered = is_answered
            evidence.request = http(200) if is_answered else evidence.request

        monkeypatch.setattr(outbound, "_converse", converse)
        monkeypatch.setattr(outbound.conntrack, "iter_entries", lambda *_: entries)
        deleted.clear()
        flow = value.replace(LOCAL, source=POD, destination=REMOTE, port=443)
        return str(outbound.call_server(testbed, scene(), flow, OutboundFacts(relays_anything=True)))

    deleted = []
    testbed.spec = spec()
    for name in ("attach_servers", "links"):
        monkeypatch.setattr(outbound, name, Mock())
    monkeypatch.setattr(outbound, "diverting", lambda *_, **__: contextlib.nullcontext())
    monkeypatch.setattr(outbound, "has_counted", lambda *_: False)
    monkeypatch.setattr(outbound.conntrack, "delete_entries", deleted.extend)
    own, onward = entry(5000, REMOTE, 443), entry(5001, REMOTE, 443)
    assert call(own, entry(5001, REMOTE, 80), entry(5001, POD, 443)).endswith("does not pass it on")
    assert deleted == [own]
    assert "connects onward" in call(own, onward) and deleted == [own, onward]
    assert call(own, onward, is_answered=True).endswith("from a stand-in for the server")


def test_a_query_that_fails_is_explained_by_the_counters(testbed, monkeypatch):
    testbed.spec = spec("dns: {capture: all}")
    for name in ("attach_servers", "_converse"):
        monkeypatch.setattr(lookup, name, Mock())
    monkeypatch.setattr(lookup, "diverting", lambda *_, **__: contextlib.nullcontext())
    for counted, problem in [
        ("looped", "sent back"),
        ("held", "cannot be led"),
        ("onward", "no resolver"),
        ("", "neither"),
    ]:
        monkeypatch.setattr(lookup, "has_counted", lambda _, chain, counted=counted: chain == counted)
        assert problem in lookup.look_up(testbed, LOCAL, "eth0").problem
