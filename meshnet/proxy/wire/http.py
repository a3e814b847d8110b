"""Find where HTTP/1 messages end."""

import re

import h11
from h11 import _readers

MAX_RESPONSE_HEAD_BYTES = 256 * 1024
FRAMING_HEADERS = (b"content-length", b"transfer-encoding")


def _limit_backtracking() -> None:
    """Make two of h11's patterns linear. They accept the same lines afterwards.

    Before either refuses a line, it tries every way to divide a run of blanks, which takes minutes for a long one.
    h11 has no setting for this, and only it knows which bytes are lines and which are a body.
    """
    header = _readers.header_field_re.pattern
    _readers.header_field_re = re.compile(header.replace(rb":[ \t]*(", rb":[ \t]*+("))
    chunk = _readers.chunk_header_re.pattern
    _readers.chunk_header_re = re.compile(chunk.replace(rb";.*)", rb";.*(?=\r\n))"))


_limit_backtracking()


def _header_name(line: bytes) -> bytes:
    return line.partition(b":")[0].strip().lower()


def _ends_connection(response: h11.Response) -> bool:
    values = b",".join(value for name, value in response.headers if name == b"connection")
    options = {option.strip() for option in values.lower().split(b",")}
    return b"close" in options or (response.http_version == b"1.0" and b"keep-alive" not in options)


class RequestBody:
    """The body that follows a request's ``head``. Raises ValueError if its framing is malformed or ambiguous.

    Once it is ``complete``, ``unparsed`` holds the bytes after it.
    """

    def __init__(self, head: bytes) -> None:
        request_line, *headers = lines = head.split(b"\r\n")
        if any(b"\n" in line or b"\r" in line for line in lines):
            raise ValueError("invalid line ending in the HTTP request")
        framing = [line for line in headers if _header_name(line) in FRAMING_HEADERS]
        names = set(map(_header_name, framing))
        self._is_chunked = b"transfer-encoding" in names
        if self._is_chunked and (len(names) > 1 or request_line.endswith(b"HTTP/1.0")):
            raise ValueError("Transfer-Encoding cannot be combined with Content-Length or HTTP/1.0")
        self.complete = False
        self.unparsed = b""
        self._parser = h11.Connection(h11.SERVER)
        # h11 sees only the framing. It would refuse requests that servers accept, such as one with UTF-8 in its path.
        self._parse(b"\r\n".join((b"POST / HTTP/1.1", b"Host: any", *framing, b"", b"")))

    def take(self, data: bytes) -> bytes:
        """Return the bytes that are now known to belong to the body, unchanged."""
        available = self.unparsed + data
        self._parse(data)
        return available[: len(available) - len(self.unparsed)]

    def reencode(self, data: bytes) -> bytes:
        """Like ``take``, but write the chunks anew, so that a lenient parser cannot find another end."""
        parts: list[bytes] = []
        for event in self._parse(data):
            if isinstance(event, h11.Data) and event.data:
                parts.append(b"%x\r\n%s\r\n" % (len(event.data), event.data) if self._is_chunked else event.data)
            elif isinstance(event, h11.EndOfMessage) and self._is_chunked:
                if any(name in (b"host", *FRAMING_HEADERS) for name, _ in event.headers):
                    raise ValueError("invalid trailer in the HTTP request")
                parts += [b"0\r\n", *(b"%s: %s\r\n" % field for field in event.headers.raw_items()), b"\r\n"]
        return b"".join(parts)

    def _parse(self, data: bytes) -> list[object]:
        if data:  # to h11, no data means EOF
            self._parser.receive_data(data)
        events: list[object] = []
        try:
            while not self.complete and (event := self._parser.next_event()) is not h11.NEED_DATA:
                events.append(event)
                self.complete = isinstance(event, h11.EndOfMessage)
        except h11.RemoteProtocolError as error:
            raise ValueError("invalid Content-Length, Transfer-Encoding or chunk in the HTTP request") from error
        self.unparsed = self._parser.trailing_data[0]
        return events


class ResponseTracker:
    """Follows the response to the request with this ``head``.

    ``state`` changes from "incomplete" to "complete", "switched" (to another protocol) or "malformed".
    """

    def __init__(self, head: bytes) -> None:
        self.state = "incomplete"
        self.ends_connection = False
        self._parser = h11.Connection(h11.CLIENT, max_incomplete_event_size=MAX_RESPONSE_HEAD_BYTES)
        method = head.partition(b" ")[0]
        if method not in (b"HEAD", b"CONNECT"):  # no other method affects the response's length
            method = b"GET"
        headers = [("Host", "any")]
        if b"\r\nupgrade:" in head.lower():
            headers.append(("Upgrade", "any"))
        self._parser.send(h11.Request(method=method, target="/", headers=headers))
        self._parser.send(h11.EndOfMessage())

    def feed(self, data: bytes) -> None:
        if self.state != "incomplete":
            return
        self._parser.receive_data(data)
        try:
            while self.state == "incomplete" and (event := self._parser.next_event()) is not h11.NEED_DATA:
                if self._parser.their_state is h11.SWITCHED_PROTOCOL:
                    self.state = "switched"
                elif isinstance(event, h11.Response):
                    self.ends_connection = _ends_connection(event)
                elif isinstance(event, h11.EndOfMessage):
                    self.state = "complete"
        except h11.RemoteProtocolError:
            self.state = "malformed"
