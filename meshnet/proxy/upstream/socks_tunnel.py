"""Connect through a SOCKS5 proxy."""

from __future__ import annotations

import asyncio
import socket

from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.receive import receive_exactly
from meshnet.proxy.upstream_failures import ClosedAfterGreeting
from meshnet.proxy.wire import socks


async def open_socks_tunnel(tunnel: socket.socket, proxy: ProxyAddress, host: str, port: int) -> None:
    """Perform the SOCKS5 handshake on ``tunnel`` to connect to ``host``. The proxy resolves host names.

    Raises OSError if the proxy refuses, and EOFError if it closes the connection.
    """
    await run_handshake(tunnel, start_handshake(proxy, host, port))


def start_handshake(proxy: ProxyAddress, host: str, port: int, command: int = socks.CONNECT) -> socks.Handshake:
    return socks.handshake(host, port, proxy.user, proxy.password, command=command, hints=proxy.hints)


async def run_handshake(tunnel: socket.socket, steps: socks.Handshake) -> tuple[str, int] | None:
    """Exchange the messages of a handshake, and return its result. Raises OSError or EOFError."""
    loop = asyncio.get_running_loop()
    message, reply_size = next(steps)
    is_greeted = False
    while True:
        if message:
            await loop.sock_sendall(tunnel, message)
        try:
            reply = await receive_exactly(tunnel, reply_size)
        except EOFError as error:
            if is_greeted:
                raise ClosedAfterGreeting(str(error)) from None
            raise
        is_greeted = True
        try:
            message, reply_size = steps.send(reply)
        except StopIteration as end:
            result: tuple[str, int] | None = end.value
            return result
