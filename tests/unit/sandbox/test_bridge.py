from __future__ import annotations

import asyncio
import socket

import pytest

from meshnet.sandbox import bridge
from meshnet.sandbox.bridge import open_bridge
from meshnet.sidecar.connections import reset_on_close


async def upper(source: socket.socket, target: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    while data := await loop.sock_recv(source, 100):
        await loop.sock_sendall(target, data.upper())
    target.shutdown(socket.SHUT_WR)


def test_copies_both_directions_until_eof() -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        upstream, far = socket.socketpair()
        for sock in (upstream, far):
            sock.setblocking(False)
        with far, open_bridge(upstream, lambda end: upper(end, upstream), lambda end: upper(upstream, end)) as near:
            await loop.sock_sendall(near, b"question")
            near.shutdown(socket.SHUT_WR)
            assert await loop.sock_recv(far, 100) == b"QUESTION"
            assert await loop.sock_recv(far, 100) == b""
            await loop.sock_sendall(far, b"answer")
            far.shutdown(socket.SHUT_WR)
            assert await loop.sock_recv(near, 100) == b"ANSWER"
            assert await loop.sock_recv(near, 100) == b""
            await asyncio.wait_for(asyncio.gather(*bridge.BACKGROUND_TASKS), 10)
            assert upstream.fileno() == -1

    asyncio.run(run())


@pytest.mark.parametrize("broken", ["near", "upstream"])
def test_an_error_at_one_end_is_a_reset_at_the_other(broken: str) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            upstream, (far, _) = socket.create_connection(listener.getsockname()), listener.accept()
        for sock in (upstream, far):
            sock.setblocking(False)
        near = open_bridge(upstream, lambda end: upper(end, upstream), lambda end: upper(upstream, end))
        breaking, waiting = (near, far) if broken == "near" else (far, near)
        with waiting:
            reset_on_close(breaking)
            breaking.close()
            with pytest.raises(ConnectionResetError):
                await loop.sock_recv(waiting, 1)

    asyncio.run(run())
