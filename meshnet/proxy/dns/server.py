"""Serve DNS on a sandbox's sockets, and on any TCP connection. ``answerer.py`` makes the replies."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Any

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.ports import Transport
from meshnet.proxy.dns.answerer import MAX_QUERY_BYTES, Answerer
from meshnet.proxy.dns.channels import framed, receive_message
from meshnet.proxy.dns.choice import Asker
from meshnet.proxy.dns.host_files import LOOPBACK as LOOPBACK

# Limits on the open queries of a socket, and on a sandbox's connections. Further ones wait in the kernel's buffers.
MAX_QUERIES = 256
MAX_CONNECTIONS = 64

IDLE_TIMEOUT_SECONDS = 10.0
RETRY_SECONDS = 0.05


class DnsServer:
    """Serves one client over UDP and TCP. ``get_asker`` returns it with the rules that hold now."""

    def __init__(self, answerer: Answerer, get_asker: Callable[[Transport], Asker]) -> None:
        self._answerer = answerer
        self._get_asker = get_asker
        self._query_slots = asyncio.Semaphore(MAX_QUERIES)
        self._connection_slots = asyncio.Semaphore(MAX_CONNECTIONS)

    async def serve(self, sockets: Iterable[socket.socket]) -> None:
        """Serve queries on non-blocking UDP sockets and TCP listeners until cancelled. The sockets stay open."""
        async with asyncio.TaskGroup() as tasks:
            for sock in sockets:
                is_stream = sock.type == socket.SOCK_STREAM
                tasks.create_task(self._serve_tcp(sock, tasks) if is_stream else self._serve_udp(sock))

    async def _serve_udp(self, sock: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(0)  # yield, so that a flood of queries cannot starve other tasks
            try:
                message, client = await loop.sock_recvfrom(sock, MAX_QUERY_BYTES)
            except OSError:
                await asyncio.sleep(RETRY_SECONDS)
                continue
            await self._query_slots.acquire()
            asker = self._get_asker("udp")
            send = partial(self._reply, sock, client)
            if reply := self._answerer.repeat(asker, client[1], message, time.monotonic()):
                send(reply)
            elif not self._answerer.answer(asker, client[1], message, send):
                self._query_slots.release()

    def _reply(self, sock: socket.socket, client: Any, reply: bytes) -> None:
        self._query_slots.release()
        with contextlib.suppress(OSError):  # the client will retry
            sock.sendto(reply, client)

    async def _serve_tcp(self, listener: socket.socket, tasks: asyncio.TaskGroup) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._connection_slots.acquire()
            await asyncio.sleep(0)  # yield, so that a flood of connections cannot starve other tasks
            try:
                client, address = await loop.sock_accept(listener)
            except OSError:
                self._connection_slots.release()
                await asyncio.sleep(RETRY_SECONDS)
                continue
            tasks.create_task(self._serve_connection(client, address[1]))

    async def _serve_connection(self, client: socket.socket, port: int) -> None:
        try:
            with client:
                await serve_stream(client, port, self._answerer, partial(self._get_asker, "tcp"))
        finally:
            self._connection_slots.release()


async def serve_stream(client: socket.socket, port: int, answerer: Answerer, get_asker: Callable[[], Asker]) -> None:
    """Serve the queries on one TCP connection. Each reply is sent as soon as it is ready (RFC 7766 section 6.2.1.1)."""
    stream = _Stream(client)
    try:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(stream.write_replies())
            while message := await stream.next_query():
                asker = get_asker()
                if replies := answerer.transfer(asker, message):
                    await stream.write_all(replies)
                elif not answerer.answer(asker, port, message, stream.replies.put_nowait):
                    break
                else:
                    await stream.expect_reply()
            await stream.wait_for_replies(0)  # a client may close its side first
            writer.cancel()
    except* (OSError, NotAllowed):
        pass  # the client is gone or too slow


class _Stream:
    """A client's connection. No query is read while too many replies are missing or unsent."""

    def __init__(self, client: socket.socket) -> None:
        self._client = client
        self._open_queries = 0
        self._has_sent = asyncio.Event()
        self.replies: asyncio.Queue[bytes] = asyncio.Queue()

    async def next_query(self) -> bytes:
        """Return the next message, or nothing if no more will come."""
        await asyncio.sleep(0)  # yield, so that a flood of queries cannot starve other tasks
        with contextlib.suppress(EOFError, TimeoutError):
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                return await receive_message(self._client, MAX_QUERY_BYTES)
        return b""

    async def expect_reply(self) -> None:
        self._open_queries += 1
        await self.wait_for_replies(MAX_QUERIES - 1)

    async def wait_for_replies(self, remaining: int) -> None:
        while self._open_queries > remaining or not self.replies.empty():
            self._has_sent.clear()
            await self._has_sent.wait()

    async def write_all(self, replies: AsyncIterator[bytes]) -> None:
        async for reply in replies:
            self.replies.put_nowait(reply)
            await self.expect_reply()

    async def write_replies(self) -> None:
        while True:
            reply = await self.replies.get()
            async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
                await asyncio.get_running_loop().sock_sendall(self._client, framed(reply))
            self._open_queries -= 1
            self._has_sent.set()
