from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import pytest

from meshnet.sandbox.receive import receive_exactly, wait_readable


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    near, far = socket.socketpair()
    with near, far:
        near.setblocking(False)
        yield near, far


def test_receive_exactly_leaves_later_data(pair: tuple[socket.socket, socket.socket]) -> None:
    near, far = pair

    async def run() -> None:
        waiting = asyncio.create_task(receive_exactly(near, 5))
        for part in (b"ab", b"cdef"):
            await asyncio.sleep(0)
            far.send(part)
        assert await waiting == b"abcde"
        assert near.recv(9) == b"f"
        far.send(b"g")
        far.close()
        with pytest.raises(EOFError, match="after 1 of 2 expected bytes"):
            await receive_exactly(near, 2)

    asyncio.run(run())


def test_wait_readable_consumes_nothing(pair: tuple[socket.socket, socket.socket]) -> None:
    near, far = pair

    async def run() -> None:
        other, silent = socket.socketpair()
        with other, silent:
            waiting = asyncio.create_task(wait_readable(other, near))
            await asyncio.sleep(0.01)
            assert not waiting.done()
            far.send(b"a")
            assert await asyncio.wait_for(waiting, 5) is near
            assert near.recv(9) == b"a"
            far.close()
            await asyncio.wait_for(wait_readable(near), 5)

    asyncio.run(run())
