from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest

from meshnet.model.cidr import parse_address
from meshnet.sandbox import datagrams
from meshnet.sandbox.datagrams import DatagramForwarder
from meshnet.sidecar.record import ConnectionRecord


class FakeGateway:
    """Allows every address, after a short delay that simulates a lookup."""

    names = SimpleNamespace(find_name=lambda _: None)

    async def allowed_addresses(self, host: str, port: int) -> tuple[str, ...]:
        await asyncio.sleep(0.01)
        return (host,)


def test_idle_socket_can_switch_destination(monkeypatch: pytest.MonkeyPatch) -> None:
    """Once the conntrack entry has expired, the same client port can be used for a different destination."""
    monkeypatch.setattr(datagrams, "RECHECK_DESTINATION_SECONDS", 0)
    records: list[ConnectionRecord] = []
    client, listener, first, second = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(4))
    for number, sock in enumerate((client, listener, first, second), 1):
        sock.bind((f"127.0.0.{number}", 0))
        sock.setblocking(False)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        forwarder = DatagramForwarder(FakeGateway(), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW), records.append)
        serve_task = asyncio.create_task(forwarder.serve([listener]))
        for destination in (first, second, second):
            address, port = destination.getsockname()
            original = (parse_address(address)[1], port)
            monkeypatch.setattr(datagrams, "original_destination", lambda *_, original=original: original)
            await loop.sock_sendto(client, f"to {port}".encode(), listener.getsockname())
            assert await asyncio.wait_for(loop.sock_recv(destination, 100), 5) == f"to {port}".encode()
        serve_task.cancel()
        await asyncio.wait([serve_task])

    asyncio.run(run())
    assert [(record.address, record.sent > 0) for record in records] == [("127.0.0.3", True), ("127.0.0.4", True)]
    for sock in (client, listener, first, second):
        sock.close()
