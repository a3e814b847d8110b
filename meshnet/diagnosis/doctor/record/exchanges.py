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
    """``requests``: the first packet. ``replies``: its SYN-ACK, RST, ICMP error or datagram. ``segments``: the rest."""

    requests: tuple[Sighting, ...]
    replies: tuple[Sighting, ...]
    segments: tuple[Sighting, ...]
    is_cut: bool = False  # later packets of the connection are left out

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
        forward = {(one.sender, one.receiver) for one in self.requests}
        from_client = [one for one in self.segments if (one.sender, one.receiver) in forward]
        return Dialogue(from_client, [one for one in self.segments if (one.sender, one.receiver) not in forward])

    def first_request_only(self) -> Exchange:
        """Leave out the later HTTP requests, because a proxy may use the connection for other clients."""
        later = [one.time for one in self.dialogue.requests if one.kind in HTTP_REQUESTS][1:]
        if not later:
            return self
        return replace(self, segments=tuple(one for one in self.segments if one.time < later[0]), is_cut=True)

    def starts_in(self, place: int) -> bool:
        """Return whether a program in that namespace sent the request."""
        here = [one for one in self.requests if one.place == place and one.point != "conntrack"]
        on_wire = min((one for one in here if one.is_on_wire), key=lambda one: one.time, default=None)
        if on_wire is None:
            return any(one.point != "prerouting" for one in here)
        return on_wire.point == "out" or on_wire.link == "lo"


class Packets:
    """Recorded packets, indexed by what ties them together."""

    def __init__(self, sightings: Iterable[Sighting]) -> None:
        self._all = sorted(sightings, key=lambda one: one.time)
        self._attempts: dict[Symptom, list[Sighting]] = {}
        self._exchanges: dict[Sighting, Exchange] = {}
        self._openings: dict[object, dict[int, Sighting]] = {}
        self._by_identity: dict[object, list[Sighting]] = {}
        self._by_ends: dict[object, list[Sighting]] = {}
        self._by_acknowledged: dict[int, list[Sighting]] = {}
        self._datagrams_to: dict[Endpoint, list[Sighting]] = {}
        for one in self._all:
            if one.transport == "udp":
                self._datagrams_to.setdefault(one.receiver, []).append(one)
            self._by_identity.setdefault(_identity(one), []).append(one)
            self._by_ends.setdefault((one.transport, one.sender, one.receiver), []).append(one)
            if one.can_open:
                self._openings.setdefault((one.transport, one.receiver), {}).setdefault(one.source_port, one)
            if one.flags & ACK and one.flags & (SYN | RST):
                self._by_acknowledged.setdefault(one.acknowledged, []).append(one)

    def attempts(self, symptom: Symptom) -> list[Exchange]:
        """Return the latest attempts of the client in question, oldest first."""
        return list(map(self.exchange, self._all_attempts(symptom)[-MAX_ATTEMPTS:]))

    def _all_attempts(self, symptom: Symptom) -> list[Sighting]:
        if symptom not in self._attempts:
            self._attempts[symptom] = self._find_attempts(symptom)
        return self._attempts[symptom]

    def _find_attempts(self, symptom: Symptom) -> list[Sighting]:
        firsts: dict[object, Sighting] = {}
        candidates = [one for one in self._all if is_request(symptom, one)]
        if symptom.source is None:
            candidates = [one for one in candidates if one.point == "user"] or self._untraced(symptom, candidates)
        for one in candidates:
            firsts.setdefault((one.sender, one.identity if one.transport == "tcp" else 0), one)
        # A transparent proxy connects onward with the addresses that a remote client used.
        arrived = [one for one in firsts.values() if not self.exchange(one).starts_in(0)]
        return arrived or list(firsts.values())

    def latest_attempts(self, symptom: Symptom, now: int) -> list[Exchange]:
        """Return the latest attempt that had time to finish, or else the earliest, and those after it."""
        attempts = self._all_attempts(symptom)
        ripe = sum(now - one.milliseconds >= PATIENCE_MILLISECONDS for one in attempts)
        return list(map(self.exchange, attempts[max(ripe - 1, 0) :][:MAX_ATTEMPTS]))

    def _untraced(self, symptom: Symptom, requests: list[Sighting]) -> list[Sighting]:
        """Find a local client's request without a trace. After REDIRECT, only its reply shows the server's address."""
        if any(one.point == "output" for one in requests):
            return []  # the trace says that they are another user's
        for reply in self._all:
            if reply.sender == (symptom.destination, symptom.port) and reply.link == "lo":
                requests += [one for one in self._all if one.can_open and one.sender == reply.receiver][:1]
        local = (one for one in requests if self.exchange(one).starts_in(0))
        return sorted(local, key=lambda one: (one.time, one.link != "lo"))[:1]  # a later one may be a proxy's

    def exchange(self, first: Sighting) -> Exchange:
        if first not in self._exchanges:
            self._exchanges[first] = self._datagrams(first) if first.transport == "udp" else self._connection(first)
        return self._exchanges[first]

    def _copies(self, packet: Sighting) -> list[Sighting]:
        return [packet, *(one for one in self._by_identity[_identity(packet)] if _is_copy(packet, one))]

    def _errors(self, packet: Sighting) -> list[Sighting]:
        return [one for one in self._by_identity[_identity(packet)] if one.error]

    def _datagrams(self, first: Sighting) -> Exchange:
        requests = self._copies(first)
        ends = dict.fromkeys((one.sender, one.receiver) for one in requests)
        backward = [one for near, far in ends for one in self._by_ends.get(("udp", far, near), ())]
        # A server that is bound to all addresses may answer from another one.
        to_client = [*backward, *(one for near, _ in ends for one in self._datagrams_to.get(near, ()))]
        answers = [one for one in to_client if not one.error and one.time >= first.time][:1]
        replies = sorted((one for answer in answers for one in self._copies(answer)), key=lambda one: one.time)
        return Exchange(tuple(requests), (*self._errors(first), *replies), ())

    def _connection(self, first: Sighting) -> Exchange:
        requests = self._copies(first)
        ends = dict.fromkeys(
            pair for one in requests for pair in ((one.sender, one.receiver), (one.receiver, one.sender))
        )
        numbers = {(first.identity + 1 + size) & SEQUENCE_MASK for size in (0, first.size) if first.can_open}
        replies = [one for number in numbers for one in self._by_acknowledged.get(number, ())]
        ends |= dict.fromkeys((reply.sender, reply.receiver) for reply in replies)
        packets = (one for near, far in ends for one in self._by_ends.get(("tcp", near, far), ()))
        later = sorted((one for one in packets if one.time >= first.time), key=lambda one: one.time)
        if any(one.flags & SYN for one in replies):
            replies = [one for one in replies if one.flags & SYN]
        own = takewhile(lambda one: not _starts_another(first, one), later)
        segments = tuple(one for one in own if one.size or not one.flags & SYN)
        return Exchange(tuple(requests), (*self._errors(first), *replies), segments, is_cut=not first.can_open)

    def sent_between(self, exchange: Exchange, end: float) -> Iterator[Sighting]:
        """Yield the first packet of each other request from the start of an exchange until ``end``."""
        own = (*exchange.requests, *exchange.replies)
        known = {frozenset((one.sender, one.receiver)) for one in own}
        own_ends = set(known)
        identities = set(map(_identity, own))
        fresh = set[object]()
        start = bisect_left(self._all, exchange.first.time, key=lambda one: one.time)
        for one in takewhile(lambda one: one.time <= end, islice(self._all, start, None)):
            if one.error or one.point == "conntrack" or not (one.can_open or one.size):
                continue
            ends = frozenset((one.sender, one.receiver))
            is_new = _identity(one) not in identities
            is_next_request = _is_message(one) and ends not in fresh and ends not in own_ends
            if is_new and (one.flags & SYN or ends not in known or is_next_request) and not self._is_answer(one):
                yield one
            if one.flags & SYN:
                fresh.add(ends)
            elif _is_message(one):
                fresh.discard(ends)
            known.add(ends)
            identities.add(_identity(one))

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


