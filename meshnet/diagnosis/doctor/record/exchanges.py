"""Group recorded packets into exchanges: a connection's first packet at every point, and what answered it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice, takewhile

from meshnet.compat import former_module
from meshnet.core.model.observed.recording import ACK, RST, SEQUENCE_MASK, SYN, Endpoint, Sighting
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.dialogue import HTTP_REQUESTS, HTTP_STATUSES, Dialogue

MAX_ATTEMPTS = 8
MAX_ONWARD = 8
PATIENCE_MILLISECONDS = 900
ONWARD_MILLISECONDS = 5000
TRANSIT_MILLISECONDS = 100


@dataclass(frozen=True, eq=False)
class Exchange:
    """The recorded packets of one connection, or of one request on an open connection.

    ``requests``: the first packet. ``replies``: its SYN-ACK, RST, ICMP error or datagram. ``segments``: the rest.
    """

    requests: tuple[Sighting, ...]
    replies: tuple[Sighting, ...]
    segments: tuple[Sighting, ...]
    is_cut: bool = False  # later packets of the connection are left out
    bounces: tuple[Sighting, ...] = ()  # the ICMP errors about a datagram's reply

    @property
    def first(self) -> Sighting:
        return self.requests[0]

    @property
    def is_reused(self) -> bool:
        """Whether it starts with data on a connection that was already open."""
        return not self.first.can_open

    @cached_property
    def dialogue(self) -> Dialogue:
        if self.first.transport == "udp":
            return Dialogue(self.requests, self.replies)
        forward = {(packet.sender, packet.receiver) for packet in self.requests}
        from_client = [packet for packet in self.segments if (packet.sender, packet.receiver) in forward]
        from_server = [packet for packet in self.segments if (packet.sender, packet.receiver) not in forward]
        return Dialogue(from_client, from_server)

    def first_request_only(self) -> Exchange:
        """Leave out the later HTTP requests, because a proxy may use the connection for other clients."""
        later = [request.time for request in self.dialogue.requests if request.kind in HTTP_REQUESTS][1:]
        if not later:
            return self
        return replace(self, segments=tuple(packet for packet in self.segments if packet.time < later[0]), is_cut=True)

    def starts_in(self, place: int) -> bool:
        """Return whether a program in that namespace sent the request."""
        here = [packet for packet in self.requests if packet.place == place and packet.point != "conntrack"]
        on_wire = min((packet for packet in here if packet.is_on_wire), key=lambda packet: packet.time, default=None)
        if on_wire is None:
            return any(packet.point != "prerouting" for packet in here)
        return on_wire.point == "out" or on_wire.link == "lo"


class Packets:
    """Recorded packets, indexed by what ties them together."""

    def __init__(self, sightings: Iterable[Sighting]) -> None:
        self._all = sorted(sightings, key=lambda packet: packet.time)
        self._attempts: dict[Symptom, list[Sighting]] = {}
        self._exchanges: dict[Sighting, Exchange] = {}
        self._openings: dict[object, dict[int, Sighting]] = {}
        self._by_identity: dict[object, list[Sighting]] = {}
        self._by_ends: dict[object, list[Sighting]] = {}
        self._by_acknowledged: dict[int, list[Sighting]] = {}
        self._datagrams_to: dict[Endpoint, list[Sighting]] = {}
        for packet in self._all:
            if packet.transport == "udp":
                self._datagrams_to.setdefault(packet.receiver, []).append(packet)
            self._by_identity.setdefault(_identity(packet), []).append(packet)
            self._by_ends.setdefault((packet.transport, packet.sender, packet.receiver), []).append(packet)
            if packet.can_open:
                self._openings.setdefault((packet.transport, packet.receiver), {}).setdefault(
                    packet.source_port, packet
                )
            if packet.flags & ACK and packet.flags & (SYN | RST):
                self._by_acknowledged.setdefault(packet.acknowledged, []).append(packet)

    def attempts(self, symptom: Symptom) -> list[Exchange]:
        """Return the latest attempts of the client in question, oldest first."""
        return list(map(self.exchange, self._all_attempts(symptom)[-MAX_ATTEMPTS:]))

    def _all_attempts(self, symptom: Symptom) -> list[Sighting]:
        if symptom not in self._attempts:
            self._attempts[symptom] = self._find_attempts(symptom)
        return self._attempts[symptom]

    def _find_attempts(self, symptom: Symptom) -> list[Sighting]:
        firsts: dict[object, Sighting] = {}
        candidates = [packet for packet in self._all if is_request(symptom, packet)]
        if symptom.source is None:
            from_user = [packet for packet in candidates if packet.point == "user"]
            candidates = from_user or self._untraced(symptom, candidates)
        for packet in candidates:
            firsts.setdefault((packet.sender, packet.identity if packet.transport == "tcp" else 0), packet)
        # A transparent proxy connects onward with the addresses that a remote client used.
        arrived = [packet for packet in firsts.values() if not self.exchange(packet).starts_in(0)]
        return arrived or list(firsts.values())

    def latest_attempts(self, symptom: Symptom, now: int) -> list[Exchange]:
        """Return the latest attempt that had time to finish, or else the earliest, and those after it."""
        attempts = self._all_attempts(symptom)
        ripe = sum(now - attempt.milliseconds >= PATIENCE_MILLISECONDS for attempt in attempts)
        return list(map(self.exchange, attempts[max(ripe - 1, 0) :][:MAX_ATTEMPTS]))

    def first_reply(self, symptom: Symptom) -> Exchange | None:
        """Return the first reply that came in for the client, at every point, whether or not its request was seen."""
        for reply in self._all:
            if _is_reply(symptom, reply) and (reply.point, reply.place) == ("in", 0) and reply.link != "lo":
                copies = [other for other in self._by_identity[_identity(reply)] if not other.error]
                return Exchange(tuple(dict.fromkeys((reply, *copies))), (), ())
        return None

    def _untraced(self, symptom: Symptom, requests: list[Sighting]) -> list[Sighting]:
        """Find a local client's request without a trace. After REDIRECT, only its reply shows the server's address."""
        if any(packet.point == "output" for packet in requests):
            return []  # the trace says that they are another user's
        for reply in self._all:
            if reply.sender == (symptom.destination, symptom.port) and reply.link == "lo":
                requests += [packet for packet in self._all if packet.can_open and packet.sender == reply.receiver][:1]
        local = (packet for packet in requests if self.exchange(packet).starts_in(0))
        return sorted(local, key=lambda packet: (packet.time, packet.link != "lo"))[:1]  # a later one may be a proxy's

    def exchange(self, first: Sighting) -> Exchange:
        if first not in self._exchanges:
            self._exchanges[first] = self._datagrams(first) if first.transport == "udp" else self._connection(first)
        return self._exchanges[first]

    def _copies(self, packet: Sighting) -> list[Sighting]:
        return [packet, *(other for other in self._by_identity[_identity(packet)] if _is_copy(packet, other))]

    def _errors(self, packet: Sighting) -> list[Sighting]:
        return [other for other in self._by_identity[_identity(packet)] if other.error]

    def _datagrams(self, first: Sighting) -> Exchange:
        requests = self._copies(first)
        ends = dict.fromkeys((packet.sender, packet.receiver) for packet in requests)
        backward = [packet for near, far in ends for packet in self._by_ends.get(("udp", far, near), ())]
        # A server that is bound to all addresses may answer from another one.
        to_client = [*backward, *(packet for near, _ in ends for packet in self._datagrams_to.get(near, ()))]
        answers = [packet for packet in to_client if not packet.error and packet.time >= first.time][:1]
        replies = sorted((copy for answer in answers for copy in self._copies(answer)), key=lambda packet: packet.time)
        clients = {near for near, _ in ends}
        bounces = tuple(error for answer in answers for error in self._errors(answer) if error.receiver in clients)
        return Exchange(tuple(requests), (*self._errors(first), *replies), (), bounces=bounces)

    def _connection(self, first: Sighting) -> Exchange:
        requests = self._copies(first)
        ends = dict.fromkeys(
            pair for packet in requests for pair in ((packet.sender, packet.receiver), (packet.receiver, packet.sender))
        )
        numbers = {(first.identity + 1 + size) & SEQUENCE_MASK for size in (0, first.size) if first.can_open}
        replies = [packet for number in numbers for packet in self._by_acknowledged.get(number, ())]
        ends |= dict.fromkeys((reply.sender, reply.receiver) for reply in replies)
        packets = [packet for near, far in ends for packet in self._by_ends.get(("tcp", near, far), ())]
        packets = _without_twin(packets, requests)
        later = sorted((packet for packet in packets if packet.time >= first.time), key=lambda packet: packet.time)
        if any(reply.flags & SYN for reply in replies):
            replies = [reply for reply in replies if reply.flags & SYN]
        own = takewhile(lambda packet: not _starts_another(first, packet), later)
        segments = tuple(packet for packet in own if packet.size or not packet.flags & SYN)
        return Exchange(tuple(requests), (*self._errors(first), *replies), segments, is_cut=not first.can_open)

    def sent_between(self, exchange: Exchange, end: float) -> Iterator[Sighting]:
        """Yield the first packet of each other request from the start of an exchange until ``end``."""
        own = (*exchange.requests, *exchange.replies)
        known = {frozenset((packet.sender, packet.receiver)) for packet in own}
        own_ends = set(known)
        identities = set(map(_identity, own))
        fresh = set[object]()
        start = bisect_left(self._all, exchange.first.time, key=lambda packet: packet.time)
        for packet in takewhile(lambda packet: packet.time <= end, islice(self._all, start, None)):
            if packet.error or packet.point == "conntrack" or not (packet.can_open or packet.size):
                continue
            ends = frozenset((packet.sender, packet.receiver))
            is_new = _identity(packet) not in identities
            is_next_request = _is_message(packet) and ends not in fresh and ends not in own_ends
            if is_new and (packet.flags & SYN or ends not in known or is_next_request) and not self._is_answer(packet):
                yield packet
            if packet.flags & SYN:
                fresh.add(ends)
            elif _is_message(packet):
                fresh.discard(ends)
            known.add(ends)
            identities.add(_identity(packet))

    def _is_answer(self, packet: Sighting) -> bool:
        if packet.flags & SYN:
            return not packet.can_open
        if packet.contents and packet.contents[0].kind in (*HTTP_STATUSES, "dns-answer"):
            return True
        opening = self._openings.get((packet.transport, packet.sender), {}).get(packet.port)
        own = self._by_ends[packet.transport, packet.sender, packet.receiver][0]
        return (opening is not None and opening.time < own.time) or own.flags & (SYN | ACK) == SYN | ACK

    def openings_like(self, exchange: Exchange) -> list[Sighting]:
        """Return the first packet of each connection to the same destination."""
        return list(self._openings.get((exchange.first.transport, exchange.first.receiver), {}).values())


def is_request(symptom: Symptom, packet: Sighting) -> bool:
    """Return whether a packet could be the first of the connection in question, before any NAT."""
    is_for_server = (packet.family, packet.transport) == (symptom.family, symptom.transport) and packet.receiver == (
        symptom.destination,
        symptom.port,
    )
    is_from_client = symptom.source in (None, packet.source)
    return is_for_server and is_from_client and packet.can_open and not packet.place and packet.point != "conntrack"


def _is_reply(symptom: Symptom, packet: Sighting) -> bool:
    expected = (symptom.family, symptom.transport, symptom.destination, symptom.port, symptom.source)
    if packet.error or (packet.family, packet.transport, *packet.sender, packet.destination) != expected:
        return False
    return packet.transport == "udp" or packet.flags & (SYN | ACK) == SYN | ACK


def with_wire_times(sightings: Sequence[Sighting]) -> list[Sighting]:
    """Give each traced packet the kernel's time from the capture. The trace itself has none."""
    captured: dict[object, Sighting] = {}
    for packet in sorted(sightings, key=lambda packet: packet.time):
        if packet.is_on_wire and not packet.error:
            captured.setdefault((_identity(packet), packet.flags, packet.source_port), packet)
            captured.setdefault((_identity(packet), packet.flags), packet)

    def retime(packet: Sighting) -> Sighting:
        key = _identity(packet), packet.flags
        twin = captured.get((*key, packet.source_port)) or captured.get(key, packet)
        return replace(packet, milliseconds=twin.milliseconds, microseconds=twin.microseconds)

    return [packet if packet.is_on_wire else retime(packet) for packet in sightings]


