from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace

import pytest

from meshnet.model.cidr import parse_address
from meshnet.sandbox import datagrams
from meshnet.sandbox.datagrams import DatagramForwarder
from meshnet.sidecar.record import ConnectionRecord


class Gateway:
    """Allows every address after a moment."""

    names = SimpleNamespace(name_of=lambda _: None)

    async def allowed_addresses(self, host: str, port: int) -> tuple[str, ...]:
        await asyncio.sleep(0.01)
        return (host,)


def test_a_quiet_socket_may_go_on_with_another_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Conntrack has forgotten the first one by then, and doesn't give the client another port."""
    monkeypatch.setattr(datagrams, "SURE_SECONDS", 0)
    records: list[ConnectionRecord] = []
    client, source, first, second = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(4))
    for number, item in enumerate((client, source, first, second), 1):
        item.bind((f"127.0.0.{number}", 0))
        item.setblocking(False)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        forwarder = DatagramForwarder(Gateway(), socket.socket(socket.AF_NETLINK, socket.SOCK_RAW), records.append)
        serving = asyncio.create_task(forwarder.serve([source]))
        for destination in (first, second, second):
            address, port = destination.getsockname()
            found = (parse_address(address)[1], port)
            monkeypatch.setattr(datagrams, "original_destination", lambda *_, found=found: found)
            await loop.sock_sendto(client, f"to {port}".encode(), source.getsockname())
            assert await asyncio.wait_for(loop.sock_recv(destination, 100), 5) == f"to {port}".encode()
        serving.cancel()
        await asyncio.wait([serving])

    asyncio.run(run())
    assert [(record.address, record.sent > 0) for record in records] == [("127.0.0.3", True), ("127.0.0.4", True)]
    for item in (client, source, first, second):
        item.close()
