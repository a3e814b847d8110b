"""Turn each key of a selector into a condition on a probe, with values that meet it and values that just miss."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from meshnet.core.model.captures import Destinations, Selector
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family
from meshnet.core.model.names import matches_interface
from meshnet.core.model.ports import MAX_PORT
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.spec import MAX_ID
from meshnet.probe.cases.layout import NetworkLayout
from meshnet.probe.cases.samples import sample

Key = Literal["link", "exit", "source", "mac", "uid", "gid", "cgroup", "mark", "destination", "port"]

SAMPLED_RANGES = 4
MAX_MISSES = 3
EDGE_WIDTH = 4
"""How far from the edge of a range to look for a value that a probe can use."""

OTHER_MAC = "02:6d:6e:00:00:01"


@dataclass(frozen=True, slots=True)
class Condition:
    """A selector's test of one key, with values that pass it (``hits``) and values that just fail (``misses``)."""

    accepts: Callable[[Any], bool]
    hits: Sequence[Any]
    misses: Sequence[Any]


def find_conditions(selector: Selector, layout: NetworkLayout, family: Family) -> dict[Key, Condition]:
    """Return a condition for each key that a selector has. "link" and "exit" are indexes into ``layout.links``."""
    conditions = _listed_conditions(selector, layout, family)
    for excluded in selector.unless or ():
        for key, exclusion in _listed_conditions(excluded, layout, family).items():
            conditions[key] = _except(conditions.get(key), exclusion)
    return conditions


def _listed_conditions(selector: Selector, layout: NetworkLayout, family: Family) -> dict[Key, Condition]:
    conditions: dict[Key, Condition] = {}
    if selector.interfaces is not None:
        conditions["link"] = _on_links(selector.interfaces, layout)
    if selector.exits is not None:
        conditions["exit"] = _on_links(selector.exits, layout)
    if selector.sources is not None:
        conditions["source"] = _within(selector.sources.ranges(family), lambda address: layout.is_free(family, address))
    if selector.macs is not None:
        conditions["mac"] = _one_of(selector.macs, [*map(_next_mac, selector.macs[:1]), OTHER_MAC])
    if selector.users is not None:
        conditions["uid"] = _within(selector.users, _is_id)
    if selector.groups is not None:
        conditions["gid"] = _within(selector.groups, _is_id)
    if selector.cgroups is not None:
        conditions["cgroup"] = _below(selector.cgroups, layout.own_cgroup)
    if selector.marks is not None:
        conditions["mark"] = _one_of([mark.number for mark in selector.marks], [0])
    if selector.destinations is not None:
        conditions["destination"] = _destinations(selector.destinations, selector.direction, layout, family)
    if selector.ports is not None:
        conditions["port"] = _within(selector.ports, _is_port)
    return conditions


def _except(condition: Condition | None, exclusion: Condition) -> Condition:
    """Return a condition that also refuses what ``exclusion`` accepts."""
    base = condition or Condition(lambda _: True, (), ())
    hits = [value for value in base.hits if not exclusion.accepts(value)]
    return Condition(lambda value: base.accepts(value) and not exclusion.accepts(value), hits, base.misses)


def _one_of(values: Sequence[Any], others: Iterable[Any]) -> Condition:
    """Return a condition that accepts ``values``. Its miss is the first of ``others`` that it refuses."""
    accepted = set(values)
    misses = [value for value in others if value not in accepted]
    return Condition(lambda value: value in accepted, sample(values), misses[:1])


def _is_id(number: int) -> bool:
    return 0 <= number <= MAX_ID


def _is_port(number: int) -> bool:
    return 1 <= number <= MAX_PORT


def _on_links(patterns: Sequence[str], layout: NetworkLayout) -> Condition:
    matching = [index for index, link in enumerate(layout.links) if matches_interface(patterns, link.interface)]
    return _one_of(matching, range(len(layout.links)))


def _next_mac(mac: str) -> str:
    """Return a MAC address that differs only in its last bit."""
    last_byte = int(mac[-2:], 16)
    return f"{mac[:-2]}{last_byte ^ 1:02x}"


def _below(paths: Sequence[str], own_cgroup: str) -> Condition:
    """Return a condition that accepts these cgroups and their descendants."""

    def accepts(cgroup: str) -> bool:
        return any(f"{cgroup}/".startswith(f"{path}/") for path in paths)

    misses = [cgroup for cgroup in (own_cgroup, "") if not accepts(cgroup)]
    return Condition(accepts, sample(paths), misses[:1])


def _within(ranges: Ranges, is_usable: Callable[[int], bool]) -> Condition:
    """Return a condition whose hits are the ends of a few ranges, and whose misses are next to them."""

    def accepts(number: int) -> bool:
        index = bisect_right(ranges, number, key=lambda span: span[0])
        return index > 0 and number <= ranges[index - 1][1]

    def nearest(start: int, *, step: int, is_inside: bool) -> list[int]:
        for number in range(start, start + step * EDGE_WIDTH, step):
            if accepts(number) == is_inside and is_usable(number):
                return [number]
        return []

    hits = []
    misses = []
    for first, last in sample(ranges, SAMPLED_RANGES):
        ends = nearest(first, step=1, is_inside=True)
        ends += nearest(last, step=-1, is_inside=True)
        middle = (first + last) // 2
        hits += ends or nearest(middle, step=1, is_inside=True)
        misses += nearest(last + 1, step=1, is_inside=False)
        misses += nearest(first - 1, step=-1, is_inside=False)
    return Condition(accepts, list(dict.fromkeys(hits)), sample(list(dict.fromkeys(misses)), MAX_MISSES))


def _destinations(destinations: Destinations, direction: str, layout: NetworkLayout, family: Family) -> Condition:
    own = [layout.main.pod[family]]
    if direction == "out":
        own.append(LOCALHOST[family].network)
    remote = layout.main.remote_address[family]

    def is_usable(address: int) -> bool:
        if LOOPBACK[family].contains(family, address):
            is_broadcast = family == 4 and address in (LOOPBACK[4].network, LOOPBACK[4].last)
            return direction == "out" and not is_broadcast
        return layout.is_free(family, address) or (family, address) in layout.own_addresses

    listed = _within(destinations.listed.ranges(family), is_usable)

    def accepts(address: int) -> bool:
        by_keyword = destinations.own if layout.is_own(family, address) else family in destinations.remote
        return by_keyword or listed.accepts(address)

    hits = [address for address in (remote, *own) if accepts(address) and not listed.accepts(address)]
    misses = [address for address in (*listed.misses, own[0], remote) if not accepts(address)]
    return Condition(accepts, [*hits, *listed.hits], misses[:MAX_MISSES])
