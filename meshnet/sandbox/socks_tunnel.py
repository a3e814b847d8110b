"""Connecting through a SOCKS5 proxy (RFC 1928, RFC 1929)."""

from __future__ import annotations

import asyncio

from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.sandbox.proxy_address import host_and_port
from meshnet.sandbox.receive import receive_exactly

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket

    from meshnet.sandbox.proxy_address import ProxyAddress

VERSION, CONNECT = 5, 1
OPEN, PASSWORD = 0, 2
IPV4, NAME, IPV6 = 1, 3, 4

REPLIES = {
    1: "general failure",
    2: "not allowed by its rules",
    3: "network unreachable",
    4: "host unreachable",
    5: "connection refused",
    6: "no answer in time (TTL expired)",
    7: "it has no CONNECT",
    8: "it has no such addresses",
}


async def open_socks_tunnel(tunnel: socket.socket, proxy: ProxyAddress, host: str, port: int) -> None:
    """Have the proxy on the other end connect to a host; it looks a name up itself. Errors: OSError, EOFError."""
    loop = asyncio.get_running_loop()
    methods = bytes((OPEN, PASSWORD) if proxy.user else (OPEN,))
    await loop.sock_sendall(tunnel, bytes((VERSION, len(methods))) + methods)
    version, method = await receive_exactly(tunnel, 2)
    if version != VERSION:
        raise ConnectionError("the answer is not SOCKS5")
    if method == PASSWORD and proxy.user:
        await loop.sock_sendall(tunnel, b"\1" + _counted(proxy.user) + _counted(proxy.password))
        if (await receive_exactly(tunnel, 2))[1] != 0:
            raise ConnectionRefusedError("wrong user or password")
    elif method != OPEN:
        advice = "accepts no password" if proxy.user else "needs a user and a password in --proxy"
        raise ConnectionRefusedError(advice)
    await loop.sock_sendall(tunnel, bytes((VERSION, CONNECT, 0)) + _destination(host) + port.to_bytes(2, "big"))
    version, reply, _, kind = await receive_exactly(tunnel, 4)
    if version != VERSION or reply != 0:
        reason = REPLIES.get(reply, f"unknown error {reply}")
        raise ConnectionRefusedError(f"can't connect to {host_and_port(host, port)}: {reason}")
    # The address that the proxy uses comes before the first byte of the host.
    length = (await receive_exactly(tunnel, 1))[0] if kind == NAME else ADDRESS_BITS[6 if kind == IPV6 else 4] // 8
    await receive_exactly(tunnel, length + 2)


def _destination(host: str) -> bytes:
    try:
        family, address = parse_address(host)
    except InvalidValue:
        return bytes((NAME,)) + _counted(host)
    return bytes((IPV4 if family == 4 else IPV6,)) + address.to_bytes(ADDRESS_BITS[family] // 8, "big")


def _counted(text: str) -> bytes:
    content = text.encode()
    return bytes((len(content),)) + content
