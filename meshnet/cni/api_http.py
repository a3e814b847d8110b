"""One HTTP/1.1 request on a connection to the API server.

``http.client`` loads the ``email`` package and h11 loads ``dataclasses``, which are both slow to import. With one
request per connection, a response only has to be read to its end, and one that is cut short must be an error.
"""

from __future__ import annotations

import io
import socket
from collections.abc import Mapping
from typing import Any, BinaryIO

from meshnet.core.model.value import rare_value

MAX_LINE_BYTES = 64 * 1024
MAX_HEAD_LINES = 200
HEX_DIGITS = frozenset(b"0123456789abcdefABCDEF")
DEFAULT_PORTS = {"https": 443, "http": 80}
STATUSES_WITHOUT_BODY = (204, 304)


@rare_value
class ServerUrl:
    """The parts of the API server's URL.

    ``authority`` is the host and port as written, and ``prefix`` the path before the API's own.
    """

    scheme: str
    authority: str
    host: str
    port: int
    prefix: str


@rare_value
class Response:
    """An HTTP response from the API server.

    Header names are in lower case. Reading ``body`` raises OSError if it is malformed or incomplete.
    """

    status: int
    headers: Mapping[str, str]
    body: BinaryIO


def parse_server_url(url: str) -> ServerUrl:
    """Raises ValueError unless this is an http or https URL with a host."""
    scheme, _, rest = url.partition("://")
    authority, slash, path = rest.partition("#")[0].partition("?")[0].partition("/")
    authority = authority.rpartition("@")[2]
    if not authority.isascii():
        authority = ":".join(part.encode("idna").decode() for part in authority.split(":"))
    host, colon, port = authority.rpartition(":")
    if not colon or authority.endswith("]"):
        host = authority
        port = ""
    is_port = not port or (port.isdecimal() and int(port) < 1 << 16)
    if scheme not in DEFAULT_PORTS or not host or not is_port:
        raise ValueError("invalid server URL: use https://HOST:PORT")
    return ServerUrl(scheme, authority, host.strip("[]").lower(), int(port or 0) or DEFAULT_PORTS[scheme], slash + path)


def send_request(sock: socket.socket, method: str, target: str, headers: Mapping[str, str], body: bytes = b"") -> None:
    """Raises ValueError if the target or a header could start another line."""
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {text}" for name, text in headers.items())]
    if body:
        lines.append(f"Content-Length: {len(body)}")
    if " " in target or not all(line.isascii() and line.isprintable() for line in lines):
        raise ValueError("invalid character in the URL or the token")  # the token must stay out of the message
    sock.sendall("\r\n".join([*lines, "", ""]).encode() + body)


def read_response(stream: BinaryIO) -> Response:
    """Read the head of the final response. Raises OSError if it is malformed or incomplete."""
    status, headers = _read_head(stream)
    while status < 200:
        status, headers = _read_head(stream)
    is_chunked = headers.get("transfer-encoding", "").lower() == "chunked"
    length = "0" if status in STATUSES_WITHOUT_BODY else headers.get("content-length")
    if is_chunked:
        return Response(status, headers, io.BufferedReader(_Body(stream, 0, is_chunked=True)))
    if length is None:
        return Response(status, headers, stream)  # it ends with the connection
    if not (length.isdecimal() and len(length) < 20):
        raise OSError("invalid HTTP response: bad Content-Length")
    return Response(status, headers, io.BufferedReader(_Body(stream, int(length), is_chunked=False)))


def _read_head(stream: BinaryIO) -> tuple[int, dict[str, str]]:
    version, status, *_ = *_read_line(stream).split(), b"", b""
    if not (version.startswith(b"HTTP/1.") and status.isdigit() and len(status) == 3):
        raise OSError("invalid HTTP response: bad status line")
    headers: dict[str, str] = {}
    for _line_number in range(MAX_HEAD_LINES):
        if not (line := _read_line(stream)):
            return int(status), headers
        name, _colon, text = line.decode("latin-1").partition(":")
        headers[name.lower()] = text.strip()
    raise OSError("invalid HTTP response: too many headers")


def _read_line(stream: BinaryIO) -> bytes:
    line = stream.readline(MAX_LINE_BYTES)
    if len(line) == MAX_LINE_BYTES:
        raise OSError("invalid HTTP response: a line is too long")
    if not line.endswith(b"\n"):
        raise OSError("incomplete response: the connection was closed")
    return line.rstrip(b"\r\n")


class _Body(io.RawIOBase):
    """A body of known length, or in chunks. A read returns what has arrived, so a watch sees each event at once."""

    def __init__(self, stream: Any, length: int, *, is_chunked: bool) -> None:
        self._stream = stream
        self._remaining = length
        self._has_more_chunks = is_chunked
        self._is_first_chunk = True

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._remaining and self._has_more_chunks:
            self._remaining = self._read_chunk_size()
            self._has_more_chunks = self._remaining > 0
        if not self._remaining:
            return 0
        data = self._stream.read1(min(self._remaining, len(buffer), MAX_LINE_BYTES))
        if not data:
            raise OSError("incomplete response: the connection was closed")
        buffer[: len(data)] = data
        self._remaining -= len(data)
        return len(data)

    def _read_chunk_size(self) -> int:
        if not self._is_first_chunk and _read_line(self._stream):
            raise OSError("invalid HTTP response: a chunk is longer than its size")
        self._is_first_chunk = False
        size = _read_line(self._stream).partition(b";")[0].strip()
        if not (size and HEX_DIGITS.issuperset(size)):
            raise OSError("invalid HTTP response: bad chunk size")
        return int(size, 16)
