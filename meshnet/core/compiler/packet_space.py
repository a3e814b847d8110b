"""Search all new connections for one that matches some selectors and not others.

Selector ``i`` is bit ``i`` of a mask. Each field of a packet has few classes of values that the selectors tell apart.
A packet is one class of each field, and the selectors that match it are the AND of the classes' masks.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any

from meshnet.core.model.captures import Addresses, Destinations, Selector
from meshnet.core.model.cidr import ADDRESS_BITS, LINK_LOCAL, LOOPBACK, MULTICAST, Cidr, Family, parse_address
from meshnet.core.model.ports import MAX_PORT
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.sender_tree import SENDER_FIELDS
from meshnet.core.model.spec import MAX_ID

Classes = dict[int, Any]
"""For each mask, a value of the field that exactly these selectors accept. The most ordinary values come first."""
Packet = dict[str, Any]
"""A value for each field of a Selector, and for ``family`` and ``is_own``. A destination of None is the host."""
Narrow = Callable[[int, int], int | None]
"""Takes the selectors that can still match, and those that accept any value in the remaining fields. Returns the ones
that still matter, or None if no such packet is of interest."""

MAX_STEPS = 30_000_000
"""The problem is NP-hard. A spec with the most rules allowed, all different in three fields, needs a third of this."""

BROADCAST = 0xFFFFFFFF
CLIENTS = {4: "192.0.2.10", 6: "2001:db8::10"}
SERVERS = {4: "203.0.113.1", 6: "2001:db8:1::1"}


class TooComplex(Exception):
    """The search needs more than MAX_STEPS."""


class PacketSpace:
    """The set of all new connections, searchable by the selectors that they match.

    ``families`` has those of each selector. ``own`` are the host's known addresses, apart from loopback.

    A listed address is the host's only if it is in ``own``. With ``may_move``, it can also belong to another host.
    A selector's ``among`` is ignored, so for an exact answer it must be ``spelled_out``.
    """

    def __init__(
        self, selectors: Sequence[Selector], families: Sequence[tuple[Family, ...]], own: Addresses, may_move: bool
    ) -> None:
        # Each selector in an ``unless`` gets a further bit, so that the classes tell its values apart.
        self._excluding: dict[Selector, int] = {}
        for index, selector in enumerate(selectors):
            for excluded in selector.unless or ():
                self._excluding[excluded] = self._excluding.get(excluded, 0) | 1 << index
        self._selectors = [*selectors, *self._excluding]
        families = [*families, *[()] * len(self._excluding)]
        self._steps = 0
        self._last_bit = 0
        self._accepted_by_last: dict[int, Classes] = {}
        self._regions = list(self._split(families, own, may_move))

    def find(self, bit: int, others: int, narrow: Narrow) -> Packet | None:
        """Return a packet that the selector ``bit`` matches, and whose matches among ``others`` satisfy ``narrow``."""
        for members, fields in self._regions_of(bit):
            certain = [-1]  # by the number of remaining fields
            for classes in reversed(fields.values()):
                certain.append(certain[-1] & _common(classes))
            if (values := self._search(list(fields.values()), others & members, certain, narrow, set())) is not None:
                return dict(zip(fields, values, strict=True))
        return None

    def neighbours(self, bit: int) -> tuple[int, int]:
        """Return the selectors that match some packet of the selector ``bit``, and those that match all of them."""
        some = 0
        every = -1
        for members, fields in self._regions_of(bit):
            touching = members
            for classes in fields.values():
                touching &= _union(classes)
                every &= members & _common(classes)
            some |= touching
        return some, every & some

    def _regions_of(self, bit: int) -> Iterator[tuple[int, dict[str, Classes]]]:
        for members, fields in self._regions:
            if members & bit:
                self._spend(sum(map(len, fields.values())))
                accepted = {name: self._accepted(classes, bit) for name, classes in fields.items()}
                if all(accepted.values()):
                    yield members, accepted

    def _accepted(self, classes: Classes, bit: int) -> Classes:
        """Return the classes that a selector accepts. Regions share most fields, and callers ask several times."""
        if bit != self._last_bit:
            self._last_bit = bit
            self._accepted_by_last = {}
        if id(classes) not in self._accepted_by_last:
            self._accepted_by_last[id(classes)] = {mask: example for mask, example in classes.items() if mask & bit}
        return self._accepted_by_last[id(classes)]

    def _search(
        self, fields: list[Classes], matching: int, certain: list[int], narrow: Narrow, failed: set[tuple[int, int]]
    ) -> list[Any] | None:
        relevant = narrow(matching, certain[len(fields)])
        if relevant is None or (len(fields), relevant) in failed:
            return None
        if not fields:
            return []
        for mask, example in fields[0].items():
            self._spend(10)
            if (rest := self._search(fields[1:], relevant & mask, certain, narrow, failed)) is not None:
                return [example, *rest]
        failed.add((len(fields), relevant))
        return None

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > MAX_STEPS:
            raise TooComplex

    def _split(
        self, families: Sequence[tuple[Family, ...]], own: Addresses, may_move: bool
    ) -> Iterator[tuple[int, dict[str, Classes]]]:
        """Yield the parts of the space in which the fields are independent, each with the selectors that apply."""
        shared = {
            "transports": self._named("transports", ("tcp", "udp", "icmp")),
            "ports": self._numbered("ports", 443, 1, MAX_PORT),
            "macs": self._named("macs", [None, *self._values("macs")]),
            "users": self._numbered("users", 1000, 0, MAX_ID),
            "groups": self._numbered("groups", 1000, 0, MAX_ID),
            "cgroups": self._named("cgroups", ["", *self._values("cgroups")], _enclosing_cgroups),
            "marks": self._marks(),
            "exits": self._named("exits", _interface_examples(self._values("exits")), _interface_patterns),
        }
        interfaces = self._named("interfaces", _interface_examples(self._values("interfaces")), _interface_patterns)
        loopback = self._named("interfaces", ["lo"], _interface_patterns)
        for family in (4, 6):
            sources = self._sources(family)
            destinations = self._destinations(family, own.ranges(family), may_move)
            for direction, is_own in destinations:
                members = _mask(
                    selector.direction == direction and family in enabled
                    for selector, enabled in zip(self._selectors, families, strict=True)
                )
                fields: dict[str, Classes] = {
                    "direction": {-1: direction},
                    "family": {-1: family},
                    "is_own": {-1: is_own},
                    "interfaces": loopback if (direction, is_own) == ("out", True) else interfaces,
                    "sources": sources[direction],
                    "destinations": destinations[direction, is_own],
                    **shared,
                }
                if self._excluding:
                    fields |= {name: self._without_excluded(name, fields[name]) for name in SENDER_FIELDS}
                yield members, dict(sorted(fields.items(), key=lambda field: len(field[1])))

    def _without_excluded(self, field: str, classes: Classes) -> Classes:
        """Take each selector out of the classes that its ``unless`` has."""
        first_bit = len(self._selectors) - len(self._excluding)
        exclusions = [
            (1 << index, owners)
            for index, (excluded, owners) in enumerate(self._excluding.items(), first_bit)
            if getattr(excluded, field) is not None
        ]
        return {
            mask & ~_union(owners for bit, owners in exclusions if mask & bit): example
            for mask, example in classes.items()
        }

    def _values(self, field: str) -> list[Any]:
        return list(dict.fromkeys(entry for selector in self._selectors for entry in getattr(selector, field) or ()))

    def _unrestricted(self, field: str) -> int:
        return _mask(getattr(selector, field) is None for selector in self._selectors)

    def _named(
        self, field: str, examples: Iterable[Any], accepted_by: Callable[[Any], Iterable[Any]] = lambda name: (name,)
    ) -> Classes:
        masks: dict[Any, int] = {}
        for index, selector in enumerate(self._selectors):
            for entry in getattr(selector, field) or ():
                masks[entry] = masks.get(entry, 0) | 1 << index
        unrestricted = self._unrestricted(field)
        classes: Classes = {}
        for example in examples:
            classes.setdefault(unrestricted | _union(masks.get(entry, 0) for entry in accepted_by(example)), example)
        return classes

    def _marks(self) -> Classes:
        marks = self._values("marks")
        examples = [0, *(mark.number for mark in marks)]
        return self._named("marks", examples, lambda number: (mark for mark in marks if mark.matches(number)))

    def _numbered(self, field: str, ordinary: int, low: int, high: int) -> Classes:
        unrestricted = self._unrestricted(field)
        pieces = _sweep([getattr(selector, field) or () for selector in self._selectors], ordinary, low, high)
        return {mask | unrestricted: first for mask, (first, _) in pieces.items()}

    def _sources(self, family: Family) -> dict[str, Classes]:
        lists = [selector.sources.ranges(family) if selector.sources else () for selector in self._selectors]
        loopback = 1 << len(lists)
        unrestricted = self._unrestricted("sources")
        pieces = _address_pieces([*lists, _span(LOOPBACK[family])], CLIENTS[family])
        classes = {mask | unrestricted: address for mask, address in pieces.items()}
        return {"out": classes, "in": {mask: address for mask, address in classes.items() if not mask & loopback}}

    def _destinations(self, family: Family, own: Ranges, may_move: bool) -> dict[tuple[str, bool], Classes]:
        """Return the classes by direction, and by whether the packet is for the host."""
        targets = [selector.destinations or Destinations() for selector in self._selectors]
        lists = [target.listed.ranges(family) for target in targets]
        broadcasts = ((BROADCAST, BROADCAST),) if family == 4 else ()
        special = (own, broadcasts, *(_span(cidrs[family]) for cidrs in (LOOPBACK, MULTICAST, LINK_LOCAL)))
        known, broadcast, loopback, multicast, link_local = (1 << len(lists) + index for index in range(len(special)))
        everything = _span(Cidr(family, 0, 0))
        unrestricted = self._unrestricted("destinations") | _mask(ranges == everything for ranges in lists)
        to_host = unrestricted | _mask(target.own for target in targets)
        to_remote = unrestricted | _mask(family in target.remote for target in targets)
        to_broadcast = unrestricted | _mask(target.broadcast for target in targets)
        remote: Classes = {}
        local: Classes = {}
        for mask, address in _address_pieces([*lists, *special], SERVERS[family]).items():
            if mask & (known | loopback):
                local[mask | to_host] = address
            if mask & loopback or (mask & known and not may_move):
                continue
            if mask & broadcast:
                remote[mask | to_broadcast] = address
            else:
                remote[mask | (unrestricted if mask & (multicast | link_local) else to_remote)] = address
        local[to_host] = None
        arriving = {mask: address for mask, address in local.items() if not mask & loopback}
        return {("in", False): remote, ("in", True): arriving, ("out", False): remote, ("out", True): local}


def _sweep(lists: Sequence[Ranges], ordinary: int, low: int, high: int) -> dict[int, tuple[int, int]]:
    """Return a range of numbers for each combination of lists that has one, starting with ``ordinary``."""
    masks: dict[Ranges, int] = {}
    for index, ranges in enumerate(lists):  # many rules may share one long list
        masks[ranges] = masks.get(ranges, 0) | 1 << index
    pieces = {_union(mask for ranges, mask in masks.items() if _contains(ranges, ordinary)): (ordinary, ordinary)}
    edges = heapq.merge(*(_edges(ranges, mask) for ranges, mask in masks.items()), [(high + 1, 0)])
    current = 0
    start = low
    for point, changes in groupby(edges, itemgetter(0)):
        if current not in pieces and start < point:
            pieces[current] = (start, point - 1)
        start = max(point, low)
        for _, mask in changes:
            current ^= mask
    return pieces


def _edges(ranges: Ranges, mask: int) -> Iterator[tuple[int, int]]:
    for first, last in ranges:
        yield first, mask
        yield last + 1, mask


def _contains(ranges: Ranges, number: int) -> bool:
    position = bisect_right(ranges, number, key=itemgetter(0))
    return position > 0 and number <= ranges[position - 1][1]


def _address_pieces(lists: Sequence[Ranges], ordinary: str) -> Classes:
    family, address = parse_address(ordinary)
    pieces = _sweep(lists, address, 0, (1 << ADDRESS_BITS[family]) - 1)
    return {mask: min(first + 1, last) for mask, (first, last) in pieces.items()}  # the first is the network's


def _span(cidr: Cidr) -> Ranges:
    return ((cidr.network, cidr.last),)


def _interface_examples(patterns: list[str]) -> Iterator[str]:
    """No pattern has an asterisk, so a name that ends in one stands for the names that no longer pattern matches."""
    yield "eth0"
    for pattern in (*patterns, "+"):
        if pattern.endswith("+"):
            yield from (f"{pattern[:-1] or 'eth'}1", f"{pattern[:-1]}*")
        elif pattern != "lo":
            yield pattern


def _interface_patterns(name: str) -> list[str]:
    return [name, *(f"{name[:length]}+" for length in range(len(name) + 1))]


def _enclosing_cgroups(path: str) -> list[str]:
    parts = path.split("/")
    return ["/".join(parts[:depth]) for depth in range(1, len(parts) + 1)]


def _mask(conditions: Iterable[bool]) -> int:
    return sum(1 << index for index, holds in enumerate(conditions) if holds)


def _union(masks: Iterable[int]) -> int:
    union = 0
    for mask in masks:
        union |= mask
    return union


def _common(masks: Iterable[int]) -> int:
    common = -1
    for mask in masks:
        common &= mask
    return common
