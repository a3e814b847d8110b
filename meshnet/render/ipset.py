"""Long lists for iptables: one set in the kernel in place of a rule for each entry.

A set's name tells what is in it. So another list is another set, and the rules move from one to the other in the
transaction that they are written in; a set's own content is exchanged only when somebody has changed it.
"""

from __future__ import annotations

from binascii import crc32

from meshnet.model.cidr import ADDRESS_BITS, format_address
from meshnet.model.names import CHAIN_PREFIX
from meshnet.model.plan import SetText
from meshnet.model.ranges import merge_ranges
from meshnet.render.iptables import MIN_SET_ENTRIES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.model.cidr import Family
    from meshnet.model.ranges import Ranges

MIN_HASH_SIZE = 1024
"""Buckets of a hash at least; more members get more, so that the kernel need not make the table anew while it fills."""


class SetRegistry:
    """The sets that rules look into, in the order in which they first do; each list is one set."""

    def __init__(self) -> None:
        self._names: dict[tuple[int, Family], tuple[Ranges, str]] = {}
        self._made: dict[str, SetText] = {}

    def all(self) -> tuple[SetText, ...]:
        return tuple(self._made.values())

    def name_of(self, kind: str, family: Family, spans: Ranges) -> str:
        """The name of the set of these blocks or ports. Empty if there are few once neighbours are merged, or if they
        are all addresses, which no set of blocks can hold."""
        key = (id(spans), family)
        if key not in self._names:
            self._names[key] = (spans, self._name(kind, family, spans))  # with the list, so that its id stays its own
        return self._names[key][1]

    def _name(self, kind: str, family: Family, spans: Ranges) -> str:
        if kind == "bitmap:port":
            members, family_or_none = merge_ranges(spans), 0
        else:
            members, family_or_none = tuple(_blocks(merge_ranges(spans), ADDRESS_BITS[family])), family
            if len(members) < MIN_SET_ENTRIES or members[0][1] == 0:
                return ""
        name = f"{CHAIN_PREFIX}{family_or_none or 'P'}_{crc32(repr(members).encode()):08x}"
        self._made.setdefault(name, SetText(name, kind, family_or_none, members))
        return name


def _blocks(ranges: Ranges, bits: int) -> Iterator[tuple[int, int]]:
    """The fewest blocks, as (network, prefix), that hold the same addresses."""
    for first, last in ranges:
        while first <= last:
            size = first & -first or 1 << bits
            while first + size - 1 > last:
                size >>= 1
            yield first, bits - size.bit_length() + 1
            first += size


def render_create(item: SetText) -> str:
    """Return lines for ``ipset restore`` that fill a new set, or one that a killed apply has left half full."""
    size = MIN_HASH_SIZE
    while size < len(item.members):
        size *= 2
    most = max(65536, len(item.members))
    kind = f"hash:net family {'inet6' if item.family == 6 else 'inet'} hashsize {size} maxelem {most}"
    if item.type == "bitmap:port":
        kind = "bitmap:port range 0-65535"
    lines = [f"create -exist {item.name} {kind}", f"flush {item.name}"]
    return "\n".join([*lines, *(f"add {item.name} {_text(item, member)}" for member in item.members), ""])


def render_repair(old: SetText, new: SetText) -> str:
    """Return lines that change the members of a set one by one, since rules are looking into it."""
    extra, missing = _each(old) - _each(new), _each(new) - _each(old)
    changes = [("del", member) for member in sorted(extra)] + [("add", member) for member in sorted(missing)]
    return "".join(f"{verb} {new.name} {_text(new, member)}\n" for verb, member in changes)


def _each(item: SetText) -> set[tuple[int, int]]:
    """The members of a set, each port on its own."""
    if item.type != "bitmap:port":
        return set(item.members)
    return {(port, port) for first, last in item.members for port in range(first, last + 1)}


def _text(item: SetText, member: tuple[int, int]) -> str:
    first, second = member
    if item.type == "bitmap:port":
        return f"{first}-{second}" if first != second else str(first)
    return f"{format_address(6 if item.family == 6 else 4, first)}/{second}"