def _without_twin(packets: list[Sighting], requests: Sequence[Sighting]) -> list[Sighting]:
    """Leave out another leg with the same addresses and ports, as from a proxy that keeps its client's port.

    Only the interface and the direction tell the two apart.
    """

    def crossing(packet: Sighting) -> object:
        near_end = packet.receiver if packet.point == "in" else packet.sender
        return packet.place, packet.link, None if packet.link == "lo" else near_end

    if not requests[0].can_open:
        return packets
    others = {crossing(packet) for packet in packets if packet.can_open and packet.is_on_wire}
    others -= {crossing(packet) for packet in requests if packet.is_on_wire}
    return [packet for packet in packets if not packet.is_on_wire or crossing(packet) not in others]


def _is_copy(packet: Sighting, other: Sighting) -> bool:
    """Return whether a packet with the same identity is the same one at another point, or a retransmission."""
    if other is packet or other.error:
        return False
    if packet.transport == "tcp":
        return other.can_open if packet.can_open else other.size > 0
    if packet.sender == other.receiver or (packet.source_port == other.port != packet.port):
        return False  # an echo has the same length, and in IPv6 the same flow label
    is_same_flow = packet.source_port == other.source_port and packet.port == other.port
    is_alike = packet.contents == other.contents or not (packet.contents and other.contents)
    return is_same_flow or (is_alike and abs(packet.time - other.time) < TRANSIT_MILLISECONDS)


def _is_message(packet: Sighting) -> bool:
    """Return whether a packet starts a request of its own, on a flow that several clients may share."""
    return packet.transport == "udp" or any(content.kind in HTTP_REQUESTS for content in packet.contents)


def _starts_another(first: Sighting, packet: Sighting) -> bool:
    is_next = packet.can_open or (not first.can_open and _is_message(packet))
    return is_next and packet.identity != first.identity and packet.link == first.link


def _identity(packet: Sighting) -> object:
    """A datagram's IP id is often 0, so its source port helps. NAT keeps that port unless it is taken."""
    if packet.transport == "udp" and not packet.identity >> 16:
        return packet.transport, packet.identity, packet.source_port
    return packet.transport, packet.identity


__getattr__ = former_module(__name__.rpartition(".")[0], "onward")  # related_sightings was here
