"""What a client says first, what it gets back, and which of two answers is worse. This module does no I/O."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, StrEnum, auto

from meshnet.core.model.text import printable
from meshnet.probe.connect import http2

MAX_RECEIVED_BYTES = 16_384
MAX_SHOWN_LENGTH = 40
HTTP_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})")
CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d{1,12})\r\n", re.IGNORECASE)
HTTP2_SETTINGS = re.compile(rb"\0\0.\x04\0\0\0\0\0", re.DOTALL)
HTTP2_PREFACE = http2.PREFACE
INTERIM_RESPONSES = re.compile(rb"(?:HTTP/1\.1 10[023].*?\r\n\r\n)*", re.DOTALL)
TLS_HANDSHAKE = b"\x16\x03"
TLS_ALERT = b"\x15\x03"
BAD_REQUEST = 400
FIRST_SERVER_ERROR = 500
ACCESS_DENIED = (401, 403, 407, 429)


class Opening(Enum):
    """How a client starts."""

    WAIT = auto()  # for the server's greeting
    HTTP = auto()
    TLS = auto()
    HTTP2 = auto()  # only the preface
    HTTP2_REQUEST = auto()
    LINE = auto()  # of text, which no proxy takes for HTTP
    IF_NEEDED = auto()  # nothing is known to get an answer, so it sends a request only if the proxy waits for one


class Kind(StrEnum):
    SILENCE = "no answer"
    CLOSED = "a closed connection"
    DATA = "data"
    HTTP = "HTTP"
    HTTP2 = "HTTP/2 settings"
    TLS = "a TLS handshake"
    TLS_ALERT = "a TLS alert"


class StatusClass(IntEnum):
    """From worst to best. 400 has its own class, because it means that the request itself was damaged."""

    NOT_UNDERSTOOD = auto()
    SERVER_ERROR = auto()
    CLIENT_ERROR = auto()
    SUCCESS = auto()


@dataclass(frozen=True, slots=True)
class Answer:
    """The first bytes that a client received, and whether the other end then closed the connection.

    ``awaits_status``: the client has sent an HTTP/2 request, so the server's settings aren't the whole answer.
    """

    data: bytes = b""
    is_closed: bool = False
    awaits_status: bool = False

    @property
    def kind(self) -> Kind:
        if not self.data:
            return Kind.CLOSED if self.is_closed else Kind.SILENCE
        if self.status:
            return Kind.HTTP
        if HTTP2_SETTINGS.match(self.data):
            return Kind.HTTP2
        return {TLS_HANDSHAKE: Kind.TLS, TLS_ALERT: Kind.TLS_ALERT}.get(self.data[:2], Kind.DATA)

    @property
    def status(self) -> int:
        """The HTTP status, or 0."""
        if HTTP2_SETTINGS.match(self.data):
            return http2.status(self.data)
        match = HTTP_STATUS.match(self.data)
        return int(match[1]) if match else 0

    @property
    def status_class(self) -> StatusClass:
        if self.status == BAD_REQUEST:
            return StatusClass.NOT_UNDERSTOOD
        if self.status >= FIRST_SERVER_ERROR:
            return StatusClass.SERVER_ERROR
        return StatusClass.CLIENT_ERROR if self.status > BAD_REQUEST else StatusClass.SUCCESS

    @property
    def is_tls(self) -> bool:
        return self.kind in (Kind.TLS, Kind.TLS_ALERT)

    @property
    def is_useful(self) -> bool:
        """Whether the server has shown that it understood the client."""
        return bool(self.data) and self.status != BAD_REQUEST and self.kind is not Kind.TLS_ALERT

    @property
    def is_good(self) -> bool:
        """Whether it is a whole HTTP response with a status below 400."""
        return 0 < self.status < BAD_REQUEST and not self.is_partial

    @property
    def is_partial(self) -> bool:
        """Whether an HTTP response lacks a part that it announces."""
        if not self.status or len(self.data) >= MAX_RECEIVED_BYTES:
            return False
        head, separator, body = self.data.partition(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head + separator)
        return bool(separator) and length is not None and len(body) < int(length[1])

    @property
    def is_final(self) -> bool:
        """Whether there is nothing more to wait for."""
        if self.is_closed:
            return True
        if self.awaits_status and self.kind is Kind.HTTP2:
            return http2.is_refused(self.data)
        return bool(self.data) and not self.is_partial

    def plus(self, data: bytes) -> Answer:
        """Return the answer after one more read. An empty read means that the connection is closed."""
        received = INTERIM_RESPONSES.sub(b"", self.data + data, count=1)
        return replace(self, data=received[:MAX_RECEIVED_BYTES], is_closed=self.is_closed or not data)

    def __str__(self) -> str:
        if self.kind is Kind.HTTP:
            return f"a part of HTTP {self.status}" if self.is_partial else f"HTTP {self.status}"
        if self.kind is not Kind.DATA:
            return self.kind.value
        line = self.data.strip().partition(b"\n")[0].strip()
        if line and line.isascii() and line.decode().isprintable():
            return f'"{printable(line.decode(), MAX_SHOWN_LENGTH)}"'
        return f"{len(self.data)} bytes"


def is_worse(answer: Answer, direct: Answer) -> bool:
    """Return whether a client fares worse with ``answer`` than with the one that it gets directly."""
    if direct.kind is Kind.CLOSED:
        return False
    if direct.kind is Kind.SILENCE:  # the application kept that connection open, and may only have been slow
        return answer.status_class <= StatusClass.SERVER_ERROR if answer.status else answer.is_closed
    if not answer.data:
        return True
    if answer.kind is Kind.HTTP and direct.kind is Kind.HTTP:
        return answer.status_class < direct.status_class or (answer.is_partial and not direct.is_partial)
    if answer.kind is Kind.HTTP:
        return answer.status_class <= StatusClass.SERVER_ERROR
    return direct.is_useful and direct.kind is not Kind.DATA and answer.kind is not direct.kind


def client_hello(server_name: str) -> bytes:
    """Return the first message of a TLS client. The handshake is never completed."""
    hello = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2", "http/1.1"])
    session = context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname=server_name)
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()
    return hello.read()


def http_request(host: str, token: str, path: str = "/", size: int = 0) -> bytes:
    """Return a request. A header pads it to ``size`` bytes."""
    # The space after "Host:" is optional. With it, Redis would log an attack.
    head = f"GET {path} HTTP/1.1\r\nHost:{host}\r\nUser-Agent: meshnet-verify/{token}"
    if size:
        head = f"{head}\r\nX-Padding: ".ljust(size - len("\r\n\r\n"), "x")
    return f"{head}\r\n\r\n".encode()


def http2_request(host: str, token: str, path: str = "/") -> bytes:
    return http2.request(host, path, f"meshnet-verify/{token}")


def plain_line(token: str) -> bytes:
    return f"meshnet-verify/{token}\r\n".encode()
