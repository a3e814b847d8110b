"""Find the host that each request of a plain HTTP/1 connection names.

Unlike h11, this accepts whatever a lenient server would take for a request, and never needs data to be held back. So it
can follow a connection whose protocol is unknown.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache

from meshnet.core.model.hostname import MAX_NAME_LENGTH, normalise_host_name

MAX_LINE_BYTES = 1 << 16
KEPT_BYTES = 256
"""How much is kept of each end of a longer line."""

SIMPLE_REQUEST = re.compile(
    rb"(?:GET|HEAD) /[!-~]*+ HTTP/1\.[01]\r\n(?:[Hh]ost: ([!-~]*+)\r\n)?"
    rb"(?:(?!(?i:host|content-length|transfer-encoding|upgrade):)[\w-]++:[ -~]*+\r\n)*+\r\n"
)
"""Most requests have this form and arrive whole, which saves reading them line by line."""

REQUEST_START = re.compile(rb"\s*+[\w!#$%&'*+.^`|~-]*+(?:\s|\Z)")
SPACES = bytes.maketrans(b"\x1c\x1d\x1e\x1f\x85\xa0", b"      ")
"""Python's http.server also splits a request line at these."""

REQUEST_WITHOUT_VERSION = re.compile(rb"\s*+(?:GET\s++\S|[A-Za-z-]++\s++(?:/|(?i:https?)://))")
INLINE_GET = re.compile(rb"GET [^/\s]++\s*+")
"""Redis's command. It is a request only if a header follows."""

HEADER_START = re.compile(rb"[!-9;-~]*+:|From |\s|\Z")
AUTHORITY_OF_URL = re.compile(rb"[A-Za-z][\w+.-]*+:/*+(?:[^/?#@\\]*+@)?([^/?#]*)")
AUTHORITY = re.compile(rb"(?:\[[\w:.%]++\]|[\d.]*+|[\da-fA-F]*+:[\da-fA-F]*+:[\da-fA-F:]*+|([\w.-]++))(?::\d*+)?")
CHUNK_SIZE = re.compile(rb"([\da-fA-F]{1,16})[ \t]*(?:;[^\r]*)?\r")
LENGTH = re.compile(rb"\d{1,19}")


class HttpHost(str):
    """A name that came from an HTTP request."""

    __slots__ = ()


