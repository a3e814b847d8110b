"""Parse and collect the entries of a list: addresses, CIDRs, netmasks and ranges."""

from __future__ import annotations

import re
from socket import AF_INET, AF_INET6, inet_pton

from meshnet.core.model.captures import Addresses
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family, parse_address, parse_cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.text import printable

HOST_BITS4 = {str(prefix): 32 - prefix for prefix in range(1, 33)}
HOST_BITS6 = {str(prefix): 128 - prefix for prefix in range(1, 129)}
HOST_MASKS = [(1 << bits) - 1 for bits in range(129)]
NETMASKS = {HOST_MASKS[32] ^ HOST_MASKS[32 - prefix]: prefix for prefix in range(33)}

_ADDRESS = r"(?:\d++\.\d++\.\d++\.\d++|(?=[\da-f:]*::|(?:[\da-f]++:){6})[\da-f:.]++)"
ADDRESS = re.compile(_ADDRESS, re.IGNORECASE)
ENTRY = re.compile(rf"{_ADDRESS}(?:/\S*+| *+[-\u2013] *+[\da-f:.]++)?", re.IGNORECASE)
"""What is meant as an entry, even if it is invalid. It is never taken for a label."""

DASH = re.compile(r"[-\u2013]")


class Entries:
    """The entries so far. ``any_families`` are those with an entry for all addresses, which means ``any``."""

    def __init__(self) -> None:
        self.count = 0
        self.is_mixed = False
        self.any_families: set[Family] = set()
        self._cidrs: dict[Family, list[int]] = {4: [], 6: []}
        self._ranges: dict[Family, list[tuple[int, int]]] = {4: [], 6: []}

    def add_if_plain(self, text: str) -> bool:
        """Add an ordinary address or CIDR, and return whether ``text`` is one. This is the fast path of long lists."""
        address, slash, prefix = text.partition("/")
        is_ipv6 = ":" in address
        try:
            first = int.from_bytes(inet_pton(AF_INET6 if is_ipv6 else AF_INET, address))
            bits_by_prefix = HOST_BITS6 if is_ipv6 else HOST_BITS4
            host_bits = bits_by_prefix[prefix] if slash else 0
        except (OSError, ValueError, KeyError):
            return False
        if first & HOST_MASKS[host_bits]:
            return False
        self._cidrs[6 if is_ipv6 else 4].append(first << 8 | host_bits)  # one number sorts fast
        self.count += 1
        return True

    def add(self, text: str) -> None:
        """Add an address, a CIDR, ``network/netmask`` or ``first-last``. Raises InvalidValue."""
        if self.add_if_plain(text):
            return
        text = printable(text, 100)
        bounds = DASH.split(text)
        if len(bounds) == 2 and "/" not in text:
            self.add_range(*(bound.strip() for bound in bounds))
            return
        cidr = _parse_network(text)
        self._add(cidr.family, cidr.network, cidr.last)

    def add_range(self, first_text: str, last_text: str) -> None:
        family, first = parse_address(first_text)
        last_family, last = parse_address(last_text)
        if family != last_family or first > last:
            hint = "put the lower address first, and use one family"
            raise InvalidValue(f"invalid range ({first_text}-{last_text})", hint)
        self._add(family, first, last)

    def _add(self, family: Family, first: int, last: int) -> None:
        self.count += 1
        if (first, last) == (0, HOST_MASKS[ADDRESS_BITS[family]]):
            self.any_families.add(family)
        else:
            self._ranges[family].append((first, last))

    def addresses(self) -> Addresses:
        cidrs = Addresses(_merge(self._cidrs[4]), _merge(self._cidrs[6]))
        return cidrs | Addresses(merge_ranges(self._ranges[4]), merge_ranges(self._ranges[6]))


def not_an_entry(text: str) -> InvalidValue:
    hint = "put one CIDR, address or range on each line, and comments after #"
    return InvalidValue(f"not a CIDR ({printable(text)})", hint)


def _parse_network(text: str) -> Cidr:
    address, _, mask = text.partition("/")
    if "." not in mask:
        return parse_cidr(text)
    family, network = parse_address(address)
    _, number = parse_address(mask)
    if family != 4 or number not in NETMASKS:
        raise InvalidValue(f"invalid netmask ({text})", "use a mask such as 255.255.255.0, or a prefix length")
    return Cidr(4, network, NETMASKS[number])


def _merge(entries: list[int]) -> Ranges:
    entries.sort()
    merged: list[tuple[int, int]] = []
    start = end = -2
    for entry in entries:
        first = entry >> 8
        last = first | HOST_MASKS[entry & 0xFF]
        if first > end + 1:
            start = first
            end = last
            merged.append((start, end))
        elif last > end:
            end = last
            merged[-1] = (start, end)
    return tuple(merged)