def with_wire_times(sightings: Sequence[Sighting]) -> list[Sighting]:
    """Give each traced packet the kernel's time from the capture. The trace itself has none."""
    captured: dict[object, Sighting] = {}
    for one in sorted(sightings, key=lambda one: one.time):
        if one.is_on_wire and not one.error:
            captured.setdefault((_identity(one), one.flags, one.source_port), one)
            captured.setdefault((_identity(one), one.flags), one)

    def retime(packet: Sighting) -> Sighting:
        key = _identity(packet), packet.flags
        twin = captured.get((*key, packet.source_port)) or captured.get(key, packet)
        return replace(packet, milliseconds=twin.milliseconds, microseconds=twin.microseconds)

    return [one if one.is_on_wire else retime(one) for one in sightings]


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
    return packet.transport == "udp" or any(one.kind in HTTP_REQUESTS for one in packet.contents)


def _starts_another(first: Sighting, packet: Sighting) -> bool:
    is_next = packet.can_open or (not first.can_open and _is_message(packet))
    return is_next and packet.identity != first.identity and packet.link == first.link


def _identity(packet: Sighting) -> object:
    """A datagram's IP id is often 0, so its source port helps. NAT keeps that port unless it is taken."""
    if packet.transport == "udp" and not packet.identity >> 16:
        return packet.transport, packet.identity, packet.source_port
    return packet.transport, packet.identity


__getattr__ = former_module(__name__.rpartition(".")[0], "onward")  # related_sightings was here
