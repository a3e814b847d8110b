"""Which client an application sees: in each header, and when the client's address is link-local."""

import socket

import pytest

from tests.netns.applications.sites import bracketed
from tests.netns.rigging.pods import CLIENT, PASSTHROUGH, POD
from tests.netns.rigging.shell import run

pytestmark = [pytest.mark.slow, pytest.mark.needs("envoy", "nginx", "haproxy", "curl")]

PORT, UNDECLARED_PORT = 8080, 8081
SECONDS = 5
"""Less than the time after which a proxy gives up on a connection that hangs."""

LINK_CLIENT, LINK_POD = "fe80::1", "fe80::2"


@pytest.mark.parametrize("family", [4, 6])
@pytest.mark.parametrize(
    ("proxy", "way", "header"),
    [
        ("envoy --http2", "proxy-protocol", "proxy-protocol"),
        pytest.param("envoy --http", "proxy-protocol", "x-forwarded-for", marks=pytest.mark.long),
        pytest.param("envoy --http", "connection", "proxy-protocol", marks=pytest.mark.long),
        pytest.param("envoy --tcp", "proxy-protocol", "proxy-protocol", marks=pytest.mark.long),
    ],
)
def test_the_header_names_the_same_client_as_the_connection(site, proxy, way, header, family):
    listen, variable = {
        "proxy-protocol": ("proxy_protocol", "$proxy_protocol_addr"),
        "x-forwarded-for": ("", "$http_x_forwarded_for"),
    }[header]
    server = f"listen {bracketed(site.host)}:{PORT} {listen}; return 200 '$remote_addr {variable}';"
    site.start_nginx(f"server {{ {server} }}", PORT)
    site.intercept(proxy, way, [PORT], f"--address-header={header}")
    answer = site.ask("curl", "--noproxy", "*", "-sm", "30", f"http://{bracketed(site.host)}:{PORT}/")
    assert answer.split() == [CLIENT[family]] * 2


def connect(site, kind, source, host, port):
    with site.pod.client.entered():
        sock = site.enter_context(socket.socket(socket.AF_INET6, kind))
        link = socket.if_nametoindex("eth0")
    sock.settimeout(SECONDS)
    sock.bind((source, 0, 0, link))
    sock.connect((host, port, 0, link))
    return sock


def client_seen(site, source, host, port):
    """Return the address that nginx sees, or None if the connection ends without a response."""
    try:
        sock = connect(site, socket.SOCK_STREAM, source, host, port)
        sock.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
        with sock.makefile("rb") as response:
            return response.read().partition(b"\r\n\r\n")[2].decode() or None
    except ConnectionError:
        return None


@pytest.fixture
def linked_site(site):
    run(site.pod.client, "ip", "address", "add", f"{LINK_CLIENT}/64", "dev", "eth0", "nodad")
    run(site.pod.pod, "ip", "address", "add", f"{LINK_POD}/64", "dev", "eth0", "nodad")
    return site


@pytest.mark.parametrize("family", [6])
@pytest.mark.parametrize("proxy", ["embedded", "envoy --http"])
@pytest.mark.parametrize(
    ("mode", "keeps_source"),
    [
        ("tproxy", True),
        ("redirect", False),
        pytest.param("redirect", True, marks=pytest.mark.long),
        pytest.param("tproxy", False, marks=pytest.mark.long),
    ],
)
def test_a_link_local_client_is_served_or_refused_at_once(linked_site, proxy, mode, keeps_source):
    site = linked_site
    site.start_nginx(f"server {{ listen [::]:{PORT}; listen [::]:{UNDECLARED_PORT}; return 200 $remote_addr; }}", PORT)
    assert client_seen(site, LINK_CLIENT, LINK_POD, PORT) == LINK_CLIENT
    site.intercept(proxy, "connection", [PORT], mode=mode, originalSource=keeps_source)
    expected = {
        (LINK_CLIENT, LINK_POD): PASSTHROUGH[6] if proxy == "embedded" else None,
        (LINK_CLIENT, POD[6]): PASSTHROUGH[6] if proxy == "embedded" or not keeps_source else None,
        (CLIENT[6], POD[6]): CLIENT[6] if keeps_source else PASSTHROUGH[6],
    }
    if proxy == "embedded":
        expected[CLIENT[6], LINK_POD] = expected[CLIENT[6], POD[6]]
    for port in (PORT, UNDECLARED_PORT):
        assert {pair: client_seen(site, *pair, port) for pair in expected} == expected


@pytest.mark.parametrize("family", [6])
def test_a_link_local_client_gets_udp_answers(linked_site):
    site = linked_site
    with site.pod.pod.entered():
        server = site.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    server.settimeout(SECONDS)
    server.bind(("::", PORT))
    site.intercept("embedded", "connection", [], udpPort=15007, udpPorts=[PORT])
    for host in (LINK_POD, POD[6]):
        client = connect(site, socket.SOCK_DGRAM, LINK_CLIENT, host, PORT)
        client.send(b"question")
        _, peer = server.recvfrom(99)
        server.sendto(b"answer", peer)
        assert (peer[0], client.recv(99)) == (PASSTHROUGH[6], b"answer")
