"""The API client's HTTP, with ``http.client`` and ``urllib`` as judges."""

import http.client
import io
import socket
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.cni.api_http import parse_server_url, read_response, send_request

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def read(data):
    response = read_response(io.BufferedReader(io.BytesIO(data)))
    return response.status, response.body.read(1 << 20)


def read_with_the_standard_library(data):
    response = http.client.HTTPResponse(SimpleNamespace(makefile=lambda _: io.BytesIO(data)))
    response.begin()
    return response.status, response.read()


def in_chunks(chunks):
    return b"".join(b"%X;x=y\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks) + b"0\r\n"


@given(st.lists(st.binary(min_size=1, max_size=40), max_size=4), st.sampled_from(["chunks", "length"]), st.data())
def test_a_response_is_whole_or_an_error(chunks, framing, data):
    body = b"".join(chunks)
    response = CHUNKED + in_chunks(chunks)
    if framing == "length":
        response = b"HTTP/1.1 200 OK\r\ncontent-LENGTH: %d\r\n\r\n%s" % (len(body), body)
    assert read(response + b"\r\n") == read_with_the_standard_library(response + b"\r\n") == (200, body)
    with pytest.raises(OSError, match="incomplete"):
        read(response[: data.draw(st.integers(0, len(response) - 1))])


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.0 404 Not Found\n\nuntil the end",
        b"HTTP/1.1 200\r\n\r\n",
        b"HTTP/1.1 204 No Content\r\n\r\nnot a body",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\nContent-Length: 2\r\n\r\n{}",
        pytest.param(CHUNKED + in_chunks([b"x" * 200_000, b"y"]) + b"Trailer: 1\r\n\r\n", id="long chunk"),
    ],
)
def test_other_framings(response):
    assert read(response) == read_with_the_standard_library(response)


@pytest.mark.parametrize(
    "response",
    [
        b"SSH-2.0-OpenSSH\r\n\r\n",
        b"\r\n\r\n",
        b"HTTP/1.1 2000 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
        pytest.param(b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 300 + b"\r\n", id="many headers"),
        pytest.param(b"HTTP/1.1 200 OK\r\nA: " + b"b" * 70_000 + b"\r\n\r\n", id="long header"),
        CHUNKED + b"-1\r\n",
        CHUNKED + b"1\r\nab\r\n0\r\n\r\n",
    ],
)
def test_malformed_responses(response):
    with pytest.raises(OSError, match="invalid HTTP response"):
        read(response)


def test_a_watch_gets_an_event_before_the_next_arrives():
    ours, theirs = socket.socketpair()
    with ours, theirs, ours.makefile("rb") as stream:
        ours.settimeout(30)
        theirs.sendall(CHUNKED + b"2\r\n{}\r\n1\r\n\n")
        assert read_response(stream).body.readline(100) == b"{}\n"


@pytest.mark.parametrize(("target", "token"), [("/a b", "t"), ("/\r\n", "t"), ("/", "secret\r\nA: b"), ("/", "é")])
def test_nothing_can_add_a_line_to_a_request(target, token):
    with pytest.raises(ValueError, match=r"^invalid character in the URL or the token$"):
        send_request(None, "GET", target, {"Authorization": token})


@pytest.mark.parametrize(
    "url",
    ["https://10.0.0.1:6443", "https://[fd00::1]", "https://[fd00::1]:8", "http://u:p@API.test/k8s/c-1", "https://a:"],
)
def test_server_urls(url):
    ours, theirs = parse_server_url(url), urlsplit(url)
    port = theirs.port or {"http": 80, "https": 443}[theirs.scheme]
    assert (ours.scheme, ours.host, ours.port, ours.prefix) == (theirs.scheme, theirs.hostname, port, theirs.path)


def test_a_host_name_outside_ascii():
    assert parse_server_url("https://bücher.test:1").authority == "xn--bcher-kva.test:1"


@pytest.mark.parametrize("url", ["https://", "https://a:b", "https://a:65536", "ftp://a", ""])
def test_invalid_server_urls(url):
    with pytest.raises(ValueError, match="invalid server URL"):
        parse_server_url(url)
