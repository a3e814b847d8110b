"""The client of a connection that comes from a load balancer, as the balancer names it in the first bytes.

Only trusted peers may name a client. The bytes are looked at while they stay in the socket (MSG_PEEK), so that the
application gets everything but the PROXY header.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING

from meshnet.model.cidr import format_address, parse_address, parse_cidr
from meshnet.model.errors import NotAllowed
from meshnet.sidecar.forwarded_for import LONGEST_HEAD, read_entry, read_forwarded
from meshnet.sidecar.origin import Endpoint
from meshnet.sidecar.proxy_header import has_signature, may_begin_header, read_header

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import TypeVar

    from meshnet.model.cidr import Family
    from meshnet.sidecar.config import Settings
    from meshnet.sidecar.connections import Connection
    from meshnet.sidecar.ledger import Ledger

    Result = TypeVar("Result")

HEADER_SECONDS = 10.0
MOST_PROXIES = 32
"""Trusted proxies in a row that X-Forwarded-For may name."""

MAPPED = parse_cidr("::ffff:0:0/96")
"""How a balancer that listens on one socket for both families may write an IPv4 address."""

NO_CLIENTS = tuple(map(parse_cidr, ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/96", "fe80::/10", "ff00::/8")))
"""Addresses that no client has, or that mean something else in the pod: many applications trust 127.0.0.1."""


class ClientAddresses:
    """Finds the clients of inbound connections, and refuses what could be a forged address."""

    def __init__(self, settings: Settings, ledger: Ledger) -> None:
        self._mode = settings.client_address
        self._trusted = settings.trusted_peers
        self._ledger = ledger

    def must_read(self, connection: Connection) -> bool:
        """Whether a connection's first bytes decide what happens to it."""
        if self._mode == "connection" or connection.direction == "outbound":
            return False
        return self._mode == "proxy-protocol" or self._trusts(*parse_address(connection.client.host))

    async def named_client(self, connection: Connection) -> Endpoint | None:
        """Return the client that a trusted peer names, and take a PROXY header out of the stream. NotAllowed."""
        if not self.must_read(connection) or not self._trusts(*parse_address(connection.client.host)):
            return None
        with self._counted():
            read = self._from_header if self._mode == "proxy-protocol" else self._from_request
            client = await read(connection.accepted)
        if client is None:
            self._ledger.clients_unnamed += 1
        return client

    async def refuse_header(self, connection: Connection) -> None:
        """Wait until the client or the application has sent something. NotAllowed for a PROXY header.

        It would come from an untrusted peer, or from a client behind a trusted one. An application that speaks first
        expects no header.
        """
        if self._mode != "proxy-protocol" or connection.direction == "outbound":
            return
        assert connection.upstream is not None
        sides = connection.accepted, connection.upstream
        # Else an urgent byte could be missing now, and be a part of the stream later.
        connection.accepted.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
        data = await _first_bytes(0, *sides)  # it may stay idle for as long as any other connection
        with self._counted():
            async with asyncio.timeout(HEADER_SECONDS):
                while data and may_begin_header(data):
                    if has_signature(data):
                        trusted = self._trusts(*parse_address(connection.client.host))
                        raise NotAllowed("second PROXY header" if trusted else "PROXY header of an untrusted peer")
                    arrived = await _first_bytes(len(data), *sides)
                    if len(arrived) == len(data):
                        if _has_data(connection.upstream):
                            return
                        raise NotAllowed("incomplete header")
                    data = arrived

    async def _from_header(self, client: socket.socket) -> Endpoint | None:
        header = await _parsed(client, read_header)
        if header is None:  # closed without a byte, as by a balancer that only checks the port
            return None
        client.recv(header.length)
        return None if header.client is None else _endpoint(*header.client)

    async def _from_request(self, client: socket.socket) -> Endpoint | None:
        data = await _first_bytes(0, client)  # without a limit, as balancers open connections in advance
        entries = await _parsed(client, read_forwarded, data) if data else None
        if not entries:
            return None
        for entry in reversed(entries[-MOST_PROXIES:]):
            family, address = _unmapped(*read_entry(entry))
            if not self._trusts(family, address):
                break
        return _endpoint(family, address, 0)

    def _trusts(self, family: Family, address: int) -> bool:
        return any(block.contains(family, address) for block in self._trusted)

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        try:
            yield
        except (NotAllowed, TimeoutError) as error:
            self._ledger.headers_refused += 1
            if isinstance(error, NotAllowed):
                raise
            raise NotAllowed("no complete header in time") from None


async def _parsed(client: socket.socket, parse: Callable[[bytes], Result | None], data: bytes = b"") -> Result | None:
    """Return what a stream begins with, or None if it ends without a byte. NotAllowed, TimeoutError."""
    async with asyncio.timeout(HEADER_SECONDS):
        while (result := parse(data)) is None:
            arrived = await _first_bytes(len(data), client)
            if len(arrived) == len(data):
                if data:
                    raise NotAllowed("incomplete header")
                return None
            data = arrived
    return result


async def _first_bytes(known: int, client: socket.socket, *others: socket.socket) -> bytes:
    """Return all bytes that wait in a socket, once there are more than ``known``; no more if the stream has ended.

    Data in one of the ``others`` ends the waiting too.
    """
    with contextlib.suppress(BlockingIOError, ConnectionError):
        if len(arrived := client.recv(LONGEST_HEAD, socket.MSG_PEEK)) > known:
            return arrived
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, known + 1)  # or what is known would end the waiting
    try:
        await _readable(client, *others)
        return client.recv(LONGEST_HEAD, socket.MSG_PEEK)
    except (BlockingIOError, ConnectionError):
        return bytes(known)
    finally:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


def _has_data(side: socket.socket) -> bool:
    try:
        return bool(side.recv(1, socket.MSG_PEEK))
    except OSError:
        return False


async def _readable(*sockets: socket.socket) -> None:
    """Wait until one of some sockets has data, has ended or has failed."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    for each in sockets:
        loop.add_reader(each, ready.set)
    try:
        await ready.wait()
    finally:
        for each in sockets:
            loop.remove_reader(each)


def _unmapped(family: Family, address: int) -> tuple[Family, int]:
    return (4, address & 0xFFFFFFFF) if MAPPED.contains(family, address) else (family, address)


def _endpoint(family: Family, address: int, port: int) -> Endpoint:
    family, address = _unmapped(family, address)
    if any(block.contains(family, address) for block in NO_CLIENTS):
        raise NotAllowed("not a client's address")
    return Endpoint(format_address(family, address), port)
