"""The address of a proxy, as in ``--proxy http://user:password@proxy.example:3128``."""

from __future__ import annotations

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue
from meshnet.model.ports import MAX_PORT, parse_decimal
from meshnet.model.value import value
from meshnet.sandbox.hostname import host_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    Scheme = Literal["http", "https", "socks5"]

SCHEMES: dict[str, Scheme] = {"http": "http", "https": "https", "socks5": "socks5", "socks5h": "socks5"}
"""curl looks names up itself for socks5. Here the proxy always does, since the sandbox knows only names."""

DEFAULT_PORTS: dict[Scheme, int] = {"http": 1080, "https": 443, "socks5": 1080}
"""Those of curl."""

LONGEST_CREDENTIAL = 255
"""Bytes (RFC 1929)."""

EXAMPLES = "such as http://proxy.example:3128 or socks5://user:password@127.0.0.1:1080"


@value
class ProxyAddress:
    """A proxy, and who uses it. Its text leaves the user and password out."""

    scheme: Scheme
    host: str
    port: int
    user: str = ""
    password: str = ""

    def __str__(self) -> str:
        return f"{self.scheme}://{host_and_port(self.host, self.port)}"

    def __repr__(self) -> str:
        return f"ProxyAddress({self})"


def read_proxy(text: str) -> ProxyAddress:
    """Read an address like curl, which takes one without a scheme for that of an HTTP proxy.

    Errors: InvalidValue, without any part of the text, because it may be the password.
    """
    word, separator, rest = text.strip().partition("://")
    scheme = SCHEMES.get(word.lower()) if separator else "http"
    if scheme is None:
        raise InvalidValue("unknown kind of proxy", f"use http, https or socks5, {EXAMPLES}")
    credentials, _, place = (rest if separator else word).rpartition("@")
    host, port = _split_place(place.partition("/")[0])
    try:
        known = host_name(host) or (host if parse_address(host) else "")
    except InvalidValue:
        raise InvalidValue("the proxy's address has no valid host", EXAMPLES) from None
    numeric = parse_decimal(port) if port else DEFAULT_PORTS[scheme]
    if numeric is None or not 1 <= numeric <= MAX_PORT:
        raise InvalidValue("the proxy's address has no valid port", f"1 to {MAX_PORT}, {EXAMPLES}")
    user, password = _decode(credentials)
    if max(len(user.encode()), len(password.encode())) > LONGEST_CREDENTIAL:
        raise InvalidValue("the proxy's user or password is too long", f"at most {LONGEST_CREDENTIAL} bytes")
    return ProxyAddress(scheme, known, numeric, user, password)


def host_and_port(host: str, port: int) -> str:
    """Return both as in a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _split_place(place: str) -> tuple[str, str]:
    if place.startswith("["):
        host, bracket, rest = place[1:].partition("]")
        return (host, rest[1:]) if bracket and rest[:1] in ("", ":") and ":" in host else ("", "")
    host, _, port = place.partition(":")
    return host, port


def _decode(credentials: str) -> tuple[str, str]:
    user, _, password = credentials.partition(":")
    if "%" not in credentials:
        return user, password
    from urllib.parse import unquote  # slow to import

    return unquote(user), unquote(password)
