"""The header space in classes: values of one field that no rule of either set tells apart are one value.

A dimension is a field and its classes, each with a value that stands for it; the first class is the most ordinary
one. A region is a set of classes for each dimension, as bits.
"""

from __future__ import annotations

from bisect import bisect_right

from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK
from meshnet.model.marks import FULL_MASK
from meshnet.model.ranges import merge_ranges
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.fields import Bits, Names, Spans
from meshnet.rules.parsing import MAX_OWNER_ID

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from typing import Any

    from meshnet.model.cidr import Family
    from meshnet.model.host import Host
    from meshnet.model.ranges import Ranges
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import PacketTest
    from meshnet.rules.packet import Packet, Sock
    from meshnet.rules.ruleset import RuleSet

NO_SOCKET, PLAIN_SOCKET, TRANSPARENT_SOCKET = 0, 1, 2


class Dimension:
    """A field's classes. ``masks`` are the classes that questions are known to be true of."""

    def __init__(self, name: str, values: list[Any], masks: dict[object, int] | None = None) -> None:
        self.name = name
        self.values = values
        self.everything = (1 << len(values)) - 1
        self._masks: dict[object, int] = masks if masks is not None else {}

    def mask_of(self, key: object, fits: Callable[[Any], bool]) -> int:
        """The classes that a question is true of."""
        found = self._masks.get(key)
        if found is None:
            found = sum(1 << place for place, item in enumerate(self.values) if fits(item))
            self._masks[key] = found
        return found


STATEFUL_MATCHES = frozenset(("connbytes", "connlimit", "hashlimit", "limit", "quota", "recent", "statistic"))
"""Matches whose answer depends on packets before. Two rules with the same words may get different answers."""


def opaque_match_name(words: Sequence[str], counts: dict[str, int]) -> str:
    """Return the name of a question that only the kernel can answer. ``counts`` numbers those that are asked anew."""
    name = " ".join(words)
    if STATEFUL_MATCHES.isdisjoint(words[:2]):
        return name
    counts[name] = counts.get(name, 0) + 1
    return f"{name} ({counts[name]})"


