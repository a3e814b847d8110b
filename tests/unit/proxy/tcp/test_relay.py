from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import socket
from collections.abc import Awaitable, Callable, Iterator

import pytest

from meshnet.proxy.tcp import buffers, relay, tcp_socket
from meshnet.proxy.tcp.relay import Relay, close_with_reset, configure_socket
from meshnet.proxy.tcp.splice import MAX_SPARE_PIPES, Pipe
from tests.unit.proxy.pairs import connection_from, tcp_pair


@pytest.fixture
def sockets() -> Iterator[tuple[socket.socket, ...]]:
    """Four sockets: the client, the proxy's accepted socket, the proxy's upstream socket and the server."""
    all_sockets = (*tcp_pair(), *tcp_pair())
    yield all_sockets
    for sock in all_sockets:
        sock.close()


def run_relay(
    sockets: tuple[socket.socket, ...], exchange: Callable[[socket.socket, socket.socket], Awaitable[None]]
) -> tuple[str | None, int, int]:
    """Run ``exchange`` through a relay. Return (error, bytes sent by the client, bytes sent by the server)."""
    client, accepted, upstream, server = sockets
    connection = connection_from("10.0.0.1", accepted=accepted, upstream=upstream)

    async def run() -> str | None:
        loop = asyncio.get_running_loop()
        finished: asyncio.Future[str | None] = loop.create_future()
        forwarder = Relay(lambda _, error: (forwarder.remove(connection), finished.set_result(error)))
        forwarder.add(connection)
        await asyncio.wait_for(exchange(client, server), 20)
        error = await asyncio.wait_for(finished, 5) if client.fileno() >= 0 else None
        forwarder.remove(connection)
        forwarder.close()
        return error

    return asyncio.run(run()), connection.sent, connection.received


async def read(sock: socket.socket, size: int = 100) -> bytes:
    return await asyncio.get_running_loop().sock_recv(sock, size)


def test_half_close_is_forwarded(sockets: tuple[socket.socket, ...]) -> None:
    async def exchange(client: socket.socket, server: socket.socket) -> None:
        client.send(b"question")
        client.shutdown(socket.SHUT_WR)
        assert await read(server) == b"question"
        assert await read(server) == b""
        server.send(b"answer")
        server.shutdown(socket.SHUT_WR)
        assert await read(client) == b"answer"

    assert run_relay(sockets, exchange) == (None, 8, 6)


@pytest.mark.parametrize(("half_closed", "error"), [(False, "server: connection reset by peer"), (True, None)])
def test_a_reset_ends_the_connection(sockets: tuple[socket.socket, ...], half_closed: bool, error: str | None) -> None:
    """A reset after the server's EOF is not an error: many servers do not wait for the TLS close_notify."""

    async def exchange(_: socket.socket, server: socket.socket) -> None:
        if half_closed:
            server.shutdown(socket.SHUT_WR)
            await asyncio.sleep(0.01)
        close_with_reset(server)

    assert run_relay(sockets, exchange) == (error, 0, 0)


def test_data_after_an_urgent_byte_is_forwarded(sockets: tuple[socket.socket, ...]) -> None:
    """A read stops at an urgent byte. The byte itself is dropped, as it would be without a proxy."""

    async def exchange(client: socket.socket, server: socket.socket) -> None:
        client.send(b"one")
        client.send(b"!", socket.MSG_OOB)
        client.send(b"two")
        received = b""
        while len(received) < 6:
            received += await read(server)
        assert received == b"onetwo"
        server.close()
        client.shutdown(socket.SHUT_WR)

    assert run_relay(sockets, exchange) == (None, 6, 0)


def test_slow_reader_applies_backpressure(sockets: tuple[socket.socket, ...]) -> None:
    """No data is lost once the reader catches up."""
    sent = 0

    async def exchange(client: socket.socket, server: socket.socket) -> None:
        nonlocal sent
        blocked_sends = received = 0
        while blocked_sends < 20:
            try:
                sent += client.send(bytes(1 << 16))
                blocked_sends = 0
            except BlockingIOError:
                blocked_sends += 1
            await asyncio.sleep(0.01 if blocked_sends else 0)
        client.shutdown(socket.SHUT_WR)
        while data := await read(server, 1 << 20):
            received += len(data)
        assert received == sent < 1 << 26
        server.close()

    assert run_relay(sockets, exchange) == (None, sent, 0)


