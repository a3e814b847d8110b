from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.errors import AmbiguousHello, IncompleteHello
from meshnet.sandbox.tls import LARGEST_HELLO, LARGEST_RECORD, receive_start, server_name


def sized(content: bytes, width: int = 2) -> bytes:
    return len(content).to_bytes(width, "big") + content


def names(*entries: bytes, kind: bytes = b"\0") -> bytes:
    """The extension with names of a server."""
    return b"\0\0" + sized(sized(b"".join(kind + sized(entry) for entry in entries)))


def message(*extensions: bytes) -> bytes:
    """A ClientHello with GREASE in its ciphers (RFC 8701)."""
    body = b"\3\3" + bytes(32) + sized(bytes(32), 1) + sized(b"\x0a\x0a\x13\1") + sized(b"\0", 1)
    return b"\1" + sized(body + (sized(b"".join(extensions)) if extensions else b""), 3)


def records(content: bytes, size: int = LARGEST_RECORD) -> bytes:
    return b"".join(b"\x16\3\1" + sized(content[start : start + size]) for start in range(0, len(content), size))


GREASE = b"\x3a\x3a" + sized(b"")
KEY = b"\0\x33" + sized(bytes(1200))


def hello_of_openssl(name: str | None) -> bytes:
    context = ssl.create_default_context()
    context.check_hostname = False
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=name).do_handshake()
    return sent.read()


@pytest.mark.parametrize("name", ["a.example", "xn--bcher-kva.example", None])
def test_a_real_client(name: str | None) -> None:
    assert server_name(hello_of_openssl(name)) == name


@pytest.mark.parametrize(
    ("extensions", "name"),
    [
        ((), None),
        ((GREASE,), None),
        ((GREASE, KEY, names(b"A.example.")), "a.example"),
        ((names(b"10.0.0.1"),), "10.0.0.1"),
    ],
)
def test_extensions(extensions: tuple[bytes, ...], name: str | None) -> None:
    assert server_name(records(message(*extensions))) == name


@pytest.mark.parametrize(
    "extensions",
    [
        (names(b"a.example"), names(b"b.example")),
        (names(b"a.example", b"b.example"),),
        (names(),),
        (names(b"a.example", kind=b"\1"),),
        (names(b"a.example:443"),),
        (names(b"a\r\nb"),),
        (names(b"\xff"),),
        (b"\0\0" + sized(b""),),
        (b"\0\0" + sized(sized(b"\0" + sized(b"a.example")) + b"more"),),
        (b"\0\0\xff\xff",),
    ],
)
def test_names_that_servers_read_differently(extensions: tuple[bytes, ...]) -> None:
    with pytest.raises(AmbiguousHello):
        server_name(records(message(*extensions)))


@given(st.integers(1, 2000), st.data())
def test_any_start_of_a_hello_says_how_much_is_missing(size: int, data: st.DataObject) -> None:
    hello = message(KEY, KEY, names(b"a.example"))
    whole = records(hello, max(size, len(hello) // 60))
    assert server_name(whole + b"more") == "a.example"
    start = data.draw(st.integers(0, len(whole) - 1))
    with pytest.raises(IncompleteHello) as caught:
        server_name(whole[:start])
    assert start < caught.value.needed <= len(whole)


@pytest.mark.parametrize(
    "data", [b"G", b"SSH-2.0", b"\x80\x2e\1", b"\x16\x10", b"\x17\0\0\0\1a", b"\x16\0\xff\5\x0fmine"]
)
def test_other_first_bytes(data: bytes) -> None:
    assert server_name(data) is None


HELLO = records(message(names(b"a.example")))


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\3\1\0\0" + HELLO, b"\x15\3\1\0\2\1\x5a" + HELLO, b"\x15\1\1\0\2\1\x5a" + HELLO,
        b"\x14\3\1\0\1\1" + HELLO, b"\x16\3\1\xff\xff", records(b"\2" + message()[1:]),
        b"\x16\3\1\0\4\1\1\0\0", records(message(KEY), 1),
        HELLO[:3] + sized(HELLO[5:9]) + b"\x15\3\1\0\2\1\x5a" + HELLO[:3] + sized(HELLO[9:]),
        records(b"\1" + sized(b"\3\3" + bytes(32) + b"\xff", 3)), records(b"\1" + sized(b"", 3)),
        records(b"\1" + sized(message()[4:] + sized(b"") + b"more", 3)),
    ],
)  # fmt: skip
def test_first_bytes_that_servers_read_differently(data: bytes) -> None:
    with pytest.raises(AmbiguousHello):
        server_name(data)


def test_the_version_of_a_record_is_no_matter() -> None:
    assert server_name(b"\x16\5\1" + HELLO[3:]) == "a.example"


@given(st.binary(max_size=200), st.binary(max_size=100))
def test_hostile_bytes(data: bytes, extensions: bytes) -> None:
    for start in (data, records(b"\1" + sized(data, 3)), records(message(extensions))):
        try:
            server_name(start)
        except AmbiguousHello:
            pass
        except IncompleteHello as error:
            assert len(start) < error.needed < LARGEST_HELLO


@pytest.fixture
def connections() -> Iterator[tuple[socket.socket, ...]]:
    """The client, the proxy's two sockets, and the server."""
    pairs = []
    for _ in range(2):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            pairs += [socket.create_connection(listener.getsockname()), listener.accept()[0]]
    client, accepted, upstream, server = pairs
    for item in (accepted, upstream):
        item.setblocking(False)
    yield client, accepted, upstream, server
    for item in pairs:
        item.close()


def test_a_hello_is_taken_as_a_whole(connections: tuple[socket.socket, ...]) -> None:
    """Without the urgent byte in it, which no read returns and so no server gets."""
    client, accepted, upstream, _ = connections
    hello = records(message(*[KEY] * 50, names(b"a.example")))

    async def run() -> None:
        waiting = asyncio.create_task(receive_start(accepted, upstream))
        for start in range(0, len(hello), 500):
            client.sendall(hello[start : start + 500])
            if start == 1000:
                client.send(b"!", socket.MSG_OOB)
            await asyncio.sleep(0.001)
        assert await waiting == hello

    asyncio.run(run())


def test_others_than_tls_clients(connections: tuple[socket.socket, ...]) -> None:
    client, accepted, upstream, server = connections

    async def run() -> None:
        client.sendall(b"GET /")
        assert await receive_start(accepted, upstream) == b"GET /"
        client.sendall(b"\x16\3\1\0\0more")
        assert await receive_start(accepted, upstream) == b"\x16\3\1\0\0more"
        server.sendall(b"220 mail.example")
        assert await receive_start(accepted, upstream) == b""
        client.sendall(HELLO[:20])
        assert await receive_start(accepted, upstream) == HELLO[:20]
        upstream.recv(100)
        client.shutdown(socket.SHUT_WR)
        assert await receive_start(accepted, upstream) == b""

    asyncio.run(run())
