"""What is made of a connection's first bytes, on real sockets."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

import pytest

from meshnet.model.cidr import parse_cidr
from meshnet.model.errors import NotAllowed
from meshnet.sidecar import client_address
from meshnet.sidecar.client_address import ClientAddresses
from meshnet.sidecar.config import Settings
from meshnet.sidecar.ledger import Ledger
from meshnet.sidecar.origin import Endpoint
from tests.unit.sidecar.pairs import connection_from, tcp_pair

if TYPE_CHECKING:
    from collections.abc import Sequence

    from meshnet.model.spec import ClientAddress

BALANCER, STRANGER = "10.0.0.1", "10.9.0.1"
HEADER = b"PROXY TCP4 203.0.113.9 10.0.0.1 4000 80\r\n"
REQUEST = b"GET / HTTP/1.1\r\n"


class Call:
    """One connection whose peer sends some pieces, each after the one before has been looked at."""

    def __init__(self, mode: ClientAddress, peer: str, pieces: Sequence[bytes], *, closed: bool = False) -> None:
        self.ledger = Ledger()
        settings = Settings(client_address=mode, trusted_peers=(parse_cidr("10.0.0.0/24"),))
        self.addresses = ClientAddresses(settings, self.ledger)
        self.pieces, self.closed = pieces, closed
        self.near, self.far = tcp_pair()
        self.upstream, self.application = tcp_pair()
        self.connection = connection_from(peer, accepted=self.near, upstream=self.upstream)

    def run(self, *, greeting: bytes = b"") -> tuple[Endpoint | None, bytes]:
        """The client's address, and the bytes that are left for the application. NotAllowed."""
        try:
            return asyncio.run(self._run(greeting))
        finally:
            for each in (self.near, self.far, self.upstream, self.application):
                each.close()

    async def _run(self, greeting: bytes) -> tuple[Endpoint | None, bytes]:
        sending = asyncio.create_task(self._send())
        self.application.send(greeting)
        async with asyncio.timeout(20):
            client = await self.addresses.named_client(self.connection)
            await self.addresses.refuse_header(self.connection)
            await sending
        try:
            return client, self.near.recv(10_000)
        except BlockingIOError:
            return client, b""

    async def _send(self) -> None:
        for piece in self.pieces:
            self.far.send(piece)
            for _ in range(5):
                await asyncio.sleep(0)
        if self.closed:
            self.far.shutdown(socket.SHUT_WR)


def test_a_trusted_peer_s_header_names_the_client_and_is_taken_away() -> None:
    call = Call("proxy-protocol", BALANCER, [HEADER + REQUEST])
    assert call.run() == (Endpoint("203.0.113.9", 4000), REQUEST)


def test_a_header_may_come_in_any_pieces() -> None:
    pieces = [bytes([byte]) for byte in HEADER + REQUEST]
    assert Call("proxy-protocol", BALANCER, pieces).run() == (Endpoint("203.0.113.9", 4000), REQUEST)


@pytest.mark.parametrize(
    ("peer", "data", "rule"),
    [
        (BALANCER, REQUEST, "no PROXY header"),
        (BALANCER, HEADER * 2, "second PROXY header"),
        (BALANCER, b"PROXY TCP4 127.0.0.1 10.0.0.1 4000 80\r\n", "not a client's address"),
        (BALANCER, b"PROXY TCP6 ::ffff:127.0.0.1 ::1 4000 80\r\n", "not a client's address"),
        (STRANGER, HEADER, "PROXY header of an untrusted peer"),
    ],
)
def test_what_could_be_a_forged_address_is_refused_and_counted(peer: str, data: bytes, rule: str) -> None:
    call = Call("proxy-protocol", peer, [data])
    with pytest.raises(NotAllowed, match=rule):
        call.run()
    assert call.ledger.headers_refused == 1


def test_a_strangers_header_in_pieces_is_refused_too() -> None:
    with pytest.raises(NotAllowed, match="untrusted"):
        Call("proxy-protocol", STRANGER, [bytes([byte]) for byte in HEADER]).run()


def test_an_urgent_byte_hides_no_header() -> None:
    for place in range(6):
        call = Call("proxy-protocol", STRANGER, [])
        call.far.send(HEADER[:place])
        call.far.send(HEADER[place : place + 1], socket.MSG_OOB)
        call.far.send(HEADER[place + 1 :])
        with pytest.raises(NotAllowed):
            call.run()


def test_a_stranger_without_a_header_is_served_with_its_own_address() -> None:
    assert Call("proxy-protocol", STRANGER, [b"P", b"OST / HTTP/1.1\r\n"]).run() == (None, b"POST / HTTP/1.1\r\n")
    assert Call("proxy-protocol", STRANGER, []).run(greeting=b"220 mail\r\n") == (None, b"")


def test_a_header_that_never_ends_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_address, "HEADER_SECONDS", 0.05)
    for peer, mode, data in (
        (BALANCER, "proxy-protocol", b""),
        (BALANCER, "proxy-protocol", HEADER[:-1]),
        (STRANGER, "proxy-protocol", b"PROX"),
        (BALANCER, "x-forwarded-for", REQUEST),
    ):
        with pytest.raises(NotAllowed, match="in time"):
            Call(mode, peer, [data]).run()  # type: ignore[arg-type]


def test_a_peer_that_only_tries_the_port_names_nobody() -> None:
    call = Call("proxy-protocol", BALANCER, [], closed=True)
    assert call.run() == (None, b"")
    assert (call.ledger.headers_refused, call.ledger.clients_unnamed) == (0, 1)
    with pytest.raises(NotAllowed, match="incomplete"):
        Call("proxy-protocol", BALANCER, [HEADER[:9]], closed=True).run()


@pytest.mark.parametrize(
    ("peer", "entries", "host"),
    [
        (BALANCER, "203.0.113.9", "203.0.113.9"),
        (BALANCER, "192.0.2.66, 203.0.113.9", "203.0.113.9"),
        (BALANCER, "192.0.2.66, 203.0.113.9, 10.0.0.7", "203.0.113.9"),
        (BALANCER, "10.0.0.8, 10.0.0.7", "10.0.0.8"),
        (BALANCER, "::ffff:203.0.113.9", "203.0.113.9"),
        (BALANCER, "", None),
        (STRANGER, "203.0.113.9", None),
    ],
)
def test_the_last_entry_that_a_trusted_peer_has_added_counts(peer: str, entries: str, host: str | None) -> None:
    request = REQUEST + f"X-Forwarded-For: {entries}\r\n\r\n".encode()
    client, rest = Call("x-forwarded-for", peer, [request[:20], request[20:]]).run()
    assert client == (None if host is None else Endpoint(host, 0))
    assert rest == request


def test_without_the_field_nothing_is_read() -> None:
    assert Call("connection", BALANCER, [HEADER]).run() == (None, HEADER)
