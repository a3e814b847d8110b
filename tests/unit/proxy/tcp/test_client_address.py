"""Reading the client address from a connection's first bytes, on real sockets."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

import pytest

from meshnet.core.model.cidr import parse_cidr
from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp import client_address
from meshnet.proxy.tcp.client_address import ClientAddressReader
from tests.unit.proxy.pairs import connection_from, tcp_pair

if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.core.model.spec import ClientAddress

BALANCER, UNTRUSTED = "10.0.0.1", "10.9.0.1"
HEADER = b"PROXY TCP4 203.0.113.9 10.0.0.1 4000 80\r\n"
REQUEST = b"GET / HTTP/1.1\r\n"


class Exchange:
    """A connection whose peer sends ``pieces`` one at a time, letting the reader inspect each one."""

    def __init__(self, mode: ClientAddress, peer: str, pieces: Sequence[bytes], *, closed: bool = False) -> None:
        self.ledger = Ledger()
        settings = Settings(client_address=mode, trusted_peers=(parse_cidr("10.0.0.0/24"),))
        self.reader = ClientAddressReader(settings, self.ledger)
        self.pieces, self.closed = pieces, closed
        self.accepted, self.peer_socket = tcp_pair()
        self.upstream, self.application = tcp_pair()
        self.connection = connection_from(peer, accepted=self.accepted, upstream=self.upstream)

    def run(self, *, greeting: bytes = b"") -> tuple[Endpoint | None, bytes]:
        """Return the client address and the bytes left for the application, or raise NotAllowed."""
        try:
            return asyncio.run(self._run(greeting))
        finally:
            for sock in (self.accepted, self.peer_socket, self.upstream, self.application):
                sock.close()

    async def _run(self, greeting: bytes) -> tuple[Endpoint | None, bytes]:
        send_task = asyncio.create_task(self._send())
        self.application.send(greeting)
        async with asyncio.timeout(20):
            client = await self.reader.read_real_client(self.connection)
            await self.reader.reject_forged_header(self.connection)
            await send_task
            if not self.closed:
                self.peer_socket.shutdown(socket.SHUT_WR)
            rest = b""
            while data := await asyncio.get_running_loop().sock_recv(self.accepted, 10_000):
                rest += data
        return client, rest

    async def _send(self) -> None:
        for piece in self.pieces:
            self.peer_socket.send(piece)
            for _ in range(5):
                await asyncio.sleep(0)
        if self.closed:
            self.peer_socket.shutdown(socket.SHUT_WR)


def test_trusted_header_sets_the_client_and_is_consumed() -> None:
    exchange = Exchange("proxy-protocol", BALANCER, [HEADER + REQUEST])
    assert exchange.run() == (Endpoint("203.0.113.9", 4000), REQUEST)


def test_header_can_arrive_byte_by_byte() -> None:
    pieces = [bytes([byte]) for byte in HEADER + REQUEST]
    assert Exchange("proxy-protocol", BALANCER, pieces).run() == (Endpoint("203.0.113.9", 4000), REQUEST)


@pytest.mark.parametrize(
    ("peer", "data", "reason"),
    [
        (BALANCER, REQUEST, "no PROXY header"),
        (BALANCER, HEADER * 2, "duplicate PROXY header"),
        (
            BALANCER,
            b"PROXY TCP4 127.0.0.1 10.0.0.1 4000 80\r\n",
            "the load balancer reported a loopback, multicast or reserved client address",
        ),
        (
            BALANCER,
            b"PROXY TCP6 ::ffff:127.0.0.1 ::1 4000 80\r\n",
            "the load balancer reported a loopback, multicast or reserved client address",
        ),
        (UNTRUSTED, HEADER, "PROXY header from an untrusted peer"),
    ],
)
def test_suspicious_header_is_rejected_and_counted(peer: str, data: bytes, reason: str) -> None:
    exchange = Exchange("proxy-protocol", peer, [data])
    with pytest.raises(NotAllowed, match=reason):
        exchange.run()
    assert exchange.ledger.headers_refused == 1


def test_fragmented_header_from_untrusted_peer_is_rejected() -> None:
    with pytest.raises(NotAllowed, match="untrusted"):
        Exchange("proxy-protocol", UNTRUSTED, [bytes([byte]) for byte in HEADER]).run()


def test_urgent_byte_cannot_hide_a_header() -> None:
    for offset in range(6):
        exchange = Exchange("proxy-protocol", UNTRUSTED, [])
        exchange.peer_socket.send(HEADER[:offset])
        exchange.peer_socket.send(HEADER[offset : offset + 1], socket.MSG_OOB)
        exchange.peer_socket.send(HEADER[offset + 1 :])
        with pytest.raises(NotAllowed):
            exchange.run()


def test_untrusted_peer_without_header_keeps_its_address() -> None:
    assert Exchange("proxy-protocol", UNTRUSTED, [b"P", b"OST / HTTP/1.1\r\n"]).run() == (None, b"POST / HTTP/1.1\r\n")
    assert Exchange("proxy-protocol", UNTRUSTED, []).run(greeting=b"220 mail\r\n") == (None, b"")


def test_incomplete_header_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_address, "HEADER_TIMEOUT_SECONDS", 0.05)
    for peer, mode, data in (
        (BALANCER, "proxy-protocol", b""),
        (BALANCER, "proxy-protocol", HEADER[:-1]),
        (UNTRUSTED, "proxy-protocol", b"PROX"),
        (BALANCER, "x-forwarded-for", REQUEST),
    ):
        with pytest.raises(NotAllowed, match="timed out"):
            Exchange(mode, peer, [data]).run()  # type: ignore[arg-type]


def test_tcp_health_check_has_no_client_address() -> None:
    exchange = Exchange("proxy-protocol", BALANCER, [], closed=True)
    assert exchange.run() == (None, b"")
    assert (exchange.ledger.headers_refused, exchange.ledger.without_client_address) == (0, 1)
    with pytest.raises(NotAllowed, match="closed in the middle of the PROXY or HTTP header"):
        Exchange("proxy-protocol", BALANCER, [HEADER[:9]], closed=True).run()


@pytest.mark.parametrize(
    ("peer", "entries", "host"),
    [
        (BALANCER, "203.0.113.9", "203.0.113.9"),
        (BALANCER, "192.0.2.66, 203.0.113.9", "203.0.113.9"),
        (BALANCER, "192.0.2.66, 203.0.113.9, 10.0.0.7", "203.0.113.9"),
        (BALANCER, "10.0.0.8, 10.0.0.7", "10.0.0.8"),
        (BALANCER, "::ffff:203.0.113.9", "203.0.113.9"),
        (BALANCER, "", None),
        (UNTRUSTED, "203.0.113.9", None),
    ],
)
def test_client_is_the_last_untrusted_forwarded_for_entry(peer: str, entries: str, host: str | None) -> None:
    request = REQUEST + f"X-Forwarded-For: {entries}\r\n\r\n".encode()
    client, rest = Exchange("x-forwarded-for", peer, [request[:20], request[20:]]).run()
    assert client == (None if host is None else Endpoint(host, 0))
    assert rest == request


def test_headers_are_ignored_by_default() -> None:
    assert Exchange("connection", BALANCER, [HEADER]).run() == (None, HEADER)
