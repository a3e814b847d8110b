"""Connect through an HTTP proxy with CONNECT (RFC 9110 section 9.3.6)."""

from __future__ import annotations

import asyncio
import base64
import re
import socket

from meshnet.core.model.errors import TunnelForbidden, TunnelRefused
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.core.model.text import printable
from meshnet.proxy.receive import wait_readable
from meshnet.proxy.upstream_failures import (
    LoginFailed,
    SiteUnreachable,
    WrongProtocol,
)

MAX_HEAD_BYTES = 1 << 16
END_OF_HEADERS = b"\r\n\r\n"
HEAD_END = re.compile(rb"\n\r?\n")
"""A recipient may take a bare line feed for the end of a line (RFC 9112 section 2.2)."""

STATUS_LINE = re.compile(rb"HTTP/1\.\d ++\d{3}\s")
INTERIM_STATUS = re.compile(rb"HTTP/1\.[01] 1(?!01)\d\d(?!\S)")
GATEWAY_ERROR = re.compile(rb"HTTP/1\.[01] 50[0234]")
"""What a proxy answers to a plain request if it can't reach the site. tinyproxy uses 500."""

CHALLENGES = re.compile(rb"\nproxy-authenticate:([^\r\n]*)", re.IGNORECASE)
QUOTED = re.compile(rb'"(?:[^"\\]|\\.)*+"?')
SCHEME = re.compile(rb"(?:^|,)\s*+([\w-]++)(?!\s*[=*])")


async def open_http_tunnel(tunnel: socket.socket, proxy: ProxyAddress, host: str, port: int) -> None:
    """Send a CONNECT request for ``host`` and ``port`` over ``tunnel``, and wait for the proxy to accept it.

    Raises TunnelForbidden if the proxy forbids the request (403 or 405), and another OSError for other failures.
    """
    target = join_host_port(host, port)
    lines = [f"CONNECT {target} HTTP/1.1".encode(), f"Host: {target}".encode(), *auth_headers(proxy)]
    await asyncio.get_running_loop().sock_sendall(tunnel, b"\r\n".join(lines) + END_OF_HEADERS)
    await wait_readable(tunnel)
    if not tunnel.recv(1, socket.MSG_PEEK):
        raise ConnectionResetError("the proxy hung up without an answer (a SOCKS server's URL starts with socks5://)")
    while INTERIM_STATUS.match(head := await receive_head(tunnel)):
        pass
    status_line = head.splitlines()[0].decode("latin-1")
    status = status_line.partition(" ")[2].lstrip(" ")
    if not STATUS_LINE.match(head):
        raise WrongProtocol(f"the proxy's reply is not HTTP (check the scheme and port in {proxy.hints.url})")
    if status.startswith("2"):
        return
    refusal = f"the proxy refused CONNECT {target}: {printable(status)}"
    if status.startswith(("407", "401")):  # tinyproxy answers a wrong password with 401
        raise LoginFailed(f"{refusal} ({login_advice(proxy, head)})")
    if status.startswith(("403", "405")):
        advice = "" if port == 443 else " (many proxies allow CONNECT to port 443 only)"
        raise TunnelForbidden(refusal + advice)
    if status.startswith("5"):
        raise SiteUnreachable(refusal)
    raise TunnelRefused(refusal)


def login_advice(proxy: ProxyAddress, head: bytes = b"") -> str:
    """Say what to do about a response with status 407."""
    challenges = QUOTED.sub(b"", b",".join(CHALLENGES.findall(head)))
    schemes = [scheme.decode() for scheme in SCHEME.findall(challenges)]
    if schemes and "basic" not in map(str.lower, schemes):
        offered = printable(" or ".join(schemes))
        return f"it needs {offered} authentication, and meshnet has only Basic; use a local proxy that logs in"
    return "wrong user name or password" if proxy.user else proxy.hints.login


def auth_headers(proxy: ProxyAddress) -> list[bytes]:
    """Return a list with the Proxy-Authorization header line, or an empty list if there are no credentials."""
    if not proxy.user and not proxy.password:
        return []
    return [b"Proxy-Authorization: Basic " + base64.b64encode(f"{proxy.user}:{proxy.password}".encode())]


async def receive_head(source: socket.socket) -> bytes:
    """Read an HTTP start line and headers, leaving any later data in the socket.

    Raises ConnectionError if the connection closes first or the headers are too large.
    """
    head = b""
    while len(head) < MAX_HEAD_BYTES:
        await wait_readable(source)
        peeked = source.recv(MAX_HEAD_BYTES - len(head), socket.MSG_PEEK)
        if not peeked:
            raise ConnectionError("connection closed before the end of the HTTP headers")
        if end := HEAD_END.search(head + peeked):
            return head + source.recv(end.end() - len(head))
        head += source.recv(len(peeked))
    raise ConnectionError(f"HTTP headers too large (more than {MAX_HEAD_BYTES} bytes)")