def test_busy_connection_does_not_starve_other_tasks(
    sockets: tuple[socket.socket, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "CHUNK_BYTES", 100)
    iterations = 0

    async def count() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    async def exchange(client: socket.socket, server: socket.socket) -> None:
        client.send(bytes(100 * 100))
        counter_task = asyncio.create_task(count())
        received = 0
        while received < 100 * 100:
            received += len(await read(server, 1 << 20))
        counter_task.cancel()
        client.close()

    run_relay(sockets, exchange)
    assert iterations >= 100 // relay.MAX_CHUNKS_PER_CALL


def test_a_backlog_longer_than_one_turn_is_finished(sockets, monkeypatch):
    monkeypatch.setattr(relay, "CHUNK_BYTES", 100)
    monkeypatch.setattr(relay, "MAX_EVENTS", 1)

    async def exchange(client, server):
        client.send(bytes(10_000))
        server.send(bytes(10_000))
        for sock in (client, server):
            received = 0
            while received < 10_000:
                received += len(await read(sock, 1 << 20))
            assert received == 10_000
        client.close()

    run_relay(sockets, exchange)


def test_accepted_sockets_inherit_listener_options() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        configure_socket(listener)
        with socket.create_connection(listener.getsockname()):
            accepted, _ = listener.accept()
            with accepted:
                for level, option in (
                    (socket.IPPROTO_TCP, socket.TCP_NODELAY),
                    (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE),
                    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL),
                    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT),
                ):
                    assert accepted.getsockopt(level, option) == listener.getsockopt(level, option) > 0


def test_a_response_before_a_reset_survives_a_failed_upload(sockets: tuple[socket.socket, ...]) -> None:
    sockets[0].send(b"upload")
    sockets[3].send(b"413")
    close_with_reset(sockets[3])

    async def exchange(client: socket.socket, _: socket.socket) -> None:
        assert await read(client) == b"413"

    assert run_relay(sockets, exchange) == ("server: connection reset by peer", 6, 3)


def test_a_spliced_stream_keeps_every_byte_around_urgent_data(sockets: tuple[socket.socket, ...]) -> None:
    parts = [os.urandom(1 << 20) for _ in range(3)]

    async def send(client: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(client, parts[0] + parts[1])
        while not tcp_socket.is_flushed(client):
            await asyncio.sleep(0.001)
        client.send(b"!", socket.MSG_OOB)
        await loop.sock_sendall(client, parts[2])
        client.shutdown(socket.SHUT_WR)

    async def exchange(client: socket.socket, server: socket.socket) -> None:
        sender = asyncio.create_task(send(client))
        received = bytearray()
        while data := await read(server, 50_000):
            received += data
        await sender
        assert received == b"".join(parts)
        server.close()

    assert run_relay(sockets, exchange) == (None, 3 << 20, 0)


def test_a_broken_sink_leaves_nothing_in_the_shared_pipe(sockets: tuple[socket.socket, ...]) -> None:
    client, accepted, upstream, server = sockets
    with contextlib.closing(Pipe()) as pipe:
        client.send(b"secret")
        upstream.shutdown(socket.SHUT_WR)
        assert pipe.fill(accepted.fileno(), 100) == 6
        with pytest.raises(BrokenPipeError):
            pipe.drain(upstream.fileno())
        server.send(b"next")
        assert pipe.fill(upstream.fileno(), 100) == 4
        assert pipe.drain(accepted.fileno()) == b""
        assert client.recv(100) == b"next"


def test_streams_that_wait_in_pipes_get_only_their_own_data(monkeypatch):
    """There are more streams than pipes, and every other receiver resets its connection halfway."""
    monkeypatch.setattr(buffers, "LARGE_AFTER_BYTES", 0)

    async def transfer(forwarder, stack, size):
        client, accepted, upstream, server = map(stack.enter_context, (*tcp_pair(), *tcp_pair()))
        upstream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        forwarder.add(connection_from("10.0.0.1", accepted=accepted, upstream=upstream))
        payload = os.urandom(2 << 20)
        sending = asyncio.create_task(asyncio.get_running_loop().sock_sendall(client, payload))
        received = bytearray()
        while len(received) < size:
            received += await read(server, 1 << 15)
        assert payload.startswith(received)
        sending.cancel()
        close_with_reset(server)

    def count_files():
        return len(os.listdir("/proc/self/fd"))

    async def run():
        at_start = count_files()
        forwarder = Relay(lambda connection, _: forwarder.remove(connection))
        without_spares = count_files()
        with contextlib.ExitStack() as stack:
            sizes = [1 << 19, 2 << 20] * MAX_SPARE_PIPES
            await asyncio.wait_for(asyncio.gather(*(transfer(forwarder, stack, size) for size in sizes)), 60)
        assert count_files() == without_spares + 2 * MAX_SPARE_PIPES
        forwarder.close()
        assert count_files() == at_start

    gc.collect()  # other tests' garbage may hold files
    asyncio.run(run())


def test_only_a_few_streams_have_huge_buffers_at_a_time(sockets):
    *sources, sink = sockets
    sizes = buffers.Buffers()

    def grow(source):
        sizes.resize(source, sink, buffers.HUGE_AFTER_BYTES, is_local=True)
        return sink.getsockopt(socket.IPPROTO_TCP, buffers.TCP_NOTSENT_LOWAT)

    assert set(map(grow, sources)) == {buffers.LARGE.unsent}
    assert list(map(grow, sources)) == [buffers.HUGE.unsent, buffers.HUGE.unsent, buffers.LARGE.unsent]
    sizes.large_sources.remove(sources[0])
    assert grow(sources[2]) == buffers.HUGE.unsent
