"""Parse what a client asks an HTTP or SOCKS5 proxy for. Each parser returns None while its message is incomplete."""

from __future__ import annotations

import re
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.ports import MAX_PORT
from meshnet.proxy.wire import socks

HTTP_PORT = 80
HEAD_END = b"\r\n\r\n"
AUTHORITY = rb"(?P<host>[\w.-]++|\[[\da-fA-F:.]++\])(?::(?P<port>\d{1,5}))?"
CONNECT_LINE = re.compile(rb"CONNECT %s HTTP/1\.[01]" % AUTHORITY)
PLAIN_LINE = re.compile(rb"(?P<method>[A-Z-]++) (?i:http)://%s(?P<path>/\S*+)? (?P<version>HTTP/1\.[01])" % AUTHORITY)
HOP_HEADERS = (b"proxy-authorization:", b"proxy-connection:", b"connection:", b"keep-alive:")

HTTP_SUCCESS = b"HTTP/1.1 200 Connection established\r\n\r\n"
SOCKS_WELCOME = bytes((socks.VERSION, socks.AUTH_NONE))
SOCKS_CONNECT = bytes((socks.VERSION, socks.CONNECT, socks.RESERVED))
SOCKS_SUCCESS = bytes((socks.VERSION, socks.SUCCESS, socks.RESERVED, socks.IPV4)) + bytes(6)
UNREADABLE = "cannot check what it asks the upstream proxy for; remove the program's own proxy setting"


class ProxyRequest(NamedTuple):
    """A request of ``length`` bytes, and what to send to each side once its destination is connected."""

    length: int
    host: str
    port: int
    to_client: bytes = b""
    to_server: bytes = b""


def parse_http_request(data: bytes) -> ProxyRequest | None:
    """Parse CONNECT, or the head of a request for an ``http://`` URL. Raises NotAllowed."""
    if data and not data[:1].isupper():
        raise NotAllowed(UNREADABLE)
    head, end, _ = data.partition(HEAD_END)
    if not end:
        return None
    first_line, *headers = head.split(b"\r\n")
    line = CONNECT_LINE.fullmatch(first_line) or PLAIN_LINE.fullmatch(first_line)
    if line is None:
        raise NotAllowed(UNREADABLE)
    request = _checked_request(len(head + end), line["host"].decode().strip("[]"), int(line["port"] or HTTP_PORT))
    if line.re is CONNECT_LINE:
        return request._replace(to_client=HTTP_SUCCESS)
    origin_line = b" ".join((line["method"], line["path"] or b"/", line["version"]))
    headers = [header for header in headers if not header.lower().startswith(HOP_HEADERS)]
    # The client's next request may be for another site, so it needs a new connection.
    return request._replace(to_server=b"\r\n".join((origin_line, *headers, b"Connection: close")) + HEAD_END)


def measure_socks_greeting(data: bytes) -> int | None:
    """Return the length of a SOCKS5 greeting. Raises NotAllowed if the client insists on a login."""
    if len(data) < 2 or len(data) < (length := 2 + data[1]):
        return None
    if socks.AUTH_NONE not in data[2:length]:
        raise NotAllowed(UNREADABLE)
    return length


def parse_socks_request(data: bytes) -> ProxyRequest | None:
    """Parse a SOCKS5 CONNECT. Raises NotAllowed for any other command."""
    if not SOCKS_CONNECT.startswith(data[:3]):
        raise NotAllowed(UNREADABLE)
    header = bytes(3) + data[3:]  # after these bytes, a request is laid out like the header of a datagram
    length = socks.datagram_header_size(memoryview(header))
    if length is None:
        return None
    return _checked_request(length, *socks.datagram_source(header[:length]))._replace(to_client=SOCKS_SUCCESS)


def _checked_request(length: int, host: str, port: int) -> ProxyRequest:
    if not 0 < port <= MAX_PORT or "%" in host:
        raise NotAllowed(UNREADABLE)
    if name := normalise_host_name(host):
        return ProxyRequest(length, name, port)
    try:
        address = ip_address(host)
    except ValueError:
        raise NotAllowed(UNREADABLE) from None
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return ProxyRequest(length, str(mapped or address), port)
