"""Check the site that a client names in a TLS ClientHello or an HTTP request, while the server's data flows freely."""

import re
from collections.abc import Callable

from meshnet.core.model.errors import AmbiguousHello, IncompleteHello, NotAllowed
from meshnet.core.model.name_policy import SenderGroup
from meshnet.proxy.tcp.stream_filter import StreamFilter
from meshnet.proxy.wire.request_hosts import HttpHost, RequestHosts
from meshnet.proxy.wire.tls import HANDSHAKE, parse_server_name

MAX_PREAMBLE_BYTES = 4096
"""How much plain text may come before a ClientHello that is checked, as with STARTTLS."""

MYSQL_SSL_REQUEST_BYTES = 36
"""A MySQL client sends its ClientHello after these bytes, without waiting for a reply."""

HELLO_START = re.compile(rb"\x16\x03[\x00-\x04]..\x01", re.DOTALL)
HELLO_START_BYTES = 6

HTTP_OR_SOCKS = re.compile(rb"[A-Z]+ \S+ HTTP/|[\x04\x05]")
"""In these protocols, a ClientHello is payload, and doesn't select a site on this server."""


def is_short_form(sender: SenderGroup, name: str, destination: str | None) -> bool:
    """Return whether a client's search list may have made ``destination`` of a name that no rule lists.

    Under a wildcard, only a single label counts. A client could put any site's name before the allowed domain.
    """
    if destination is None or not destination.startswith(f"{name}.") or sender.listing(name):
        return False
    return "." not in name or any(rule.lists([destination]) for rule in sender.listing(destination))


def describe_site(name: str) -> str:
    return f"HTTP host {name}" if isinstance(name, HttpHost) else f"TLS server name {name}"


class HelloFilter(StreamFilter):
    """Calls ``check_name`` with the TLS server name before the server has the whole ClientHello.

    With ``strict``, it also gets the host of each plain HTTP request, and what cannot be read is refused. With
    ``is_learning``, it gets the same names, but nothing is refused.
    """

    watches_server = False
    _requests: RequestHosts | None = None
    _is_past_hello = False
    _forwarded = _needed = 0
    _hello_offset: int | None = 0  # None while the client sends plain text
    _message_offsets: tuple[int, ...] = (MYSQL_SSL_REQUEST_BYTES,)

    def __init__(self, check_name: Callable[[str], None], *, strict: bool, is_learning: bool = False) -> None:
        self._check_name = check_name
        self._strict = strict
        self._reads_requests = strict or is_learning
        self._data = bytearray()

    def from_client(self, data: bytes) -> bytes:
        is_first = data and not (self._is_past_hello or self._data)
        if is_first and data[0] != HANDSHAKE:
            self._requests = RequestHosts(self._check_name) if self._reads_requests else None
            self._is_past_hello = HTTP_OR_SOCKS.match(data) is not None
        if self._requests is not None:
            self._follow_requests(self._requests, data)
        if not self._is_past_hello:
            data = self._follow_hello(data)
        self.finished = self._is_past_hello and self._requests is None
        return data

    def payload_bytes(self) -> int:
        return self._requests.body_bytes if self._requests else 0

    def _follow_requests(self, requests: RequestHosts, data: bytes) -> None:
        try:
            requests.feed(data)
        except ValueError as error:
            if self._strict:
                raise NotAllowed(f"cannot check the host of an HTTP request: {error}") from error
            self._requests = None
        if requests.finished:
            self._requests = None

    def _follow_hello(self, data: bytes) -> bytes:
        if not data:
            if self._forwarded < len(self._data):
                self._reject_hello()
            return b""
        offset = len(self._data)
        self._data += data
        self._parse_hello()
        if self._hello_offset is None and not self._is_past_hello:
            self._find_hello(offset)
            self._parse_hello()
        # A few bytes may be a whole message of another protocol, so holding them back could stall it.
        if (
            self._strict
            and self._hello_offset == 0
            and not self._is_past_hello
            and len(self._data) >= HELLO_START_BYTES
        ):
            return b""
        start = self._forwarded
        self._forwarded = len(self._data)
        return bytes(self._data[start:])

    def _parse_hello(self) -> None:
        if self._hello_offset is None or len(self._data) < self._needed:
            return
        hello = bytes(self._data[self._hello_offset :])
        try:
            name = parse_server_name(hello)
        except IncompleteHello as error:
            self._needed = self._hello_offset + error.needed
        except AmbiguousHello:
            self._reject_hello()
        else:
            if name is not None:
                self._check_name(name)
            self._is_past_hello = hello[0] == HANDSHAKE or bool(HTTP_OR_SOCKS.match(hello))
            self._hello_offset = None

    def _find_hello(self, new_offset: int) -> None:
        """Look for a ClientHello at the start of a message or line. Anywhere else, it is part of the payload."""
        self._message_offsets += (new_offset,)
        for match in HELLO_START.finditer(self._data, max(1, new_offset - HELLO_START_BYTES), MAX_PREAMBLE_BYTES):
            if match.start() in self._message_offsets or self._data.endswith(b"\r\n", 0, match.start()):
                self._hello_offset = match.start()
                return
        self._is_past_hello = len(self._data) >= MAX_PREAMBLE_BYTES

    def _reject_hello(self) -> None:
        if self._strict:
            raise NotAllowed("cannot check the TLS server name: incomplete or malformed ClientHello")
        self._is_past_hello = True
