"""What the two ends of one leg said to each other: the classes of their messages, and how much of it arrived."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from meshnet.core.model.observed.recording import ACK, FIN, RST, SEQUENCE_MASK, Content, ContentKind, Sighting

HTTP_REQUESTS: tuple[ContentKind, ...] = ("http-request", "http-head")
HTTP_STATUSES: tuple[ContentKind, ...] = ("http-status", "http-chunked", "http-stream")
SOCKS_COMMANDS: tuple[ContentKind, ...] = ("socks4", "socks5")
RETRANSMISSION_MILLISECONDS = 150
MAX_TICKET_BYTES = 2000
SOCKS_CONNECT = 1
CONTINUE_CODES = (100, 102, 103)


@dataclass(frozen=True, slots=True)
class Message:
    content: Content
    packet: Sighting

    @property
    def kind(self) -> ContentKind:
        return self.content.kind

    @property
    def code(self) -> int:
        return self.content.code

    @property
    def time(self) -> float:
        return self.packet.time

    @property
    def protocol(self) -> str:
        """Return a word such as http, tls or data."""
        return "socks" if self.kind in SOCKS_COMMANDS else self.kind.partition("-")[0]


class Side:
    """The packets that one end sent. ``data`` has each once, however often it was seen or sent."""

    def __init__(self, packets: Iterable[Sighting]) -> None:
        on_wire = (packet for packet in packets if packet.is_on_wire and not packet.error)
        self.packets = sorted(on_wire, key=lambda packet: packet.time)
        unique: dict[int, Sighting] = {}
        for packet in self.packets:
            if packet.size or packet.transport == "udp":
                unique.setdefault(packet.identity, packet)
        self.data = list(unique.values())
        if self.data and self.data[0].transport == "tcp":
            start = self.data[0].identity
            self.data.sort(key=lambda packet: distance(start, packet.identity))
        self.messages = [
            Message(part, packet) for packet in self.data for part in packet.contents or (Content("data"),)
        ]
        self.end = next((packet for packet in self.packets if packet.flags & (FIN | RST)), None)

    def acknowledged_from(self, sequence: int) -> int:
        """Return how many bytes this end has acknowledged from that sequence number on."""
        distances = (distance(sequence, packet.acknowledged) for packet in self.packets if packet.flags & ACK)
        return max(distances, default=0)

    def sent_from(self, sequence: int) -> int:
        return max((distance(sequence, packet.identity) + packet.size for packet in self.packets), default=0)

    def size(self, start: Sighting) -> int:
        """Return how many bytes this end sent from that packet on."""
        return self.sent_from(start.identity) if start.transport == "tcp" else start.size

    def unacknowledged(self, peer: Side) -> list[Sighting]:
        """Return each sighting of the data that the peer never acknowledged."""
        return [
            packet for packet in self.packets if packet.size and peer.acknowledged_from(packet.identity) < packet.size
        ]


class Dialogue:
    """The messages that the client and the server of one connection sent each other.

    ``requests`` and ``answers`` are the messages after a PROXY ``header`` and after the opening of a ``tunnel``.
    ``tunnel_replies`` has what a SOCKS or HTTP proxy said to that opening.
    """

    def __init__(self, from_client: Iterable[Sighting], from_server: Iterable[Sighting]) -> None:
        self.client = Side(from_client)
        self.server = Side(from_server)
        requests = list(self.client.messages)
        answers = list(self.server.messages)
        self.header = requests.pop(0) if requests and requests[0].kind == "proxy-header" else None
        self.tunnel: Message | None = None
        self.tunnel_replies: list[Message] = []
        # After a 407, a client may ask again on the same connection. The last attempt counts.
        while requests and requests[0].kind == "http-connect":
            self.tunnel = requests.pop(0)
            self.tunnel_replies = _take_through(answers, HTTP_STATUSES)
            if self.tunnel_replies and self.tunnel_replies[-1].kind in HTTP_STATUSES:
                del self.tunnel_replies[:-1]  # the body of the previous refusal
        if requests and not self.tunnel and _opens_socks(requests[0], answers):
            self.tunnel = _take_through(requests, SOCKS_COMMANDS)[0]
            self.tunnel_replies = _take_through(answers, SOCKS_COMMANDS)
        if self.tunnel and requests and requests[0].kind == "proxy-header":
            self.header = requests.pop(0)
        self.requests = list(map(_outside_socks, requests))
        if self.protocol in ("", "data", "dns"):
            answers = list(map(_outside_socks, answers))
        self.answers = [
            answer for answer in answers if answer.kind not in HTTP_STATUSES or answer.code not in CONTINUE_CODES
        ]

    @property
    def protocol(self) -> str:
        return self.requests[0].protocol if self.requests else ""

    @property
    def statuses(self) -> list[Message]:
        return [answer for answer in self.answers if answer.kind in HTTP_STATUSES and self.protocol == "http"]

    @property
    def tls_finished(self) -> Message | None:
        """The client's last part of a TLS handshake."""
        messages = self.requests if self.protocol == "tls" else ()
        return next((message for message in messages if message.kind in ("tls-data", "tls-handshake")), None)

    @property
    def tls_requests(self) -> list[Message]:
        """The client's records after the handshake. In TLS 1.3, its first encrypted one still belongs to that."""
        records = [request for request in self.requests if request.kind == "tls-data" and self.protocol == "tls"]
        return records[1:] if records and records[0] is self.tls_finished and records[0].code == 1 else records

    @property
    def tls_answers(self) -> list[Message]:
        """The server's records after the handshake, without the two equal session tickets that TLS 1.3 often has."""
        finished = self.tls_finished
        records = [
            answer for answer in self.answers if finished and answer.time >= finished.time and answer.kind == "tls-data"
        ]
        for count in (1, 2):
            lengths = {record.content.length for record in records[:count]}
            is_pair = sum(record.code for record in records[:count]) == 2 and len(lengths) == 1
            if is_pair and 0 < min(lengths) < MAX_TICKET_BYTES:
                return records[count:]
        return records

    @property
    def answer_size(self) -> int:
        answers = self.tls_answers if self.protocol == "tls" else self.answers
        return self.server.size(answers[0].packet) if answers else 0

    @property
    def is_for_proxy(self) -> bool:
        return bool(self.tunnel or (self.protocol == "http" and self.requests[0].code))

    @property
    def has_server_closed_first(self) -> bool:
        server = self.server.end
        client = self.client.end
        return server is not None and (client is None or server.time < client.time)


