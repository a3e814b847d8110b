"""Follow the connections on a pod's lo, and find the one that the proxy has made for our client.

Packets are used instead of sockets, because a refused or short connection is gone before a poll could see it.
"""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.rules.packet import ACK, FIN, RST, SYN
from meshnet.probe.connect.request import Request
from meshnet.probe.legs.exchange import SEQUENCE_SPACE

MAX_CONNECTIONS = 20_000


@dataclass(slots=True)
class Onward:
    """A connection inside the pod. ``first`` is its SYN, or our request if the proxy reuses an open connection."""

    first: Segment
    is_ours: bool = False
    is_established: bool = False
    is_refused: bool = False
    has_our_request: bool = False
    has_other_request: bool = False
    is_abandoned: bool = False  # the proxy closed it first, without sending anything
    is_closed_by_server: bool = False
    is_reset_by_server: bool = False
    request: bytes = b""  # the first bytes in each direction
    response: bytes = b""

    @property
    def has_reacted(self) -> bool:
        """Whether a program, and not only the kernel, has answered."""
        return bool(self.response) or self.is_closed_by_server


class OnwardWatch:
    """Collects the pod's packets while our client is connected.

    Replies are matched by their sequence numbers, because NAT can give each direction other ports.
    """

    def __init__(self, request: Request, source_port: int) -> None:
        self._request = request
        self._client = request.flow.source, source_port
        self._token = request.token.encode()
        self._by_request_start: dict[int, Onward] = {}
        self._by_response_start: dict[int, Onward] = {}
        self._by_ports: dict[tuple[int, int], Onward] = {}
        self._has_other_clients = False

    def add(self, interface: str, segment: Segment) -> None:
        if segment.transport != "tcp":
            return
        if segment.flag_bits & RST and (reset := self._by_ports.get((segment.port, segment.source_port))):
            reset.is_reset_by_server = True
        if interface != "lo":
            is_other_client = (segment.source, segment.source_port) != self._client
            self._has_other_clients |= is_other_client and segment.port == self._request.flow.port
        elif segment.flag_bits & (SYN | ACK) == SYN:
            self._add_syn(segment)
        elif onward := self._by_response_start.get(segment.sequence):
            onward.response = onward.response or segment.payload
            onward.is_closed_by_server |= bool(segment.flag_bits & (FIN | RST))
        elif segment.payload:
            self._add_request(segment)
        elif segment.flag_bits & (FIN | RST) and (onward := self._by_request_start.get(segment.sequence)):
            onward.is_abandoned |= not onward.has_reacted
        elif segment.flag_bits & (SYN | RST):
            self._add_answer_to_syn(segment)

    def identified(self) -> Onward | None:
        """Return the connection that has our client's address or our request. One that works comes first."""
        ours = [onward for onward in self._by_request_start.values() if onward.is_ours]
        port = self._request.flow.port
        return max(ours, key=lambda onward: (onward.first.port == port, onward.is_established), default=None)

    def has_request_in_http1(self) -> bool:
        """Return whether our request went to the application in HTTP/1 on any connection."""
        connections = self._by_request_start.values()
        return any(onward.has_our_request and onward.request.startswith(b"GET ") for onward in connections)

    def only_candidate(self) -> Onward | None:
        """Return the one new connection to the application, if no other client can have caused it."""
        candidates = self._candidates()
        if len(candidates) == 1 and not self._has_other_clients:
            return candidates[0]
        return None

    def echoed_by(self, received: bytes) -> list[Onward]:
        """Return the new connections on which the application did just what our client then saw: greet, or close."""
        if received:
            greeted = [onward for onward in self._candidates() if onward.response]
            return [onward for onward in greeted if received[: len(onward.response)] == onward.response]
        return [onward for onward in self._candidates() if onward.is_closed_by_server and not onward.response]

    def failed_attempt(self) -> Onward | None:
        """Return a new connection to the application if all of them have failed, whoever they were for."""
        candidates = self._candidates()
        if candidates and not any(onward.is_established for onward in candidates):
            return candidates[0]
        return None

    def _candidates(self) -> list[Onward]:
        return [onward for onward in self._by_request_start.values() if onward.first.port == self._request.flow.port]

    def _add_syn(self, syn: Segment) -> None:
        is_ours = (syn.family, syn.source) == (self._request.flow.family, self._request.client)
        if len(self._by_request_start) < MAX_CONNECTIONS:
            onward = self._by_request_start.setdefault((syn.sequence + 1) % SEQUENCE_SPACE, Onward(syn, is_ours))
            self._by_ports[syn.source_port, syn.port] = onward

    def _add_answer_to_syn(self, answer: Segment) -> None:
        onward = self._by_request_start.get(answer.acknowledged)
        if onward is None or onward.is_established:
            return
        if answer.flag_bits & RST:
            onward.is_refused = True
            return
        onward.is_established = True
        self._by_response_start[(answer.sequence + 1) % SEQUENCE_SPACE] = onward

    def _add_request(self, segment: Segment) -> None:
        onward = self._by_request_start.get(segment.sequence)
        if onward:
            onward.request = segment.payload
        if self._token in segment.payload:
            onward = onward or self._by_ports.get((segment.source_port, segment.port))  # it follows a header
            onward = onward or Onward(segment, is_established=True, request=segment.payload)
            onward.is_ours = True
            onward.has_our_request = True
            if onward.first is segment:
                self._by_request_start[segment.sequence] = onward
            self._by_response_start[segment.acknowledged] = onward
        elif onward:
            onward.has_other_request = True
