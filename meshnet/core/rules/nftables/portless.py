"""The meaning of ``th dport`` and ``th sport`` for a packet without ports.

nft compares whichever bytes are in a port's place, such as ICMP's checksum. Those bytes aren't simulated. They are
taken to miss a few ports, and a comparison with many ports is undecided.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

from meshnet.core.model.value import replace
from meshnet.core.rules.compound import AnyOf, Lookup
from meshnet.core.rules.extensions.ports import PROTOCOLS_WITH_PORTS, Port
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.unknown import UnknownMatch
from meshnet.core.rules.match import Match, Target, format_number_range

Item = TypeVar("Item", bound=Match | Target)

FEW_PORTS = 256
HAS_NO_PORTS = Protocol(tuple(PROTOCOLS_WITH_PORTS.values()), negated=True)


def cover_portless_packets(items: Sequence[Item]) -> tuple[Item | AnyOf, ...]:
    """Extend the port matches of a rule or a key to packets without ports, unless it excludes those."""
    if any(map(_requires_ports, items)):
        return tuple(items)
    return tuple(map(_cover, items))


def _requires_ports(item: Match | Target) -> bool:
    return isinstance(item, Protocol) and not item.negated and set(item.numbers) <= set(HAS_NO_PORTS.numbers)


def _cover(item: Item) -> Item | AnyOf:
    if isinstance(item, (AnyOf, Lookup)):
        return replace(item, keys=tuple(map(cover_portless_packets, item.keys)))
    if not isinstance(item, Port):
        return item
    listed = replace(item, negated=False)
    if sum(last - first + 1 for first, last in item.ranges) <= FEW_PORTS:
        return AnyOf(((listed,),), negated=True) if item.negated else item
    field = "sport" if item.side == "source" else "dport"
    unknown = UnknownMatch(("th", field, *(format_number_range(*bounds) for bounds in item.ranges)))
    return AnyOf(((listed,), (HAS_NO_PORTS, unknown)), item.negated)
