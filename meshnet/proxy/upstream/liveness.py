"""Find out whether an upstream proxy answers, and whether requests get through it."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct

from meshnet.core.model.errors import TunnelForbidden, TunnelRefused
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.upstream.connect import HTTP_PORT, connect_to_proxy, described
from meshnet.proxy.upstream.http_tunnel import (
    END_OF_HEADERS,
    GATEWAY_ERROR,
    auth_headers,
    open_http_tunnel,
    receive_head,
)
from meshnet.proxy.upstream.reach import Site
from meshnet.proxy.upstream.socks_tunnel import open_socks_tunnel
from meshnet.proxy.upstream_failures import SiteUnreachable
from meshnet.proxy.way_out import WayOut

NOWHERE = ("0.0.0.0", 0)  # noqa: S104
"""Nothing can listen on port 0, so an upstream that works refuses it at once."""

NO_SUCH_SITE = ("meshnet.invalid", 443)
"""An HTTP proxy may refuse port 0 before it looks at the credentials."""

BYTES_RECEIVED = struct.Struct("=128xQ")
"""``tcpi_bytes_received`` in ``struct tcp_info``."""


async def check_upstream(proxy: ProxyAddress, way: WayOut, timeout: float, *, checks_login: bool = False) -> None:
    """Return if the proxy answers a request. Raises NotAllowed, or OSError like ``connect``."""
    async with described(proxy, timeout):
        with await connect_to_proxy(proxy, way) as sock, contextlib.suppress(TunnelRefused):
            if proxy.scheme == "socks5":
                await _ask_socks(sock, proxy)
            else:
                await open_http_tunnel(sock, proxy, *(NO_SUCH_SITE if checks_login else NOWHERE))


async def check_site(proxy: ProxyAddress, way: WayOut, site: Site, timeout: float, hold_seconds: float) -> None:
    """Return if the proxy connects to a site, and then sends data or keeps the connection for ``hold_seconds``.

    Raises NotAllowed, or OSError like ``connect``.
    """
    open_tunnel = open_socks_tunnel if proxy.scheme == "socks5" else open_http_tunnel
    async with described(proxy, timeout + hold_seconds):
        try:
            with await connect_to_proxy(proxy, way) as sock:
                await open_tunnel(sock, proxy, site.host, site.port)
                await _hold(sock, hold_seconds)
        except TunnelForbidden:
            if site.port != HTTP_PORT:
                raise
            await _ask_without_tunnel(proxy, way, site)


async def _hold(tunnel: socket.socket, seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            if not await tcp_socket.receive(tunnel, 1):
                raise SiteUnreachable("the proxy reported success, and then closed the connection")


async def _ask_without_tunnel(proxy: ProxyAddress, way: WayOut, site: Site) -> None:
    target = join_host_port(site.host, site.port).encode()
    # Unlike the answer to GET or HEAD, this one never comes from the proxy's cache.
    lines = [b"OPTIONS http://%s/ HTTP/1.1" % target, b"Host: " + target, b"Connection: close", *auth_headers(proxy)]
    with await connect_to_proxy(proxy, way) as sock:
        await tcp_socket.send(sock, b"\r\n".join(lines) + END_OF_HEADERS)
        if status := GATEWAY_ERROR.match(await receive_head(sock)):
            raise SiteUnreachable(f"the proxy answered {status[0].decode()}")


async def _ask_socks(sock: socket.socket, proxy: ProxyAddress) -> None:
    """A greeting isn't enough, because ``ssh -D`` answers it even when its link is dead."""
    try:
        await open_socks_tunnel(sock, proxy, *NOWHERE)
    except (EOFError, ConnectionResetError):
        if not _has_received_data(sock):  # after the greeting, this is how `ssh -D` refuses a destination
            raise


def _has_received_data(sock: socket.socket) -> bool:
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
    count: int = BYTES_RECEIVED.unpack(info)[0]
    return count > 1  # the FIN counts as one
