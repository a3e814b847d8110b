"""Render long address and port lists as ipsets, so that iptables needs one rule instead of one per entry.

A set's name is a hash of its members. Changing a list therefore creates a new set, and the rules switch to it
atomically. An existing set is modified only to undo changes made by another program.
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
"""The minimum number of hash buckets. Larger sets get more, so that the kernel need not rehash while filling them."""

DEFAULT_MAX_ELEMENTS = 65536


class SetRegistry:
    """The ipsets that a program's rules use, in order of first use. Equal lists share one set."""

    def __init__(self) -> None:
        self._name_cache: dict[tuple[int, Family], tuple[Ranges, str]] = {}
        self._sets: dict[str, SetText] = {}

    def all(self) -> tuple[SetText, ...]:
        return tuple(self._sets.values())

    def set_name(self, set_type: str, family: Family, spans: Ranges) -> str:
        """Return the name of the ipset for these address or port ranges, registering it on first use.

        Returns "" if the addresses merge into only a few CIDRs, or into a /0, which hash:net cannot hold.
        """
        key = (id(spans), family)
        if key not in self._name_cache:
            # Keep a reference to spans, so that its id() cannot be reused.
            self._name_cache[key] = (spans, self._register(set_type, family, spans))
        _, name = self._name_cache[key]
        return name

    def _register(self, set_type: str, family: Family, spans: Ranges) -> str:
        """Register an ipset and return its name, or return "" if the addresses should not be a set."""
        if set_type == "bitmap:port":
            members, set_family = merge_ranges(spans), 0  # port sets have no family and use "P" in their name
        else:
            members, set_family = tuple(_ranges_to_cidrs(merge_ranges(spans), ADDRESS_BITS[family])), family
            if len(members) < MIN_SET_ENTRIES or members[0][1] == 0:  # hash:net cannot hold a /0
                return ""
        name = f"{CHAIN_PREFIX}{set_family or 'P'}_{crc32(repr(members).encode()):08x}"
        self._sets.setdefault(name, SetText(name, set_type, set_family, members))
        return name


def _ranges_to_cidrs(ranges: Ranges, address_bits: int) -> Iterator[tuple[int, int]]:
    """Yield the fewest CIDRs that cover the address ranges exactly, as ``(network, prefix length)``."""
    for first, last in ranges:
        while first <= last:
            size = first & -first or 1 << address_bits  # the largest CIDR that can start at this address
            while first + size - 1 > last:
                size >>= 1
            yield first, address_bits - size.bit_length() + 1
            first += size


def render_create(ipset: SetText) -> str:
    """Return ``ipset restore`` input that creates and fills a set.

    The set is flushed first, in case an interrupted apply left it half filled.
    """
    hash_size = MIN_HASH_SIZE
    while hash_size < len(ipset.members):
        hash_size *= 2
    max_elements = max(DEFAULT_MAX_ELEMENTS, len(ipset.members))
    definition = (
        f"hash:net family {'inet6' if ipset.family == 6 else 'inet'} hashsize {hash_size} maxelem {max_elements}"
    )
    if ipset.type == "bitmap:port":
        definition = "bitmap:port range 0-65535"
    lines = [f"create -exist {ipset.name} {definition}", f"flush {ipset.name}"]
    return "\n".join([*lines, *(f"add {ipset.name} {_format_member(ipset, member)}" for member in ipset.members), ""])


def render_repair(old: SetText, new: SetText) -> str:
    """Return ``ipset restore`` input that turns ``old`` into ``new`` without flushing it, as it is in use."""
    extra, missing = _expand_members(old) - _expand_members(new), _expand_members(new) - _expand_members(old)
    changes = [("del", member) for member in sorted(extra)] + [("add", member) for member in sorted(missing)]
    return "".join(f"{verb} {new.name} {_format_member(new, member)}\n" for verb, member in changes)


def _expand_members(ipset: SetText) -> set[tuple[int, int]]:
    """Return a set's members, with port ranges expanded to single ports."""
    if ipset.type != "bitmap:port":
        return set(ipset.members)
    return {(port, port) for first, last in ipset.members for port in range(first, last + 1)}


def _format_member(ipset: SetText, member: tuple[int, int]) -> str:
    """Format a member, which is ``(first port, last port)`` or ``(network, prefix length)``."""
    first, second = member
    if ipset.type == "bitmap:port":
        return f"{first}-{second}" if first != second else str(first)
    return f"{format_address(6 if ipset.family == 6 else 4, first)}/{second}"
