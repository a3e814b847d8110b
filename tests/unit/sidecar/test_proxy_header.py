from __future__ import annotations

import socket
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.cidr import parse_address
from meshnet.model.errors import NotAllowed
from meshnet.sidecar.proxy_header import BINARY, LONGEST, ProxyHeader, read_header

REST = b"GET / HTTP/1.1\r\n"


def binary(command: int, kind: int, body: bytes) -> bytes:
    return BINARY + struct.pack("!BBH", command, kind, len(body)) + body


def addresses(client: str, server: str, port: int = 4000) -> bytes:
    family = socket.AF_INET6 if ":" in client else socket.AF_INET
    return socket.inet_pton(family, client) + socket.inet_pton(family, server) + struct.pack("!HH", port, 80)


V4, V6 = addresses("203.0.113.9", "10.0.0.1"), addresses("2001:db8::9", "2001:db8::1")
NAMED = [
    (b"PROXY TCP4 203.0.113.9 10.0.0.1 4000 80\r\n", "203.0.113.9"),
    (b"PROXY TCP6 2001:db8::9 2001:db8::1 4000 80\r\n", "2001:db8::9"),
    (binary(0x21, 0x11, V4), "203.0.113.9"),
    (binary(0x21, 0x21, V6), "2001:db8::9"),
    (binary(0x21, 0x11, V4 + b"\x03\x00\x04abcd"), "203.0.113.9"),
]
UNNAMED = [
    b"PROXY UNKNOWN\r\n",
    b"PROXY UNKNOWN ffff:f::1 ffff:f::2 65535 65535\r\n",
    binary(0x20, 0x11, V4),
    binary(0x20, 0x00, b""),
    binary(0x21, 0x00, b""),
    binary(0x21, 0x31, bytes(216)),
]


@pytest.mark.parametrize(("header", "host"), NAMED)
def test_a_header_names_the_client(header: bytes, host: str) -> None:
    assert read_header(header + REST) == ProxyHeader(len(header), (*parse_address(host), 4000))


@pytest.mark.parametrize("header", UNNAMED)
def test_a_header_may_name_nobody(header: bytes) -> None:
    assert read_header(header + REST) == ProxyHeader(len(header))


@pytest.mark.parametrize("header", [*(header for header, _ in NAMED), *UNNAMED])
def test_any_beginning_of_a_header_asks_for_more(header: bytes) -> None:
    assert [read_header(header[:length]) for length in range(len(header))] == [None] * len(header)


@pytest.mark.parametrize(
    "data",
    [
        b"PROXY TCP4 203.0.113.9 10.0.0.1 4000\r\n",
        b"PROXY TCP4 2001:db8::9 2001:db8::1 4000 80\r\n",
        b"PROXY TCP4 203.0.113.9 2001:db8::1 4000 80\r\n",
        b"PROXY TCP4 203.0.113.9 10.0.0.1 70000 80\r\n",
        b"PROXY TCP4 203.0.113.9 10.0.0.1 -1 80\r\n",
        b"PROXY TCP4  203.0.113.9 10.0.0.1 4000 80\r\n",
        b"PROXY TCP4 203.0.113.9\xff 10.0.0.1 4000 80\r\n",
        b"PROXY UDP4 203.0.113.9 10.0.0.1 4000 80\r\n",
        b"PROXY " + b"x" * 200,
        binary(0x11, 0x11, V4),
        binary(0x22, 0x11, V4),
        binary(0x21, 0x41, V4),
        binary(0x21, 0x11, V4[:-1]),
        binary(0x21, 0x21, V4),
        BINARY + struct.pack("!BBH", 0x21, 0x11, LONGEST),
    ],
)
def test_a_malformed_header_is_refused(data: bytes) -> None:
    with pytest.raises(NotAllowed, match="malformed PROXY header"):
        read_header(data)


@pytest.mark.parametrize("data", [REST, b"PROXy", b"\r\n\r\n\r\n", b"\x16\x03\x01"])
def test_a_stream_without_a_header_is_refused(data: bytes) -> None:
    with pytest.raises(NotAllowed, match="no PROXY header"):
        read_header(data)


@given(st.sampled_from((b"PROXY ", b"PROXY TCP4 ", BINARY, BINARY + b"\x21\x11\0\x0c", b"")), st.binary(max_size=200))
def test_random_bytes_give_a_header_or_a_refusal(start: bytes, rest: bytes) -> None:
    try:
        header = read_header(start + rest)
    except NotAllowed:
        return
    assert header is None or header.length <= len(start + rest)
