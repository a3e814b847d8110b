"""Find the legs that may carry a connection on, and weigh what ties each of them to it.

A short connection ends before its owner is looked up. Its packets remain: an onward leg starts after the client's
leg, gets its answer before the client does, and usually carries the same first bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshnet.core.model.observed.recording import FIN, MAX_SIGHTINGS, RST, Sighting
from meshnet.core.model.observed.symptom import Symptom
from meshnet.diagnosis.doctor.record.dialogue import HTTP_STATUSES, Dialogue, Message
from meshnet.diagnosis.doctor.record.exchanges import MAX_ATTEMPTS, ONWARD_MILLISECONDS, Exchange, Packets

MAX_CANDIDATES = 48
MAX_EXAMINED = 400
FIRST_KEPT = 12
LAST_KEPT = 8
HEADER_BYTES = 1000
"""How much a proxy may add to an answer."""
SEAL_BYTES = (16, 17, 24)
"""What the usual ciphers add to a TLS record."""

TRACE_DELAY_MILLISECONDS = 500
"""A packet that only the trace saw has the time at which doctor read it."""


@dataclass(frozen=True, slots=True, order=True)
class LegSimilarity:
    """What two legs have in common. ``has_same_request`` allows for the changes that an HTTP or DNS proxy makes."""

    has_same_request: bool
    has_same_answer: bool
    has_same_bytes: bool
    has_same_size: bool  # of an answer that is encrypted on one leg


def compare(leg: Dialogue, onward: Dialogue) -> LegSimilarity:
    pairs = [
        (request, other) for request in leg.requests for other in onward.requests[:1] if request.time <= other.time
    ]
    body = next((answer for answer in onward.answers if answer.kind not in HTTP_STATUSES), None)
    answers = [body] if body else onward.answers[:1]
    has_same_answer = any(_is_copy(answer, other) for answer in answers for other in leg.answers)
    has_same_request = any(request.content.gist == other.content.gist != 0 for request, other in pairs)
    is_greeting = has_same_answer and not leg.requests and not onward.requests
    has_same_bytes = any(_is_copy(*pair) for pair in pairs)
    has_same_size = not has_same_request and (_is_sealed_copy(leg, onward) or _is_sealed_copy(onward, leg))
    return LegSimilarity(has_same_request or is_greeting, has_same_answer, has_same_bytes, has_same_size)


def _is_sealed_copy(sealed: Dialogue, plain: Dialogue) -> bool:
    """A short answer must match to the byte. A long one may have got other headers."""
    if not (sealed.tls_answers and plain.answers):
        return False
    size = plain.answer_size
    if size > 2 * HEADER_BYTES:
        return abs(sealed.answer_size - size) < HEADER_BYTES + size // 50
    return sealed.tls_answers[0].content.length - size in SEAL_BYTES


def _is_copy(original: Message, copy: Message) -> bool:
    return original.time <= copy.time and original.content.digest == copy.content.digest != 0


def deadline(exchange: Exchange) -> float:
    """Return the time after which a program's new connections can't be for this one."""
    dialogue = exchange.dialogue
    if dialogue.statuses:
        return next((status for status in dialogue.statuses if status.code >= 500), dialogue.statuses[-1]).time
    asked = max((request.time for request in dialogue.requests[:FIRST_KEPT]), default=exchange.first.time)
    if dialogue.answers and dialogue.protocol != "tls":  # a program that ends TLS answers the handshake by itself
        return dialogue.answers[-1].time
    return dialogue.server.end.time if dialogue.server.end else asked + ONWARD_MILLISECONDS


def candidates(packets: Packets, exchange: Exchange) -> list[Exchange]:
    """Return what local programs sent while the exchange waited for its answer, the most alike first."""
    end = deadline(exchange)
    others = packets.sent_between(exchange, end + TRACE_DELAY_MILLISECONDS)
    timely = [packet for packet in others if packet.time <= end or not packet.is_on_wire]
    legs = [leg for leg in map(packets.exchange, timely[:MAX_EXAMINED]) if leg.starts_in(leg.first.place)]
    legs = [leg for leg in legs if leg.first.time <= end or not any(packet.is_on_wire for packet in leg.requests)]
    # Half of the room is for the earliest, because an encrypted or refused leg looks like nothing.
    alike = sorted(legs, key=lambda leg: compare(exchange.dialogue, leg.dialogue), reverse=True)
    return list(dict.fromkeys((*alike[: MAX_CANDIDATES // 2], *legs)))[:MAX_CANDIDATES]


def related_sightings(symptom: Symptom, sightings: Sequence[Sighting], milliseconds: int = 0) -> list[Sighting]:
    """Return the packets of the attempts, and of the connections that may have been opened for the latest ones."""
    packets = Packets(sightings)
    related: list[Sighting] = []
    for attempt in packets.latest_attempts(symptom, milliseconds):
        related += _essentials(attempt)
        for leg in candidates(packets, attempt):
            related += [*_essentials(leg), *packets.openings_like(leg)[: MAX_ATTEMPTS + 1]]
    related += [packet for attempt in packets.attempts(symptom) for packet in _essentials(attempt)]
    if not related and (reply := packets.first_reply(symptom)):
        related += _essentials(reply)
    kept = set(list(dict.fromkeys(related))[:MAX_SIGHTINGS])
    return [packet for packet in dict.fromkeys(sightings) if packet in kept]


def _essentials(exchange: Exchange) -> Iterator[Sighting]:
    """Yield the handshake, and the first and last packets of each sort at each point."""
    yield from (*exchange.requests[:50], *exchange.replies[:50], *exchange.bounces[:1])
    groups: dict[object, list[Sighting]] = {}
    for packet in exchange.segments:
        sort = packet.contents[0].kind if packet.contents else bool(packet.size), packet.flags & (FIN | RST)
        groups.setdefault((packet.place, packet.link, packet.point, packet.sender, sort), []).append(packet)
    for group in groups.values():
        yield from (*group[:FIRST_KEPT], *group[-LAST_KEPT:])


Likeness = LegSimilarity  # deprecated
