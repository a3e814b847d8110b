"""Turn each key of a selector into a condition on a probe, with values that meet it and values that just miss."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from meshnet.core.model.captures import Destinations, Selector
from meshnet.core.model.cidr import LOCALHOST, LOOPBACK, Family
from meshnet.core.model.names import matches_interface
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
    accepts: Callable[[Any], bool]
    hits: Sequence[Any]
    misses: Sequence[Any]


def find_conditions(selector: Selector, layout: NetworkLayout, family: Family) -> dict[Key, Condition]:
    """Return a condition for each key that a selector has. "link" and "exit" are indexes into ``layout.links``."""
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
        conditions["uid"] = _within(selector.users, range(MAX_ID + 1).__contains__)
    if selector.groups is not None:
        conditions["gid"] = _within(selector.groups, range(MAX_ID + 1).__contains__)
    if selector.cgroups is not None:
        conditions["cgroup"] = _below(selector.cgroups, layout.own_cgroup)
    if selector.marks is not None:
        conditions["mark"] = _one_of([mark.number for mark in selector.marks], [0])
    if selector.destinations is not None:
        conditions["destination"] = _destinations(selector.destinations, selector.direction, layout, family)
    if selector.ports is not None:
        conditions["port"] = _within(selector.ports, range(1, 65536).__contains__)
    return conditions


def _one_of(values: Sequence[Any], others: Iterable[Any]) -> Condition:
    return Condition(set(values).__contains__, sample(values), [value for value in others if value not in values][:1])


def _on_links(patterns: Sequence[str], layout: NetworkLayout) -> Condition:
    matching = [index for index, link in enumerate(layout.links) if matches_interface(patterns, link.interface)]
    return _one_of(matching, range(len(layout.links)))


def _next_mac(mac: str) -> str:
    return f"{mac[:-2]}{int(mac[-2:], 16) ^ 1:02x}"


def _below(paths: Sequence[str], own_cgroup: str) -> Condition:
    def accepts(cgroup: str) -> bool:
        return any(f"{cgroup}/".startswith(f"{path}/") for path in paths)

    return Condition(accepts, sample(paths), [cgroup for cgroup in (own_cgroup, "") if not accepts(cgroup)][:1])


def _within(ranges: Ranges, is_usable: Callable[[int], bool]) -> Condition:
    """Return a condition whose hits are the ends of a few ranges, and whose misses are next to them."""

    def accepts(number: int) -> bool:
        index = bisect_right(ranges, number, key=lambda span: span[0])
        return index > 0 and number <= ranges[index - 1][1]

    def nearest(start: int, step: int, is_inside: bool) -> list[int]:
        numbers = range(start, start + step * EDGE_WIDTH, step)
        return [number for number in numbers if accepts(number) == is_inside and is_usable(number)][:1]

    hits = []
    misses = []
    for first, last in sample(ranges, SAMPLED_RANGES):
        ends = nearest(first, 1, True) + nearest(last, -1, True)
        hits += ends or nearest((first + last) // 2, 1, True)
        misses += nearest(last + 1, 1, False) + nearest(first - 1, -1, False)
    return Condition(accepts, list(dict.fromkeys(hits)), sample(list(dict.fromkeys(misses)), MAX_MISSES))


def _destinations(destinations: Destinations, direction: str, layout: NetworkLayout, family: Family) -> Condition:
    own = [layout.main.pod[family], *([LOCALHOST[family].network] if direction == "out" else [])]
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
