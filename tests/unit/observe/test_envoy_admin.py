"""Fetching from an admin port that succeeds, returns an error, or sends too much."""

from __future__ import annotations

import socket
import threading
from typing import TYPE_CHECKING

import pytest

from meshnet.observe import envoy_admin
from meshnet.observe.envoy_admin import fetch_config_dump
from tests.scratch import scratch as scratch

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import Namespace

OK_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"
NOT_FOUND = b"HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno"
TOO_LARGE = b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 4096


@pytest.mark.parametrize(
    ("response", "expected"), [(OK_RESPONSE, "{}"), (NOT_FOUND, ""), (TOO_LARGE, ""), (b"no HTTP", "")]
)
def test_response_handling(
    monkeypatch: pytest.MonkeyPatch, scratch: Callable[[], Namespace], response: bytes, expected: str
) -> None:
    monkeypatch.setattr(envoy_admin, "MAX_RESPONSE_BYTES", 1000)
    namespace = scratch()
    with namespace.entered():
        listener = socket.create_server(("127.0.0.1", 15000))

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(response)

    with listener:
        server = threading.Thread(target=serve)
        server.start()
        assert fetch_config_dump(namespace, [15000]) == expected
        server.join(10)


def test_closed_port(scratch: Callable[[], Namespace]) -> None:
    assert fetch_config_dump(scratch(), [15000, 9901]) == ""
