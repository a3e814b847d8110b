"""Opens a tunnel to the API server through a kubeconfig's ``proxy-url``."""

from __future__ import annotations

import socket
from base64 import b64encode
from urllib.parse import SplitResult, unquote, urlsplit

from meshnet.cni.api_http import read_response, send_request
from meshnet.core.model.hostname import join_host_port
from meshnet.proxy.wire import socks

PROXY_SCHEMES = ("http", "socks5")


def parse_proxy_url(url: str) -> SplitResult:
    """Raises ValueError if meshnet can't use this proxy."""
    proxy = urlsplit(url)
    if proxy.scheme not in PROXY_SCHEMES or not proxy.hostname or proxy.port == 0:
        raise ValueError("unsupported proxy-url: use http://HOST:PORT or socks5://HOST:PORT")
    return proxy


def open_tunnel(sock: socket.socket, proxy: SplitResult, host: str, port: int) -> None:
    """Ask the proxy at the other end of ``sock`` to connect. Raises OSError if it doesn't."""
    user = unquote(proxy.username or "")
    password = unquote(proxy.password or "")
    if proxy.scheme == "socks5":
        _socks_connect(sock, host, port, user, password)
        return
    target = join_host_port(host, port)
    headers = {"Host": target}
    if user:
        headers["Proxy-Authorization"] = f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"
    send_request(sock, "CONNECT", target, headers)
    # The client speaks first in the tunnel, so the response's buffer can't take any of the server's bytes.
    with sock.makefile("rb") as stream:
        status = read_response(stream).status
    if status // 100 != 2:
        raise ConnectionRefusedError(f"the proxy in proxy-url refused to connect: status {status}")


def _socks_connect(sock: socket.socket, host: str, port: int, user: str, password: str) -> None:
    handshake = socks.handshake(host, port, user, password)
    try:
        message, reply_size = next(handshake)
        while True:
            sock.sendall(message)
            reply = b""
            while len(reply) < reply_size:
                if not (chunk := sock.recv(reply_size - len(reply))):
                    raise ConnectionResetError("it closed the connection")
                reply += chunk
            message, reply_size = handshake.send(reply)
    except StopIteration:
        return
    except ConnectionError as error:
        raise ConnectionError(f"the proxy in proxy-url: {str(error).replace('--proxy', 'proxy-url')}") from None
