"""Law 2 over time: an application's connections follow those of its clients, and the other way round."""

import http.client
import ipaddress
import os
import socket
import struct
from contextlib import closing

import pytest

from tests.netns.applications.sites import bracketed
from tests.netns.rigging.pods import INET, POD
from tests.running import stop_process
from tests.waiting import wait_for_value

pytestmark = [
    pytest.mark.slow,
    pytest.mark.law(2),
    pytest.mark.needs("envoy", "nginx", "curl"),
    pytest.mark.parametrize("family", [4, 6]),
]

HTTP1_PORT, HTTP2_PORT = PORTS = (8080, 8083)
PROXIES = ("envoy --http", "envoy --http2", "embedded", pytest.param("envoy", marks=pytest.mark.long))
VISITORS = {4: ipaddress.ip_network("198.18.0.0/16"), 6: ipaddress.ip_network("2001:db8:3::/64")}
SECONDS = 30
IP_FREEBIND = 15

FRAME = struct.Struct("!3sBBI")  # size, type, flags, stream
DATA, HEADERS, SETTINGS, GOAWAY = 0, 1, 4, 7
END_STREAM, END_HEADERS, ACK = 1, 4, 1
GET_ROOT = b"\x82\x86\x84\x01\x04shop"  # in HPACK
GRPC_CONTENT_TYPE = b"\x0f\x10\x10application/grpc"


def start_application(site):
    """Start nginx, which speaks only HTTP/1 on one port and only HTTP/2 on the other. Return its log."""
    host = bracketed(POD[site.family])
    server = f"""
        listen {host}:{HTTP1_PORT}; listen {host}:{HTTP2_PORT} http2; keepalive_timeout 1h; error_log stderr info;
        location = / {{ return 200 $remote_addr; }}
        location = /last {{ keepalive_timeout 0; return 200 $remote_addr; }}
        location /put {{ root {site.folder}; dav_methods PUT; create_full_put_path on; client_max_body_size 0; }}
    """
    return site.start_nginx(f"server {{ {server} }}", HTTP1_PORT)


def open_files(site):
    return len(os.listdir(f"/proc/{site.processes[HTTP1_PORT].pid}/fd"))


def connect(site, port, source=None):
    with site.pod.client.entered():
        sock = socket.socket(INET[site.family])
    site.callback(sock.close)
    sock.settimeout(SECONDS)
    if source:
        sock.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        sock.bind((source, 0))
    sock.connect((site.host, port))
    return sock


class Http1Client:
    port = HTTP1_PORT

    def __init__(self, sock):
        self.sock = sock

    def get(self, path="/"):
        """Return the response's body, or None if the connection has ended."""
        try:
            self.sock.sendall(f"GET {path} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
            with closing(http.client.HTTPResponse(self.sock)) as response:
                response.begin()
                return response.read().decode()
        except ConnectionError:
            return None


class Http2Client:
    port = HTTP2_PORT
    request = GET_ROOT

    def __init__(self, sock):
        self.sock = sock
        self.stream = -1
        sock.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS, 0, 0)

    def send(self, kind, flags, stream, payload=b""):
        self.sock.sendall(FRAME.pack(len(payload).to_bytes(3), kind, flags, stream) + payload)

    def receive(self, size):
        data = b""
        while len(data) < size:
            part = self.sock.recv(size - len(data))
            if not part:
                raise ConnectionResetError
            data += part
        return data

    def get(self):
        """Return the response's body, or None if the connection takes no more requests."""
        self.stream += 2
        try:
            self.send(HEADERS, END_STREAM | END_HEADERS, self.stream, self.request)
            return self.read_body()
        except ConnectionError:
            return None

    def read_body(self):
        body = b""
        while True:
            size, kind, flags, _ = FRAME.unpack(self.receive(FRAME.size))
            payload = self.receive(int.from_bytes(size))
            if kind == GOAWAY:
                return None
            if kind == SETTINGS and not flags & ACK:
                self.send(SETTINGS, ACK, 0)
            if kind == DATA:
                body += payload
            if kind in (DATA, HEADERS) and flags & END_STREAM:
                return body.decode()


class GrpcClient(Http2Client):
    request = GET_ROOT + GRPC_CONTENT_TYPE


CLIENTS = (Http1Client, Http2Client, GrpcClient)


@pytest.mark.parametrize("proxy", PROXIES)
def test_nothing_stays_open_for_visitors_who_have_left(site, proxy, family):
    start_application(site)
    site.ask("ip", "route", "add", "local", str(VISITORS[family]), "dev", "lo")
    idle_files = open_files(site)
    site.intercept(proxy, "connection", PORTS)
    for number in range(1, 2001):
        address = str(VISITORS[family][number])
        client = Http1Client if number % 10 else Http2Client
        with connect(site, client.port, address) as sock:
            assert client(sock).get() == address
    wait_for_value(lambda: open_files(site), idle_files, seconds=SECONDS)


@pytest.mark.parametrize("proxy", PROXIES)
def test_clients_are_refused_while_the_application_is_stopped(site, proxy):
    start_application(site)
    site.intercept(proxy, "connection", PORTS)
    clients = [client(connect(site, client.port)) for client in CLIENTS]
    answers = [client.get() for client in clients]
    assert all(answers)

    leaving = Http1Client(connect(site, HTTP1_PORT))
    assert leaving.get("/last") == answers[0]  # the application asks to close
    assert leaving.get() is None

    stop_process(site.processes[HTTP1_PORT])
    for client in clients:
        assert client.get() is None or client.get() is None  # Envoy learns it from the first request
        with pytest.raises(ConnectionRefusedError):
            connect(site, client.port)

    start_application(site)
    assert [client(connect(site, client.port)).get() for client in CLIENTS] == answers


@pytest.mark.parametrize("proxy", PROXIES[1:])
def test_uploads_to_a_server_that_speaks_only_http2(site, proxy):
    log = start_application(site)
    site.intercept(proxy, "connection", PORTS)
    content = "0123456789" * 300_000
    curl = ("curl", "--noproxy", "*", "-fsm", str(SECONDS), "--http2-prior-knowledge", "-T", site.write("up", content))
    for number in range(10):
        site.ask(*curl, f"http://{bracketed(site.host)}:{HTTP2_PORT}/put/{number}")
        assert (site.folder / "put" / str(number)).read_text() == content
    assert "preface" not in log.read_text()  # its complaint about HTTP/1
