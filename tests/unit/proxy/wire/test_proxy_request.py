import pytest

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.wire.proxy_request import parse_http_request, parse_socks_request


@pytest.mark.parametrize(
    ("parse", "message", "host", "port"),
    [
        (parse_http_request, b"CONNECT A.test.:443 HTTP/1.1\r\nHost: b.test\r\n\r\n", "a.test", 443),
        (parse_http_request, b"CONNECT [::ffff:192.0.2.1]:22 HTTP/1.0\r\n\r\n", "192.0.2.1", 22),
        (parse_http_request, b"GET http://a.test HTTP/1.1\r\n\r\n", "a.test", 80),
        (parse_socks_request, b"\5\1\0\3\6a.test\0\x50", "a.test", 80),
        (parse_socks_request, b"\5\1\0\1\xc0\0\2\1\0\x50", "192.0.2.1", 80),
    ],
)
def test_a_request_is_read_once_it_is_complete(parse, message, host, port):
    assert not any(parse(message[:length]) for length in range(len(message)))
    assert parse(message + b"payload")[:3] == (len(message), host, port)


def test_the_server_does_not_get_the_login_for_the_proxy():
    head = b"GET http://a.test/x?y HTTP/1.1\r\nHost: a.test\r\nproxy-Authorization: Basic eDp5\r\n\r\n"
    assert parse_http_request(head).to_server == b"GET /x?y HTTP/1.1\r\nHost: a.test\r\nConnection: close\r\n\r\n"


@pytest.mark.parametrize(
    "start", ["GET /", "GET http://a.test@b.test/", "CONNECT a.test:0", "CONNECT a.test:65536", "CONNECT 0x7f.1:80"]
)
def test_an_unclear_destination_is_refused(start):
    with pytest.raises(NotAllowed):
        parse_http_request(f"{start} HTTP/1.1\r\n\r\n".encode())


@pytest.mark.parametrize("message", [b"\5\3\0\1" + bytes(6), b"\5\1\0\3\3a\nb\0\x50", b"\5\1\0\3\0\0\x50"])
def test_other_socks_requests_are_refused(message):
    with pytest.raises(NotAllowed):
        parse_socks_request(message)
