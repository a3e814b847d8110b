"""Find single entries of a rule that never match, because an earlier rule with another result takes their traffic."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from meshnet.core.compiler.intent.host import written_captures
from meshnet.core.compiler.overlap import NO_ADDRESSES, may_name_the_host, name_rules
from meshnet.core.compiler.packet_space import PacketSpace, TooComplex
from meshnet.core.model.captures import Addresses, Capture, Destinations
from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.host_spec import HostRule, HostSpec
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.value import replace

MAX_CHECKED = 100
MAX_WARNINGS = 10
MAX_MERGED = 4096
FAMILIES: tuple[Family, ...] = (4, 6)


class _Entry(NamedTuple):
    """One CIDR, port range or interface that a rule lists.

    ``rule`` is the rule at ``position``, narrowed to the one entry.
    """

    position: int
    field: str
    text: str
    rule: HostRule


def hidden_entries(spec: HostSpec, facts: Facts, own: Addresses = NO_ADDRESSES) -> list[str]:
    """Return a warning for each such CIDR, port or interface. A rule that is hidden as a whole gets none.

    Keywords and the entries of list files are meant to overlap, so they aren't checked.
    """
    captures = written_captures(spec, facts)
    ordered = (*captures.proxy, *captures.captures)
    entries = list(islice(_candidates(spec, ordered), MAX_CHECKED))
    if not entries:
        return []
    narrowed = written_captures(replace(spec, rules=tuple(entry.rule for entry in entries)), facts).captures
    selectors = [capture.selector for capture in (*ordered, *narrowed)]
    space = PacketSpace(selectors, [captures.families] * len(selectors), own, may_move=True)
    warnings = []
    with suppress(TooComplex):
        for number, entry in enumerate(entries):
            origin = f"rules[{entry.position}]"
            whole = [index for index, capture in enumerate(ordered) if capture.origin == origin]
            parts = [
                len(ordered) + index for index, capture in enumerate(narrowed) if capture.origin == f"rules[{number}]"
            ]
            is_unsure = whole and own == NO_ADDRESSES and may_name_the_host(ordered, whole[0])
            if whole and not is_unsure and (takers := _takers(space, ordered, whole, parts)):
                problem = (
                    f"{entry.text} can never match: its traffic is already decided by "
                    f"{name_rules(ordered, takers, spec.source)}; move this rule up, or remove the entry"
                )
                warnings.append(
                    ": ".join(filter(None, (spec.source.location(origin), f"{origin}.{entry.field}", problem)))
                )
    return warnings[:MAX_WARNINGS]


def _takers(space: PacketSpace, ordered: Sequence[Capture], whole: list[int], parts: list[int]) -> int:
    """Return the mask of the earlier captures with another result that hide an entry, or 0 if it isn't hidden."""
    earlier = (1 << whole[0]) - 1

    def is_reached(indexes: list[int]) -> bool:
        def narrow(matching: int, certain: int) -> int | None:
            return None if matching & certain & earlier else matching

        return any(space.find(1 << index, earlier, narrow) for index in indexes)

    if is_reached(parts) or not is_reached(whole):
        return 0
    touching = 0
    for index in parts:
        touching |= space.neighbours(1 << index)[0]
    result = _result(ordered[whole[0]])
    return touching & sum(1 << index for index in range(whole[0]) if _result(ordered[index]) != result)


def _result(capture: Capture) -> tuple[str, str]:
    return capture.action, capture.target


def _candidates(spec: HostSpec, ordered: Sequence[Capture]) -> Iterator[_Entry]:
    """Yield the entries that earlier rules name too. Only such a rule can hide one entry, and not its neighbours."""
    by_origin = {capture.origin: capture.selector for capture in ordered}
    ports = _Earlier()
    interfaces: set[str] = set()
    sources, targets = ({family: _Earlier() for family in FAMILIES} for _ in range(2))
    for position, rule in enumerate(spec.rules):
        yield from _destination_entries(position, rule, targets)
        yield from _source_entries(position, rule, sources)
        yield from _port_entries(position, rule, ports)
        yield from _interface_entries(position, rule, interfaces)
        if selector := by_origin.get(f"rules[{position}]"):
            ports.add(selector.ports or ())
            interfaces.update(rule.senders.interfaces)
            destinations = selector.destinations or Destinations()
            for family in FAMILIES:
                sources[family].add((selector.sources or NO_ADDRESSES).ranges(family))
                everywhere = ((0, Cidr(family, 0, 0).last),)
                targets[family].add(everywhere if family in destinations.remote else destinations.listed.ranges(family))


def _destination_entries(position: int, rule: HostRule, earlier: dict[Family, _Earlier]) -> Iterator[_Entry]:
    to = rule.to
    if len(to.cidrs) + len(to.files) <= 1:
        return
    for cidr in to.cidrs:
        if isinstance(cidr, Cidr) and not cidr.covers_all and earlier[cidr.family].touches(cidr.network, cidr.last):
            yield _Entry(position, "to.cidrs", str(cidr), replace(rule, to=replace(to, cidrs=(cidr,), files=())))


def _source_entries(position: int, rule: HostRule, earlier: dict[Family, _Earlier]) -> Iterator[_Entry]:
    senders = rule.senders
    if len(senders.cidrs) <= 1:
        return
    for cidr in senders.cidrs:
        if isinstance(cidr, Cidr) and earlier[cidr.family].touches(cidr.network, cidr.last):
            yield _Entry(position, "from.cidrs", str(cidr), replace(rule, senders=replace(senders, cidrs=(cidr,))))


def _port_entries(position: int, rule: HostRule, earlier: _Earlier) -> Iterator[_Entry]:
    if len(rule.to.ports) <= 1:
        return
    for port in rule.to.ports:
        if earlier.touches(port.first, port.last):
            yield _Entry(position, "to.ports", str(port), replace(rule, to=replace(rule.to, ports=(port,))))


def _interface_entries(position: int, rule: HostRule, earlier: set[str]) -> Iterator[_Entry]:
    if len(rule.senders.interfaces) <= 1:
        return
    for name in rule.senders.interfaces:
        if any(name.startswith(other.removesuffix("+")) for other in earlier):
            narrowed = replace(rule.senders, interfaces=(name,))
            yield _Entry(position, "from.interfaces", name, replace(rule, senders=narrowed))


class _Earlier:
    """The numbers that the rules so far name in one field."""

    def __init__(self) -> None:
        self._lists: list[Ranges] = []

    def add(self, ranges: Ranges) -> None:
        self._lists += [ranges] if ranges else []
        # Merging lists of like size keeps both their number and the work of merging small.
        while len(self._lists) > 1 and len(self._lists[-2]) <= len(self._lists[-1]) <= MAX_MERGED:
            self._lists[-2:] = [merge_ranges((*self._lists[-2], *self._lists[-1]))]

    def touches(self, first: int, last: int) -> bool:
        positions = ((ranges, bisect_right(ranges, last, key=lambda pair: pair[0])) for ranges in self._lists)
        return any(position > 0 and ranges[position - 1][1] >= first for ranges, position in positions)