class RequestHosts:
    """Calls ``on_name`` with the name in each Host header and absolute URL, as soon as its line is complete.

    ``finished`` is set when the client turns out to speak another protocol, from the start or after an upgrade. That
    doesn't depend on the response: a server that declined the upgrade ends the connection at what isn't a request.
    ``body_bytes`` is how much is left of the current body or chunk.
    """

    finished = False
    _may_switch = True
    _is_cut = _is_chunked = _is_tunnel = _allows_chunks = _follows_host = False
    _length: int | None = None
    body_bytes = 0
    _authority: bytes | None = None

    def __init__(self, on_name: Callable[[str], None]) -> None:
        self._on_name = on_name
        self._line = bytearray()  # it may arrive a byte at a time
        # Not a bound method, which would leave a reference cycle for each connection.
        self._read: Callable[[RequestHosts, bytes], None] = RequestHosts._read_request_line

    def feed(self, data: bytes) -> None:
        """Follow the client's data, or its EOF. Raises ValueError if servers could disagree about a request."""
        is_between_requests = self._read is RequestHosts._read_request_line and not (self._line or self.body_bytes)
        if is_between_requests and (request := SIMPLE_REQUEST.fullmatch(data)):
            self._may_switch = False
            self._report(request[1])
        elif data:
            self._read_lines(data)
        elif self._line:  # some servers take the EOF for the end of the line
            self._read_lines(b"\n")

    def _read_lines(self, data: bytes) -> None:
        position = 0
        while position < len(data) and not self.finished:
            if self.body_bytes:
                size = min(self.body_bytes, len(data) - position)
                self.body_bytes -= size
                position += size
            elif (end := data.find(b"\n", position)) < 0:
                self._keep(data[position:])
                return
            else:
                self._read(self, bytes(self._line) + data[position:end])
                self._line.clear()
                self._is_cut = False
                position = end + 1

    def _keep(self, part: bytes) -> None:
        self._line += part
        is_request_line = self._read is RequestHosts._read_request_line
        if is_request_line and self._may_switch:
            self.finished = not REQUEST_START.match(self._line[:KEPT_BYTES].translate(SPACES))
        if len(self._line) > MAX_LINE_BYTES:
            if not is_request_line and self._read not in LINES_OF_ANY_LENGTH:
                raise ValueError("a line is too long")
            stripped = self._line.strip()
            ending = b" " if self._line[-1:].isspace() else b""
            self._line = stripped[:KEPT_BYTES] + stripped[KEPT_BYTES:][-KEPT_BYTES:] + ending
            self._is_cut = True

    def _read_request_line(self, line: bytes) -> None:
        spaced = line.translate(SPACES)
        if not (words := spaced.split()):
            return
        has_version = len(words) > 1 and words[-1].upper().startswith(b"HTTP/")
        if self._is_cut and (has_version or words[0] == b"GET"):
            raise ValueError("a line is too long")
        if not has_version:
            if self._may_switch and INLINE_GET.fullmatch(spaced):
                self._read = RequestHosts._read_after_inline_get
            elif REQUEST_WITHOUT_VERSION.match(spaced):
                self._read = RequestHosts._read_any_line
                self._read_any_line(line)
            else:
                self.finished = self._may_switch
            return
        self._is_tunnel = words[0] == b"CONNECT"  # it names a proxy's destination, not a site on this server
        if not self._is_tunnel and (url := AUTHORITY_OF_URL.match(words[1])):
            self._report(url[1])
        self._may_switch = self._is_tunnel or words[0] == b"PRI"  # the start of HTTP/2
        self._length = None
        self._is_chunked = False
        self._allows_chunks = words[-1] == b"HTTP/1.1"
        self._read = RequestHosts._read_header

    def _read_after_inline_get(self, line: bytes) -> None:
        self._read = RequestHosts._read_any_line
        self.finished = not HEADER_START.match(line)
        if not self.finished:
            self._read_any_line(line)

    def _read_any_line(self, line: bytes) -> None:
        """Check whatever could name a site, after a request without a version.

        Servers disagree on whether that has headers or a body, and it may be another protocol, such as Redis's.
        """
        for part in line.removesuffix(b"\r").split(b"\r"):
            name, colon, content = part.partition(b":")
            is_folded = self._follows_host and part[:1].isspace()
            self._follows_host = bool(colon) and name.strip().lower() == b"host"
            if is_folded or (self._follows_host and self._is_cut):
                raise ValueError("malformed header")
            words = part.translate(SPACES).split(maxsplit=2)
            if self._follows_host:
                self._report(content.strip())
            elif len(words) > 1 and words[0].isalpha() and b"://" in words[1]:
                self._report(url[1] if (url := AUTHORITY_OF_URL.match(words[1])) else None)

    def _read_header(self, line: bytes) -> None:
        name, content = _split_field(line)
        if name is None:
            self._start_body()
        elif name == b"host" and not self._is_tunnel:
            self._report(content)
        elif name == b"upgrade":
            self._may_switch = True
        elif name == b"content-length":
            if not LENGTH.fullmatch(content) or self._length not in (None, int(content)):
                raise ValueError("invalid Content-Length")
            self._length = int(content)
        elif name == b"transfer-encoding":
            self._is_chunked = content.rpartition(b",")[2].strip(b" \t").lower() == b"chunked"
            if not (self._is_chunked and self._allows_chunks):
                raise ValueError("invalid Transfer-Encoding")

    def _start_body(self) -> None:
        if self._is_chunked and self._length is not None:
            raise ValueError("it has both Content-Length and Transfer-Encoding")
        self.body_bytes = self._length or 0
        self._read = RequestHosts._read_chunk_size if self._is_chunked else RequestHosts._read_request_line

    def _read_chunk_size(self, line: bytes) -> None:
        if not (size := CHUNK_SIZE.fullmatch(line)):
            raise ValueError("invalid chunk")
        self.body_bytes = int(size[1], 16)
        self._read = RequestHosts._read_chunk_end if self.body_bytes else RequestHosts._read_trailer

    def _read_chunk_end(self, line: bytes) -> None:
        if line != b"\r":
            raise ValueError("invalid chunk")
        self._read = RequestHosts._read_chunk_size

    def _read_trailer(self, line: bytes) -> None:
        name, content = _split_field(line)
        if name is None:
            self._read = RequestHosts._read_request_line
        elif name == b"host":
            self._report(content)

    def _report(self, authority: bytes | None) -> None:
        if authority and authority != self._authority:
            if name := host_name(authority):
                self._on_name(name)
            self._authority = authority


LINES_OF_ANY_LENGTH = (RequestHosts._read_after_inline_get, RequestHosts._read_any_line)


def _split_field(line: bytes) -> tuple[bytes | None, bytes]:
    """Return a field's name in lower case and its content. The name is None for the empty line after the last one."""
    if not (line := line.removesuffix(b"\r")):
        return None, b""
    name, colon, content = line.partition(b":")
    if not colon or name != name.strip() or b"\r" in line:
        raise ValueError("malformed header")
    return name.lower(), content.strip(b" \t")


def host_name(authority: bytes) -> str | None:
    """Return the name without its port, or None for an IP address, which selects no site. Raises ValueError."""
    if len(authority) > 2 * MAX_NAME_LENGTH:  # it must not reach the cache
        raise ValueError("invalid host name")
    return _parse_authority(authority)


@lru_cache(maxsize=1024)
def _parse_authority(authority: bytes) -> str | None:
    parts = AUTHORITY.fullmatch(authority)
    if parts and parts[1] is None:
        return None
    if parts and (name := normalise_host_name(parts[1].decode())):
        return HttpHost(name)
    raise ValueError("invalid host name")
