"""Send plain HTTP through a proxy that forbids CONNECT to port 80, using an absolute URL (RFC 9112 section 3.2.2).

Only one request is forwarded per connection, because a second one could name any host and bypass the access rules. To
prevent request smuggling, the headers are parsed and rebuilt, and the body's length must be unambiguous.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable

from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.tcp import tcp_socket
from meshnet.proxy.tcp.bridge import CHUNK_BYTES, open_bridge
from meshnet.proxy.upstream.http_tunnel import (
    END_OF_HEADERS,
    GATEWAY_ERROR,
    INTERIM_STATUS,
    MAX_HEAD_BYTES,
    auth_headers,
    login_advice,
    receive_head,
)
from meshnet.proxy.upstream_failures import (
    LoginFailed,
    SiteUnreachable,
)
from meshnet.proxy.wire.http import RequestBody
from meshnet.proxy.wire.request_hosts import host_name
from meshnet.proxy.wire.socks import is_name

TOKEN_CHARS = frozenset(b"!#$%&'*+-.^_`|~0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ")
PATH_CHARS = frozenset(range(0x21, 0x7F))
HEADER_VALUE_CHARS = frozenset(range(0x20, 0x100)) - {0x7F} | {0x09}

DROPPED_HEADERS = (b"host", b"connection", b"proxy-connection", b"keep-alive", b"upgrade", b"proxy-authorization")

MAX_LENGTH_DIGITS = 18

LOGIN_STATUS = re.compile(rb"HTTP/1\.[01] 407")
KEEP_ALIVE_HEADER = re.compile(rb"\r\n(?:connection|keep-alive):[^\r\n]*", re.IGNORECASE)

BAD_REQUEST_HEAD = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"


def forward_request(
    proxy_socket: socket.socket,
    proxy: ProxyAddress,
    host: str,
    port: int,
    on_failure: Callable[[OSError], object] | None = None,
    may_name: Callable[[str], bool] | None = None,
) -> socket.socket:
    """Return a socket that forwards one HTTP request to ``host`` via the proxy. Takes ownership of ``proxy_socket``.

    ``on_failure`` is called if the proxy refuses the credentials or misses the site, which only its response shows.
    """

    async def send_request(client: socket.socket) -> None:
        try:
            head, _ = rewrite_head(await receive_head(client), proxy, host, port, may_name)
        except ValueError as error:
            await tcp_socket.send(client, BAD_REQUEST_HEAD + f"meshnet: {error}\n".encode())
            proxy_socket.shutdown(socket.SHUT_RDWR)
        else:
            await tcp_socket.send(proxy_socket, head)
            await _send_body(RequestBody(head), client, proxy_socket)
        while await tcp_socket.receive(client, CHUNK_BYTES):
            pass  # discard further requests: after "Connection: close" the client retries them on a new connection

    async def relay_response(client: socket.socket) -> None:
        start = await _relay_response_head(proxy_socket, client)
        if LOGIN_STATUS.match(start) and on_failure:
            advice = login_advice(proxy, start.partition(END_OF_HEADERS)[0])
            on_failure(LoginFailed(f"{proxy}: the proxy answered with status 407 ({advice})"))
        elif GATEWAY_ERROR.match(start) and on_failure:
            on_failure(SiteUnreachable(f"{proxy}: the proxy answered with a server error"))
        while data := await tcp_socket.receive(proxy_socket, CHUNK_BYTES):
            await tcp_socket.send(client, data)
        client.shutdown(socket.SHUT_WR)

    return open_bridge(proxy_socket, send_request, relay_response)


async def _relay_response_head(proxy_socket: socket.socket, client: socket.socket) -> bytes:
    """Relay and return the start of the response, with "Connection: close".

    tinyproxy omits it, and the client's next request would be lost.
    """
    pending = b""
    while b"HTTP/1.".startswith(pending[:7]):
        head, end, rest = pending.partition(END_OF_HEADERS)
        if b"\n" in head.replace(b"\r\n", b""):
            break  # with bare line feeds, ``end`` could be part of the body
        if not end:
            if len(pending) > MAX_HEAD_BYTES or not (data := await tcp_socket.receive(proxy_socket, CHUNK_BYTES)):
                break
            pending += data
        elif INTERIM_STATUS.match(head):
            await tcp_socket.send(client, head + end)
            pending = rest
        else:
            pending = KEEP_ALIVE_HEADER.sub(b"", head) + b"\r\nConnection: close" + end + rest
            break
    await tcp_socket.send(client, pending)
    return pending


async def _send_body(body: RequestBody, client: socket.socket, proxy_socket: socket.socket) -> None:
    while not body.complete:
        data = await tcp_socket.receive(client, CHUNK_BYTES)
        if not data:
            proxy_socket.shutdown(socket.SHUT_WR)
            return
        try:
            await tcp_socket.send(proxy_socket, body.reencode(data))
        except ValueError as error:  # too late for status 400, because the response may have begun
            raise ConnectionAbortedError(str(error)) from error


def rewrite_head(
    head: bytes, proxy: ProxyAddress, host: str, port: int, may_name: Callable[[str], bool] | None = None
) -> tuple[bytes, int]:
    """Rewrite a request line and headers for the proxy, and return them with the Content-Length, or 0.

    A request to an address keeps its Host header, which selects a virtual host. Most proxies replace that header with
    the URL's host, so the URL gets the name too, if ``may_name`` says that the client could reach it this way anyhow.
    Raises ValueError if the request is malformed or ambiguous.
    """
    request_line, *headers = head.removesuffix(END_OF_HEADERS).split(b"\r\n")
    method, _, rest = request_line.partition(b" ")
    path, _, version = rest.partition(b" ")
    is_valid_method = method and TOKEN_CHARS.issuperset(method) and method != b"CONNECT"
    is_valid_path = path.startswith(b"/") and PATH_CHARS.issuperset(path)
    if not (is_valid_method and is_valid_path and version in (b"HTTP/1.0", b"HTTP/1.1")):
        raise ValueError("invalid request line: the proxy accepts only plain HTTP/1 requests on port 80")
    target = join_host_port(host, port).removesuffix(":80").encode()
    site = target if is_name(host) else _host_header(headers) or target
    if site != target and (site_name := host_name(site)) and may_name and may_name(site_name):
        target = join_host_port(site_name, port).removesuffix(":80").encode()
    lines = [b"%s http://%s%s %s" % (method, target, path, version), b"Host: " + site, b"Connection: close"]
    lines += auth_headers(proxy)
    body_length = None
    for header in headers:
        name, colon, content = header.partition(b":")
        if not (colon and name and TOKEN_CHARS.issuperset(name) and HEADER_VALUE_CHARS.issuperset(content)):
            raise ValueError("the request has a malformed HTTP header")
        name = name.lower()
        if name == b"content-length":
            digits = content.strip(b" \t")
            if body_length is not None or not digits.isdigit() or len(digits) > MAX_LENGTH_DIGITS:
                raise ValueError("invalid or duplicate Content-Length header")
            body_length = int(digits)
        if name not in DROPPED_HEADERS:
            lines.append(header)
    RequestBody(head)  # checks Transfer-Encoding
    return b"\r\n".join(lines) + END_OF_HEADERS, body_length or 0


def _host_header(headers: list[bytes]) -> bytes:
    fields = (header.partition(b":") for header in headers)
    hosts = [content.strip(b" \t") for name, _, content in fields if name.lower() == b"host"]
    if len(hosts) > 1:
        raise ValueError("the request has several Host headers")
    return b"".join(hosts)