class MatchedValues:
    """What the rules of both sets and the namespace ask of each field. Of the shape of ``rules.match.World``, so that
    each match tells by itself what it asks."""

    def __init__(self, sets: Iterable[RuleSet], host: Host, family: Family) -> None:
        self.family = family
        self.sets = {item.name: item for item in host.sets}
        self.asked: dict[str, dict[Values, None]] = {}
        self.unknowns: list[str] = []
        self.listeners = False
        self._counts: dict[str, int] = {}
        for rules in sets:
            self._counts.clear()
            for rule in rules.rules():
                for match in rule.matches:
                    match.build_test(self)
                for field, values in rule.target.relevant_values():
                    self.field_test(field, values)
                self.listeners |= isinstance(rule.target, Tproxy)
        for block in _blocks_of(host, family):
            self.field_test("source", Spans((block,)))
            self.field_test("destination", Spans((block,)))

    def field_test(self, field: Field, values: Values, negated: bool = False, absent: bool = False) -> PacketTest:
        del negated, absent
        self.asked.setdefault("port" if field == "icmp" else field, {})[values] = None
        if field == "icmp":
            self.field_test("protocol", Spans(((1, 1) if self.family == 4 else (58, 58),)))
        return _no_test

    def opaque_test(self, words: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        del negated, test
        if (name := opaque_match_name(words, self._counts)) not in self.unknowns:
            self.unknowns.append(name)
        return _no_test

    def find_socket(self, packet: Packet) -> Sock | None:
        raise NotImplementedError

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        raise NotImplementedError

    def translate(self, packet: Packet, target: Any) -> tuple[str, str]:
        raise NotImplementedError

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        raise NotImplementedError

    def spans(self, field: str) -> list[Spans]:
        return [values for values in self.asked.get(field, ()) if isinstance(values, Spans)]

    def links(self, field: str) -> list[str]:
        """Names of interfaces that rules tell apart."""
        names = [name for values in self.asked.get(field, ()) if isinstance(values, Names) for name in values.names]
        listed = ([f"{name[:-1]}0", f"{name[:-1]}9"] if name.endswith("+") else [name] for name in names)
        return list(dict.fromkeys(name for several in listed for name in several))

    def protocols(self) -> set[int]:
        return {first for values in self.spans("protocol") for first, _ in values.spans}

    def states(self) -> set[str]:
        """The states that rules name."""
        return {name for values in self.asked.get("state", ()) for name in getattr(values, "states", ())}

    def dimension(self, field: str, first: Iterable[int], most: int) -> Dimension:
        """The classes of a field with numbers up to ``most``; the numbers in ``first`` stand for theirs."""
        asked = self.spans(field)
        values, masks = equivalence_classes([item.spans for item in asked], first, most)
        return Dimension(field, values, dict(zip(asked, masks, strict=True)))

    def addresses(self, end: str, first: Iterable[int]) -> Dimension:
        return self.dimension(end, first, (1 << ADDRESS_BITS[self.family]) - 1)

    def ports(self, field: str, first: Iterable[int]) -> Dimension:
        return self.dimension(field, first, 65535)

    def ids(self, field: str) -> list[int]:
        """Every id that is a bound of a span, after one that is none."""
        spans = [span for values in self.spans(field) for span in values.spans if span != (0, MAX_OWNER_ID)]
        named = sorted({item for span in spans for item in _bounds(*span) if 0 <= item <= MAX_OWNER_ID})
        unnamed = next(number for number in range(1000, 100_000) if number not in named)
        return [unnamed, *named]

    def marks(self) -> list[int]:
        """Marks that rules tell apart. A question may come after some of the bits were written or copied, so it is
        asked of each part of the bits that a mask leaves; and after others were turned over (``--xor-mark``)."""
        bits = [item for field in ("mark", "connmark") for item in self.asked.get(field, ()) if isinstance(item, Bits)]
        named = {(number, item.mask) for item in bits for number in item.numbers}
        turned = {0, *(number & ~mask & FULL_MASK for number, mask in named)}
        masks = {FULL_MASK, *(item.mask for item in bits)}
        halves = {half for mask in masks for half in (mask, ~mask & FULL_MASK)} | {FULL_MASK}
        parts = {part & other for part in halves for other in halves}
        asked = {
            (mask & part, (number ^ flip) & mask & part) for number, mask in named for flip in turned for part in parts
        }
        numbers = sorted({number for _, number in asked} | {number for number, _ in named})
        beside = [number | ~mask & FULL_MASK for mask in sorted(masks) for number in numbers]
        found: dict[tuple[bool, ...], int] = {}
        for mark in (0, *numbers, *beside, 0x40, 0x5A5A5A5A):
            found.setdefault(tuple(mark & mask == number for mask, number in asked), mark)
        return list(found.values())


def _no_test(_: Packet) -> bool:
    raise NotImplementedError


def _blocks_of(host: Host, family: Family) -> Iterator[tuple[int, int]]:
    """Addresses that the kernel itself treats apart: its own, their networks, loopback, multicast, routes."""
    loopback = LOOPBACK[family]
    yield loopback.network, loopback.last
    every = (1 << ADDRESS_BITS[family]) - 1
    for link in host.links:
        for address in link.addresses:
            if address.family == family:
                low = address.number & ~(every >> address.prefix)
                yield address.number, address.number
                yield low, low | (every >> address.prefix)
    for route in host.routes:
        if route.cidr.family == family:
            yield route.cidr.network, route.cidr.last
    if family == 4:
        yield 0xE0000000, 0xEFFFFFFF
        yield 0xE0000000, 0xE00000FF
        yield every, every
    else:
        yield 0xFF << 120, every
    yield 0, 0


def _bounds(first: int, last: int) -> tuple[int, int, int, int]:
    return first - 1, first, last, last + 1


def equivalence_classes(asked: Sequence[Ranges], first: Iterable[int], most: int) -> tuple[list[int], list[int]]:
    """One number for each way of lying in the asked ranges, and for each of these the classes that lie in them, as
    bits.

    The numbers in ``first`` are preferred. Each range changes the way at two points, so one look along these points is
    enough, however many ranges there are.
    """
    changes: dict[int, int] = {0: 0}
    candidates: set[int] = set()
    for place, ranges in enumerate(asked):
        for low, high in merge_ranges(ranges):
            changes[low] = changes.get(low, 0) ^ 1 << place
            changes[high + 1] = changes.get(high + 1, 0) ^ 1 << place
            candidates |= set(_bounds(low, high))
    points = sorted(changes)
    ways, way = [], 0
    for point in points:
        way ^= changes[point]
        ways.append(way)
    found: dict[int, int] = {}
    for number in (*first, *sorted(number for number in candidates if 0 <= number <= most)):
        found.setdefault(ways[bisect_right(points, number) - 1], number)
    masks = [0] * len(asked)
    for place, way in enumerate(found):
        while way:
            lowest = way & -way
            masks[lowest.bit_length() - 1] |= 1 << place
            way ^= lowest
    return list(found.values()), masks
