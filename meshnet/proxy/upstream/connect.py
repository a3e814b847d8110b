"""Connect to a host outside the sandbox, directly or through an upstream proxy."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import chain, zip_longest
from typing import Any

from meshnet.core.model.errors import NotAllowed, TunnelForbidden
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.dns.lookup import CachingResolver
from meshnet.proxy.original_destination import endpoint_from_sockaddr
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.connections import reset_on_close
from meshnet.proxy.upstream.http_tunnel import open_http_tunnel
from meshnet.proxy.upstream.socks_tunnel import open_socks_tunnel
from meshnet.proxy.upstream.tls_tunnel import open_tls_tunnel
from meshnet.proxy.way_out import OWN_WAY, WayOut

ATTEMPT_DELAY_SECONDS = 0.25
"""The Happy Eyeballs connection attempt delay (RFC 8305 section 5)."""

HTTP_PORT = 80
"""A proxy that refuses CONNECT to this port usually accepts plain HTTP requests instead."""

_PROXY_ADDRESSES = CachingResolver()


async def connect(
    proxy: ProxyAddress | None,
    host: str,
    port: int,
    addresses: Sequence[str],
    timeout: float,
    on_failure: Callable[[OSError], object] | None = None,
    way: WayOut = OWN_WAY,
    may_name: Callable[[str], bool] | None = None,
) -> socket.socket:
    """Return a non-blocking TCP socket connected to the destination.

    With a proxy, ``host`` (a name or IP address) is sent to the proxy. Without one, ``addresses`` are tried directly.
    Raises TimeoutError or ConnectionError with the reason, prefixed by the proxy's URL if there is one.
    ``on_failure`` gets an error of the proxy that shows only after this has returned. ``may_name`` says whether the
    rules send a name through the same proxy, for a plain HTTP request to an address.
    """
    async with described(proxy, timeout):
        if proxy is None:
            return await connect_to_any(addresses, port, way)
        return await _connect_through_proxy(proxy, host, port, on_failure, way, may_name)


def sockets_needed(proxy: ProxyAddress | None, port: int, addresses: Sequence[str]) -> int:
    """Return how many sockets ``connect`` may hold at once. TLS and plain HTTP each add the two of a bridge."""
    if proxy is None:
        return max(1, len(addresses))
    bridges = (proxy.scheme == "https") + (proxy.scheme != "socks5" and port == HTTP_PORT)
    return 1 + 2 * bridges


@contextlib.asynccontextmanager
async def described(proxy: ProxyAddress | None, timeout: float) -> AsyncIterator[None]:
    """Limit the time of an attempt to connect, and raise its errors ``with_description``."""
    try:
        async with asyncio.timeout(timeout):
            yield
    except (OSError, EOFError) as error:
        raise with_description(error, proxy, timeout) from error


def with_description(error: OSError | EOFError, proxy: ProxyAddress | None, timeout: float) -> OSError:
    """Return an error for the user. Its cause is the original, which is a TunnelRefused if the proxy works."""
    prefix = f"{proxy}: " if proxy else ""
    result: OSError = ConnectionError(f"{prefix}{_describe_error(error)}")
    if isinstance(error, TimeoutError):
        result = TimeoutError(f"{prefix}connection timed out after {timeout:g} s")
    result.__cause__ = error
    return result


async def connect_to_any(addresses: Sequence[str], port: int, way: WayOut = OWN_WAY) -> socket.socket:
    """Start staggered connection attempts to ``addresses``, and return the first socket that connects.

    Raises ConnectionError, listing the distinct reasons, if they all fail, or NotAllowed if ``way`` refuses all.
    """
    if len(addresses) == 1:  # the tasks would cost more than the rest of the connection
        try:
            return await _connect_to(addresses[0], port, way)
        except OSError as failure:
            raise ConnectionError(_describe_error(failure)) from None
    untried = _alternate_families(addresses)
    attempts: set[asyncio.Task[socket.socket]] = set()
    reasons: dict[str, None] = {}  # ordered set
    refusal: NotAllowed | None = None
    try:
        while untried or attempts:
            if untried:
                attempts.add(asyncio.create_task(_connect_to(untried.pop(0), port, way)))
            delay = ATTEMPT_DELAY_SECONDS if untried else None
            done, _ = await asyncio.wait(attempts, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempts.remove(attempt)
                error = attempt.exception()
                if error is None:
                    return attempt.result()
                if isinstance(error, NotAllowed):
                    refusal = error
                else:
                    reasons[_describe_error(error)] = None
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)
    if refusal and not reasons:
        raise refusal
    raise ConnectionError(", ".join(reasons) or "the host has no IP address")


async def _connect_to(address: str, port: int, way: WayOut) -> socket.socket:
    sockaddr: Any = socket.getaddrinfo(
        address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    )[0][4]
    sock = way.socket(socket.SOCK_STREAM, endpoint_from_sockaddr(sockaddr))
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await tcp_socket.connect(sock, sockaddr)
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect_through_proxy(
    proxy: ProxyAddress,
    host: str,
    port: int,
    on_failure: Callable[[OSError], object] | None,
    way: WayOut,
    may_name: Callable[[str], bool] | None,
) -> socket.socket:
    """Open a tunnel through the proxy. If the proxy forbids CONNECT to port 80, fall back to plain HTTP."""
    tunnel = await connect_to_proxy(proxy, way)
    open_tunnel = open_socks_tunnel if proxy.scheme == "socks5" else open_http_tunnel
    try:
        await open_tunnel(tunnel, proxy, host, port)
        return tunnel
    except BaseException as error:
        reset_on_close(tunnel)  # a normal close would wait for the proxy to close its side
        tunnel.close()
        if not isinstance(error, TunnelForbidden) or port != HTTP_PORT:
            raise
    # h11 is slow to import, so ``run`` preloads this only for an HTTP proxy.
    from meshnet.proxy.upstream.plain_http import forward_request

    return forward_request(await connect_to_proxy(proxy, way), proxy, host, port, on_failure, may_name)


async def proxy_addresses(proxy: ProxyAddress, way: WayOut) -> tuple[str, ...]:
    """Return the addresses of the proxy's host. Raises OSError."""
    return await _PROXY_ADDRESSES.resolve(proxy.host, way if way.confinement else OWN_WAY)


async def connect_to_proxy(proxy: ProxyAddress, way: WayOut = OWN_WAY) -> socket.socket:
    """Return a plain socket connected to the proxy. For an https proxy, TLS is handled in the background."""
    addresses = await proxy_addresses(proxy, way)
    sock = await connect_to_any(addresses, proxy.port, way)
    if proxy.scheme != "https":
        return sock
    try:
        return await open_tls_tunnel(sock, proxy.host)
    except BaseException:
        sock.close()
        raise


def _alternate_families(addresses: Sequence[str]) -> list[str]:
    """Interleave IPv4 and IPv6 addresses, so that both are tried early in case one of the two does not work."""
    ipv4 = [address for address in addresses if ":" not in address]
    ipv6 = [address for address in addresses if ":" in address]
    starts_with_ipv6 = addresses and ":" in addresses[0]
    preferred, fallback = (ipv6, ipv4) if starts_with_ipv6 else (ipv4, ipv6)
    return [address for address in chain(*zip_longest(preferred, fallback)) if address]


def _describe_error(error: BaseException) -> str:
    code = getattr(error, "errno", None)
    return os.strerror(code).lower() if code and code > 0 else str(error)


def _close_unused(attempt: asyncio.Task[socket.socket]) -> None:
    """Close the socket of an attempt that connected but is no longer needed."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
