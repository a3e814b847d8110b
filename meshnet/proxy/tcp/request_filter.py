"""Give each HTTP request its own client, on a connection that a load balancer shares between clients."""

from collections.abc import Callable

from meshnet.core.model.errors import NotAllowed
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.stream_filter import StreamFilter
from meshnet.proxy.wire.forwarded_for import HTTP_VERSIONS, MAX_HEAD_BYTES, parse_forwarded_for
from meshnet.proxy.wire.http import RequestBody, ResponseTracker


class RequestFilter(StreamFilter):
    """Forwards requests unchanged, one at a time, and pauses before a request from another client.

    ``find_client`` returns the client for a request's X-Forwarded-For entries.
    """

    def __init__(self, client: Endpoint, find_client: Callable[[list[str]], Endpoint]) -> None:
        self.next_client = client
        self._find_client = find_client
        self._buffer = b""
        self._body: RequestBody | None = None
        self._response: ResponseTracker | None = None
        self._server_closed = False
        self._lost_track = False

    def from_client(self, data: bytes) -> bytes:
        self._buffer += data
        return self.resume()

    def from_server(self, data: bytes) -> None:
        if not data:
            self._server_closed = True
            self.paused = self.can_resume = False
        elif self._response is not None:
            self._response.feed(data)
            self._lost_track |= self._response.state == "malformed"
            self.can_resume = self.paused and self._response.state != "incomplete"

    def resume(self) -> bytes:
        self.paused = self.can_resume = False
        parts = []
        try:
            while self._buffer and (part := self._next_part()):
                parts.append(part)
        except ValueError as error:
            raise NotAllowed(str(error)) from error
        return b"".join(parts)

    def _next_part(self) -> bytes:
        if self._body is not None and not self._body.complete:
            part = self._body.take(self._buffer)
            self._buffer = self._body.unparsed if self._body.complete else b""
            return part
        state = "complete" if self._response is None else self._response.state
        if state == "switched":
            return self._finish()
        if self._server_closed:
            self._buffer = b""  # the load balancer gets the EOF, so it knows that no response will come
        elif state == "incomplete" and not self._lost_track:
            self.paused = True
        else:
            return self._next_head()
        return b""

    def _next_head(self) -> bytes:
        request = self._buffer.lstrip(b"\r\n")
        if len(request) < len(self._buffer):  # empty lines may precede a request (RFC 9112 section 2.2)
            return self._consume(len(self._buffer) - len(request))
        entries = parse_forwarded_for(request[:MAX_HEAD_BYTES])
        if entries is None:
            return b""
        if not (request[:1].isalpha() and request.partition(b"\r\n")[0].endswith(HTTP_VERSIONS)):
            if self._response is None:
                return self._finish()  # another protocol
            raise NotAllowed("malformed HTTP request line")
        client = self._find_client(entries)
        if client != self.next_client:
            if self._lost_track:
                raise NotAllowed("cannot change to another client after a malformed HTTP response")
            if self._response is not None and self._response.ends_connection:
                # The load balancer will retry this request, so a new connection would run it twice.
                self._server_closed = True
                self._buffer = b""
                return b""
            self.next_client = client
            self.paused = self.can_resume = True
            return b""
        head = self._consume(request.index(b"\r\n\r\n") + 4)
        body = RequestBody(head)
        self._response = ResponseTracker(head)
        self._body = body
        return head

    def _finish(self) -> bytes:
        self.finished = True
        return self._consume(len(self._buffer))

    def _consume(self, size: int) -> bytes:
        part = self._buffer[:size]
        self._buffer = self._buffer[size:]
        return part
