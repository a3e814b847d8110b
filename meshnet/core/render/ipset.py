"""Render long address and port lists as ipsets, so that iptables needs one rule instead of one per entry.

A set's name is a hash of its members. Changing a list therefore creates a new set, and the rules switch to it
atomically. An existing set is modified only to undo changes made by another program.
"""

from __future__ import annotations

from binascii import crc32
from collections.abc import Iterator

from meshnet.core.model.cidr import ADDRESS_BITS, Family, format_address
from meshnet.core.model.names import CHAIN_PREFIX, MAX_ADMITTED, admitted_family
from meshnet.core.model.plan import MIN_SET_ENTRIES as MIN_SET_ENTRIES
from meshnet.core.model.plan import SetText
from meshnet.core.model.ranges import Ranges, merge_ranges

MIN_HASH_SIZE = 1024
"""The minimum number of hash buckets. Larger sets get more, so that the kernel need not rehash while filling them."""

DEFAULT_MAX_ELEMENTS = 65536


class SetRegistry:
    """The ipsets that the rendered rules refer to, in order of first use. Equal lists share one set."""

    def __init__(self) -> None:
        self._name_cache: dict[tuple[int, Family], tuple[Ranges, str]] = {}  # (id(ranges), family) -> (ranges, name)
        self._sets: dict[str, SetText] = {}

    def all(self) -> tuple[SetText, ...]:
        return tuple(self._sets.values())

    def ensure_set(self, set_type: str, family: Family, ranges: Ranges, min_entries: int = MIN_SET_ENTRIES) -> str:
        """Return the name of the ipset for these address or port ranges, registering the set on first use.

        Returns "" if the addresses should be listed in ordinary rules instead.
        """
        key = (id(ranges), family)
        if key not in self._name_cache:
            # Keep a reference to ranges, so that its id() cannot be reused.
            self._name_cache[key] = (ranges, self._register(set_type, family, ranges, min_entries))
        _, name = self._name_cache[key]
        return name

    def _register(self, set_type: str, family: Family, ranges: Ranges, min_entries: int) -> str:
        """Register an ipset and return its name. Returns "" if an ipset is unnecessary or cannot hold the addresses."""
        if set_type == "bitmap:port":
            members = merge_ranges(ranges)
            set_family = 0  # port sets have no family and use "P" in their name
        else:
            members = tuple(_ranges_to_cidrs(merge_ranges(ranges), ADDRESS_BITS[family]))
            set_family = family
            covers_everything = any(prefix == 0 for _, prefix in members)  # hash:net cannot hold a /0
            if len(members) < min_entries or covers_everything:
                return ""
        name = f"{CHAIN_PREFIX}{set_family or 'P'}_{crc32(repr(members).encode()):08x}"
        self._sets.setdefault(name, SetText(name, set_type, set_family, members))
        return name


def _ranges_to_cidrs(ranges: Ranges, address_bits: int) -> Iterator[tuple[int, int]]:
    """Yield the fewest CIDRs that cover the address ranges exactly, as ``(network, prefix length)``."""
    for first, last in ranges:
        while first <= last:
            # The lowest set bit of an address is the size of the largest CIDR that can start there.
            size = first & -first if first else 1 << address_bits
            while first + size - 1 > last:
                size >>= 1
            host_bits = size.bit_length() - 1
            yield first, address_bits - host_bits
            first += size


def render_create(ipset: SetText) -> str:
    """Return ``ipset restore`` input that creates and fills a set.

    The set is flushed first, in case an interrupted apply left it half filled.
    """
    if ipset.type == "bitmap:port":
        definition = "bitmap:port range 0-65535"
    elif admitted_family(ipset.name):
        definition = f"hash:ip family {'inet6' if ipset.family == 6 else 'inet'} maxelem {MAX_ADMITTED} timeout 0"
    else:
        hash_size = MIN_HASH_SIZE
        while hash_size < len(ipset.members):
            hash_size *= 2
        max_elements = max(DEFAULT_MAX_ELEMENTS, len(ipset.members))
        family = "inet6" if ipset.family == 6 else "inet"
        definition = f"hash:net family {family} hashsize {hash_size} maxelem {max_elements}"
    lines = [f"create -exist {ipset.name} {definition}", f"flush {ipset.name}"]
    return "\n".join([*lines, *(f"add {ipset.name} {_format_member(ipset, member)}" for member in ipset.members), ""])


def render_repair(old: SetText, new: SetText) -> str:
    """Return ``ipset restore`` input that turns ``old`` into ``new``. Rules are using the set, so it is not flushed."""
    extra = _expand_members(old) - _expand_members(new)
    missing = _expand_members(new) - _expand_members(old)
    changes = [("del", member) for member in sorted(extra)] + [("add", member) for member in sorted(missing)]
    return "".join(f"{verb} {new.name} {_format_member(new, member)}\n" for verb, member in changes)


def _expand_members(ipset: SetText) -> set[tuple[int, int]]:
    """Return a set's members, with port ranges expanded to single ports."""
    if ipset.type != "bitmap:port":
        return set(ipset.members)
    return {(port, port) for first, last in ipset.members for port in range(first, last + 1)}


def _format_member(ipset: SetText, member: tuple[int, int]) -> str:
    if ipset.type == "bitmap:port":
        first_port, last_port = member
        return f"{first_port}-{last_port}" if first_port != last_port else str(first_port)
    network, prefix = member
    return f"{format_address(6 if ipset.family == 6 else 4, network)}/{prefix}"
