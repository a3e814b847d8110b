"""The client's side of SOCKS5 (RFC 1928, RFC 1929)."""

from __future__ import annotations

from collections.abc import Generator
from functools import lru_cache

from meshnet.core.model.cidr import ADDRESS_BITS, format_address, parse_address
from meshnet.core.model.errors import InvalidValue, TunnelRefused
from meshnet.core.model.hostname import join_host_port
from meshnet.core.model.proxy_address import FLAG_HINTS, Hints
from meshnet.proxy.upstream_failures import (
    LoginFailed,
    SiteUnreachable,
    WrongProtocol,
)

VERSION = 5
CONNECT = 1
RESERVED = 0
SUCCESS = 0
UDP_ASSOCIATE = 3
PASSWORD_AUTH_VERSION = b"\1"
PORT_BYTES = 2
MAX_FIELD_BYTES = 255
AUTH_NONE = 0
AUTH_PASSWORD = 2
IPV4 = 1
DOMAIN_NAME = 3
IPV6 = 4
COMMAND_NOT_SUPPORTED = 7
IPV4_MAPPED = bytes(10) + b"\xff\xff"
GREETING = bytes((VERSION, 1, AUTH_NONE))
GREETING_WITH_PASSWORD = bytes((VERSION, 2, AUTH_NONE, AUTH_PASSWORD))

NO_UDP = "the proxy doesn't carry UDP"

UNREACHABLE_REPLIES = (1, 3, 4, 5, 6)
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


Handshake = Generator[tuple[bytes, int], bytes, tuple[str, int] | None]


def handshake(
    host: str, port: int, user: str, password: str, *, command: int = CONNECT, hints: Hints = FLAG_HINTS
) -> Handshake:
    """Yield each message to send with the number of bytes to read next, and take those bytes through ``send``.

    For UDP_ASSOCIATE, return the relay's address and port. The address is empty if the proxy gave a name.
    """
    version, method = yield GREETING_WITH_PASSWORD if user else GREETING, 2
    if version != VERSION:
        raise WrongProtocol(f"the proxy's reply is not SOCKS5 (check the scheme and port in {hints.url})")
    if method == AUTH_PASSWORD and user:
        credentials = _length_prefixed(user) + _length_prefixed(password)
        _, auth_status = yield PASSWORD_AUTH_VERSION + credentials, 2
        if auth_status != SUCCESS:
            raise LoginFailed("proxy authentication failed: wrong user name or password")
    elif method != AUTH_NONE:
        if user:
            raise LoginFailed("the proxy does not support password authentication")
        raise LoginFailed(f"the proxy requires authentication: {hints.login}")
    version, reply, _, address_type = yield _request(command, host, port), 4
    if version != VERSION or (reply == SUCCESS and address_type not in (IPV4, DOMAIN_NAME, IPV6)):
        raise WrongProtocol("the proxy's reply to CONNECT is not SOCKS5")  # its end would be unknown
    if reply != SUCCESS:
        error_type = SiteUnreachable if command == CONNECT and reply in UNREACHABLE_REPLIES else TunnelRefused
        raise error_type(_describe_refusal(command, reply, host, port))
    if address_type == DOMAIN_NAME:
        (address_size,) = yield b"", 1
    else:
        address_size = 16 if address_type == IPV6 else 4
    bound = yield b"", address_size + PORT_BYTES
    if command == CONNECT:
        return None
    address = int.from_bytes(bound[:address_size])
    relay = ""
    if address_type != DOMAIN_NAME:
        relay = format_address(6 if address_type == IPV6 else 4, address)
    return relay, int.from_bytes(bound[address_size:])


@lru_cache(maxsize=1024)
def _request(command: int, host: str, port: int) -> bytes:
    return bytes((VERSION, command, RESERVED)) + _encode_address(host) + port.to_bytes(PORT_BYTES)


def _describe_refusal(command: int, reply: int, host: str, port: int) -> str:
    reason = REPLY_ERRORS.get(reply, f"unknown error {reply}")
    if command == CONNECT:
        return f"cannot connect to {join_host_port(host, port)}: {reason}"
    return NO_UDP if reply == COMMAND_NOT_SUPPORTED else f"the proxy refused a UDP association: {reason}"


def datagram_header(host: str, port: int) -> bytes:
    """Return what precedes each datagram for a destination."""
    return bytes(3) + _encode_address(host) + port.to_bytes(PORT_BYTES)


def datagram_header_size(datagram: memoryview) -> int | None:
    """Return where the payload of a relayed datagram starts, or None if it is malformed or a fragment."""
    if len(datagram) < 5 or any(datagram[:3]):
        return None
    address_size = {IPV4: 4, IPV6: 16, DOMAIN_NAME: 1 + datagram[4]}.get(datagram[3])
    size = None if address_size is None else 4 + address_size + PORT_BYTES
    return size if size is not None and size <= len(datagram) else None


@lru_cache(maxsize=1024)
def datagram_source(header: bytes) -> tuple[str, int]:
    """Return the address or name, and the port, in a header that ``datagram_header_size`` has measured."""
    address = header[4:-PORT_BYTES]
    port = int.from_bytes(header[-PORT_BYTES:])
    if header[3] == DOMAIN_NAME:
        return address[1:].decode("latin-1").lower(), port
    address = address.removeprefix(IPV4_MAPPED)
    return format_address(4 if len(address) == 4 else 6, int.from_bytes(address)), port


def is_name(host: str) -> bool:
    return _encode_address(host)[0] == DOMAIN_NAME


@lru_cache(maxsize=1024)
def _encode_address(host: str) -> bytes:
    """Encode a host name or IP address as a SOCKS5 address type followed by the address."""
    try:
        family, address = parse_address(host)
    except InvalidValue:
        return bytes((DOMAIN_NAME,)) + _length_prefixed(host)
    return bytes((IPV4 if family == 4 else IPV6,)) + address.to_bytes(ADDRESS_BITS[family] // 8, "big")


def _length_prefixed(text: str) -> bytes:
    content = text.encode()
    if len(content) > MAX_FIELD_BYTES:
        raise ConnectionError(f"SOCKS5 allows only {MAX_FIELD_BYTES} bytes in a host name, user name or password")
    return bytes((len(content),)) + content
