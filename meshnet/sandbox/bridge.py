"""Wrap a connection that needs extra processing, such as TLS, so that the proxy can use it like a plain TCP socket."""

from __future__ import annotations

import asyncio
import socket

from meshnet.sidecar.connections import reset_on_close

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from typing import Any

    Copier = Callable[[socket.socket], Coroutine[Any, Any, None]]

CHUNK_BYTES = 65536

BACKGROUND_TASKS: set[asyncio.Task[None]] = set()
"""Keeps the tasks alive, because the event loop holds only weak references to them."""


def open_bridge(upstream: socket.socket, send: Copier, receive: Copier) -> socket.socket:
    """Return a plain socket that is linked to ``upstream`` by two background tasks.

    The socket is one end of a loopback TCP connection. ``send`` copies data from the other end to ``upstream``, and
    ``receive`` copies data back. When both finish, ``upstream`` is closed. If either fails, the caller sees a TCP
    reset.
    """
    caller_end, bridge_end = _tcp_pair()

    async def copy_both_ways() -> None:
        with bridge_end, upstream:
            try:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(send(bridge_end))
                    tasks.create_task(receive(bridge_end))
            except* OSError:
                reset_on_close(bridge_end)
                reset_on_close(upstream)

    task = asyncio.create_task(copy_both_ways())
    BACKGROUND_TASKS.add(task)
    task.add_done_callback(BACKGROUND_TASKS.discard)
    return caller_end


def _tcp_pair() -> tuple[socket.socket, socket.socket]:
    """Return two sockets connected over loopback. Raises ConnectionError if another program connects first."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        caller_end = socket.create_connection(listener.getsockname())
        bridge_end, peer = listener.accept()
    for sock in (caller_end, bridge_end):
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if peer != caller_end.getsockname():
        caller_end.close()
        bridge_end.close()
        raise ConnectionError("another program connected to meshnet's internal loopback port; retry the connection")
    return caller_end, bridge_end
