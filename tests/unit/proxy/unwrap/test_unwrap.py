"""Which client `meshnet unwrap` takes a header or a datagram for.

tests/netns/service/test_unwrap.py sends real ones.
"""

from ipaddress import ip_address, ip_network

import pytest

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.unwrap.addresses import Addresses, reported_client
from meshnet.proxy.unwrap.framing import FORGET_SECONDS, SOCKET_SECONDS, Framing
from meshnet.proxy.unwrap.lost_links import LostLinks
from meshnet.proxy.unwrap.settings import Unwrap
from meshnet.proxy.wire.proxy_header import parse_header

SENDER = Endpoint("127.0.0.1", 40000)
LINK = (SENDER, Endpoint("127.0.0.1", 5353))
START = 1000.0


def header(client):
    protocol, server = ("TCP6", "2001:db8::9") if ":" in client else ("TCP4", "192.0.2.9")
    return f"PROXY {protocol} {client} {server} 50000 53\r\n".encode()


def read(framing, data, seconds, link=LINK):
    session, payload = framing.read(link, memoryview(data), START + seconds)
    return session.client.host, bytes(payload)


@pytest.mark.parametrize("client", ["127.0.0.2", "::ffff:127.0.0.2", "::1", "224.0.0.1", "ff02::1"])
def test_a_header_cannot_make_a_client_look_local(client):
    with pytest.raises(NotAllowed):
        reported_client(parse_header(header(client)), SENDER)


def test_a_mapped_client_is_an_ipv4_client():
    assert reported_client(parse_header(header("::ffff:192.0.2.1")), SENDER) == Endpoint("192.0.2.1", 50000)


@pytest.mark.parametrize(
    ("client", "application", "network"),
    [
        ("2001:db8::1", "127.0.0.1", "240.0.0.0/5"),
        ("fd00::1", "127.0.0.1", "240.0.0.0/5"),
        ("192.0.2.1", "::1", "64:ff9b::192.0.2.1/128"),
    ],
)
def test_a_client_of_the_other_family_gets_a_stand_in(client, application, network):
    target, lines = Endpoint(application, 25), []
    addresses = Addresses(Unwrap((LINK[1],), (target,), ()), LimitedLog(lines.append))
    source = addresses.source(Endpoint(client, 50000), target)
    assert ip_address(source.host) in ip_network(network) and source.port == 50000
    assert f"sees {client} as {source.host}" in lines[0]


@pytest.mark.parametrize("other", ["192.0.2.1", "192.0.2.3"])
def test_a_link_keeps_its_client_until_the_sender_may_have_closed_it(other):
    framing, almost = Framing("first", 8), SOCKET_SECONDS - 1
    assert read(framing, header("192.0.2.2") + b"a", 0) == ("192.0.2.2", b"a")
    assert read(framing, header("192.0.2.2") + b"b", 0) == ("192.0.2.2", b"b")
    for seconds in (almost, 2 * almost):
        with pytest.raises(NotAllowed):
            read(framing, header(other), seconds)
    assert read(framing, header(other) + b"c", 2 * almost + SOCKET_SECONDS) == (other, b"c")


def test_a_datagram_needs_a_header_once_its_link_is_forgotten():
    framing = Framing("auto", 1)
    read(framing, header("192.0.2.1"), 0)
    assert read(framing, b"a", FORGET_SECONDS) == ("192.0.2.1", b"a")
    with pytest.raises(NotAllowed):
        read(framing, b"too late", 2 * FORGET_SECONDS + 1)
    read(framing, header("192.0.2.2"), 0, link=(Endpoint("127.0.0.1", 40001), LINK[1]))
    assert LINK not in framing.sessions


def link(port):
    return Endpoint("127.0.0.1", port), LINK[1]


@pytest.mark.parametrize("headers", ["first", "auto"])
def test_an_evicted_link_takes_no_header_until_it_has_been_idle(headers):
    framing = Framing(headers, 2)
    read(framing, header("192.0.2.1"), 0)
    read(framing, b"payload", 0)
    for port in (1, 2):
        read(framing, header("192.0.2.1"), 1, link=link(port))
    for seconds in (2, 30, 60):
        with pytest.raises(NotAllowed, match="unknown client"):
            read(framing, header("10.9.9.9"), seconds)
    assert read(framing, header("192.0.2.7"), 60 + FORGET_SECONDS) == ("192.0.2.7", b"")


@pytest.mark.parametrize("refused", [b"no header", header("127.0.0.2"), header("192.0.2.1")[:20]])
def test_a_link_whose_first_datagram_was_refused_takes_no_later_header(refused):
    framing = Framing("first", 2)
    for data in (refused, header("10.9.9.9")):
        with pytest.raises(NotAllowed):
            read(framing, data, 0)


def test_a_link_may_have_stayed_open_during_a_long_stop():
    before, after = Framing("first", 2), Framing("first", 2)
    read(before, header("192.0.2.1"), 0)
    after.load(before.dump(START + 1), START + 1000)
    with pytest.raises(NotAllowed, match="unknown client"):
        read(after, header("10.9.9.9"), 1001)


def test_without_room_for_a_lost_link_every_new_one_is_suspect():
    lost = LostLinks(limit=2)
    for port in (1, 2, 3):
        assert not lost.has(link(port), 0)
        lost.add(link(port), 0, SOCKET_SECONDS, 0)
    assert lost.has(link(1), 1) and lost.has(link(4), 1)
    assert not lost.has(link(1), SOCKET_SECONDS)


def test_a_socket_that_began_without_a_header_keeps_that_reason():
    framing = Framing("first", 2)
    for seconds in range(3):
        with pytest.raises(NotAllowed, match="no PROXY header"):
            read(framing, b"hello", seconds)