def distance(start: int, end: int) -> int:
    """Return the signed difference of two sequence numbers."""
    half = SEQUENCE_MASK // 2
    return ((end - start + half) & SEQUENCE_MASK) - half


def was_retransmitted(packets: Sequence[Sighting]) -> bool:
    first_times: dict[int, float] = {}
    delays = (packet.time - first_times.setdefault(packet.identity, packet.time) for packet in packets)
    return any(delay >= RETRANSMISSION_MILLISECONDS for delay in delays)


def _opens_socks(request: Message, answers: Sequence[Message]) -> bool:
    """A few bytes of any binary protocol can look like SOCKS, so a binary answer must look like it too."""
    is_greeting = request.kind == "socks-hello" or (request.kind, request.code) == ("socks4", SOCKS_CONNECT)
    return is_greeting and not (answers and answers[0].kind == "data")


def _outside_socks(message: Message) -> Message:
    """Return a message that no SOCKS greeting has led to as plain data, even if it looks like SOCKS."""
    return Message(Content("data"), message.packet) if message.protocol == "socks" else message


def _take_through(messages: list[Message], kinds: Sequence[ContentKind]) -> list[Message]:
    """Remove and return the messages up to the first of these kinds, or all of them."""
    count = next((number for number, message in enumerate(messages, 1) if message.kind in kinds), len(messages))
    taken = messages[:count]
    messages[:] = messages[count:]
    return taken
