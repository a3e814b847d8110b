"""What a client sends, and how it reads an answer."""

import pytest

from meshnet.core.model.errors import InvalidValue
from meshnet.probe.connect import http2
from meshnet.probe.connect.answers import MAX_RECEIVED_BYTES, Answer, client_hello, http_request, is_worse
from meshnet.probe.connect.endpoints import as_destinations, as_ports
from tests.unit.probe.scenes import CLOSED, GREETING, SETTINGS, SILENCE, TLS, http

PARTIAL = Answer(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabcd")
ALERT = Answer(b"\x15\x03\x03")


def frame(block, flags=5, kind=1):
    return SETTINGS.data + len(block).to_bytes(3) + bytes([kind, flags, 0, 0, 0, 1]) + block


def test_what_an_answer_is():
    for answer, text, is_useful, is_final, is_good in [
        (SILENCE, "no answer", False, False, False),
        (CLOSED, "a closed connection", False, True, False),
        (http(399), "HTTP 399", True, True, True),
        (http(400), "HTTP 400", False, True, False),
        (http(500), "HTTP 500", True, True, False),
        (PARTIAL, "a part of HTTP 200", True, False, False),
        (PARTIAL.plus(b"e"), "HTTP 200", True, True, True),
        (
            Answer(b"HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\n").plus(bytes(MAX_RECEIVED_BYTES)),
            "HTTP 200",
            True,
            True,
            True,
        ),
        (SILENCE.plus(http(103).data), "no answer", False, False, False),
        (SILENCE.plus(http(103).data + http(404).data), "HTTP 404", True, True, False),
        (GREETING, '"220 hello"', True, True, False),
        (Answer(b"\0\1"), "2 bytes", True, True, False),
        (TLS, "a TLS handshake", True, True, False),
        (ALERT, "a TLS alert", False, True, False),
        (SETTINGS, "HTTP/2 settings", True, True, False),
        (Answer(SETTINGS.data, awaits_status=True), "HTTP/2 settings", True, False, False),
        (Answer(frame(bytes(4), kind=3), awaits_status=True), "HTTP/2 settings", True, True, False),
        (Answer(frame(b"\x88"), awaits_status=True), "HTTP 200", True, True, True),
    ]:
        assert (str(answer), answer.is_useful, answer.is_final, answer.is_good) == (text, is_useful, is_final, is_good)


def test_which_answer_is_worse():
    ranked = [CLOSED, http(400), http(500), http(404), http(200)]
    for rank, answer in enumerate(ranked):
        assert [is_worse(answer, direct) for direct in ranked] == [rank < other for other in range(len(ranked))]
    worse = [(PARTIAL, http(200)), (SILENCE, GREETING), (http(503), TLS), (ALERT, TLS), (GREETING, SETTINGS)]
    worse += [(CLOSED, SILENCE), (http(400), SILENCE), (http(500), SILENCE), (GREETING.plus(b""), SILENCE)]
    no_worse = [(PARTIAL, PARTIAL), (http(404), TLS), (TLS, GREETING), (GREETING, ALERT), (SILENCE, CLOSED)]
    no_worse += [(SILENCE, SILENCE), (http(404).plus(b""), SILENCE), (GREETING, SILENCE)]
    assert [pair for pair in worse + no_worse if is_worse(*pair)] == worse


def test_the_status_of_http2():
    for data, status in [
        (frame(b"\x8d"), 404),
        (frame(b"\x48\x03418"), 418),
        (frame(b"\x48\x82\x64\x02"), 302),  # from RFC 7541 C.6
        (frame(b"\x48\x83\x64\x0e\xff"), 307),
        (frame(b"\x00\x07:status\x03503"), 503),
        (frame(b"\x20\x3f\xe1\x1f\x88"), 200),
        (frame(b"\x00" + bytes(5) + b"\x89", flags=0x28), 204),
        (frame(b"\x48\x03103") + frame(b"\x8e"), 500),
        (frame(b"\x88")[:-1], 0),
        (frame(b"\x88", kind=0), 0),
        (frame(b""), 0),
        (frame(b"\x00\x7f"), 0),
        (frame(b"\x48\x03abc"), 0),
    ]:
        assert http2.status(data) == status, data


def test_what_a_client_sends():
    assert http_request("db:81", "t", "/x") == b"GET /x HTTP/1.1\r\nHost:db:81\r\nUser-Agent: meshnet-verify/t\r\n\r\n"
    assert len(http_request("db", "t", size=1448)) == 1448
    assert Answer(client_hello("db.test")).is_tls and b"db.test" in client_hello("db.test")
    block = b"\x82\x86\x01\x01h\x04\x01/\x0f\x2b\x01u"
    assert http2.request("h", "/", "u") == http2.PREFACE + b"\0\0\x0c\x01\x05\0\0\0\x01" + block
    for size, length in [(126, b"\x7e"), (127, b"\x7f\x00"), (255, b"\x7f\x80\x01")]:
        assert b"\x04" + length + b"/" * size in http2.request("h", "/" * size, "u")


def test_what_the_caller_may_name():
    assert as_ports([80, "80", "81/", "82/a?b=%20"]) == ((80, ""), (81, "/"), (82, "/a?b=%20"))
    assert as_ports("80/x") == ((80, "/x"),) and as_ports(80) == ((80, ""),)
    named = as_destinations(["DB:1", "db:1", "db.:1", "[FD00::0:5]:443", "10.0.0.5:65535", "[::ffff:10.0.0.6]:1"])
    assert list(map(str, named)) == ["db:1", "db.:1", "[fd00::5]:443", "10.0.0.5:65535", "10.0.0.6:1"]
    assert [entry.name for entry in named] == ["db", "db", None, None, None]
    for port in (0, True, None, "", "65536", "/x", "80x", "80/a b", "80/\r\n", "80/ü", "80/" + "x" * 500):
        with pytest.raises(InvalidValue, match="connect"):
            as_ports(port)
    for entry in (
        80,
        [80],
        "db",
        "db:0",
        ":80",
        "fd00::5:80",
        "[db]:80",
        "a b:80",
        "127.1:80",
        "0.0.0.0:80",
        "224.0.0.1:80",
    ):
        with pytest.raises(InvalidValue, match="reach"):
            as_destinations(entry)
