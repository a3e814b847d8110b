"""Connect through a SOCKS5 proxy (RFC 1928, RFC 1929)."""

from __future__ import annotations

import asyncio
import socket

from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.sandbox.gateway.proxy_address import ProxyAddress, join_host_port
from meshnet.sandbox.gateway.receive import receive_exactly

VERSION, CONNECT, RESERVED, SUCCESS = 5, 1, 0, 0
PASSWORD_AUTH_VERSION = b"\1"
PORT_BYTES = 2
AUTH_NONE, AUTH_PASSWORD = 0, 2
IPV4, DOMAIN_NAME, IPV6 = 1, 3, 4

REPLY_ERRORS = {
    1: "general failure",
    2: "not allowed by the proxy's rules",
    3: "network unreachable",
    4: "host unreachable",
    5: "connection refused",
    6: "timed out (TTL expired)",
    7: "CONNECT command not supported",
    8: "address type not supported",
}


async def open_socks_tunnel(tunnel: socket.socket, proxy: ProxyAddress, host: str, port: int) -> None:
    """Perform the SOCKS5 handshake on ``tunnel`` to connect to ``host``. The proxy resolves host names.

    Raises OSError if the proxy refuses, and EOFError if it closes the connection.
    """
    loop = asyncio.get_running_loop()
    methods = bytes((AUTH_NONE, AUTH_PASSWORD) if proxy.user else (AUTH_NONE,))
    await loop.sock_sendall(tunnel, bytes((VERSION, len(methods))) + methods)
    version, method = await receive_exactly(tunnel, 2)
    if version != VERSION:
        raise ConnectionError("the proxy's reply is not SOCKS5 (check the scheme and port in --proxy)")
    if method == AUTH_PASSWORD and proxy.user:
        credentials = _length_prefixed(proxy.user) + _length_prefixed(proxy.password)
        await loop.sock_sendall(tunnel, PASSWORD_AUTH_VERSION + credentials)
        _, auth_status = await receive_exactly(tunnel, 2)
        if auth_status != SUCCESS:
            raise ConnectionRefusedError("proxy authentication failed: wrong user name or password")
    elif method != AUTH_NONE:
        if proxy.user:
            raise ConnectionRefusedError("the proxy does not support password authentication")
        raise ConnectionRefusedError("the proxy requires authentication: add user:password@ to the --proxy URL")
    request = bytes((VERSION, CONNECT, RESERVED)) + _encode_address(host) + port.to_bytes(PORT_BYTES, "big")
    await loop.sock_sendall(tunnel, request)
    version, reply, _, address_type = await receive_exactly(tunnel, 4)
    if version != VERSION or reply != SUCCESS:
        reason = REPLY_ERRORS.get(reply, f"unknown error {reply}")
        raise ConnectionRefusedError(f"cannot connect to {join_host_port(host, port)}: {reason}")
    # Skip the rest of the reply: the proxy's bound address and port.
    if address_type == DOMAIN_NAME:
        (address_size,) = await receive_exactly(tunnel, 1)
    else:
        address_size = 16 if address_type == IPV6 else 4
    await receive_exactly(tunnel, address_size + PORT_BYTES)


def _encode_address(host: str) -> bytes:
    """Encode a host name or IP address as a SOCKS5 address type followed by the address."""
    try:
        family, address = parse_address(host)
    except InvalidValue:
        return bytes((DOMAIN_NAME,)) + _length_prefixed(host)
    return bytes((IPV4 if family == 4 else IPV6,)) + address.to_bytes(ADDRESS_BITS[family] // 8, "big")


def _length_prefixed(text: str) -> bytes:
    content = text.encode()
    return bytes((len(content),)) + content
