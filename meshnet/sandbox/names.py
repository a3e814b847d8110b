"""The addresses that stand for host names inside of a sandbox.

A connection to one of them says which name the program has looked up, so that the proxy outside knows names and not
only numbers. The blocks are reserved for benchmarks (RFC 2544, RFC 5180) and belong to no host.
"""

from __future__ import annotations

from collections import OrderedDict

from meshnet.model.cidr import ADDRESS_BITS, Cidr, format_address, parse_address

BLOCKS = (Cidr(4, 198 << 24 | 18 << 16, 15), Cidr(6, 0x20010002 << 96, 48))

FIRST_NUMBER = 256
"""198.18.0.0 to 198.18.0.255 are for the sandbox itself."""

MOST_NAMES = (1 << (ADDRESS_BITS[4] - BLOCKS[0].prefix)) - FIRST_NUMBER


class NameTable:
    """Gives every name one address of each family. When it is full, the longest unused name loses its addresses."""

    def __init__(self, limit: int = MOST_NAMES) -> None:
        self._limit = min(limit, MOST_NAMES)
        self._numbers: OrderedDict[str, int] = OrderedDict()  # the longest unused first
        self._names: dict[int, str] = {}

    def addresses_of(self, name: str) -> tuple[str, str]:
        """Return the IPv4 and the IPv6 address of a name."""
        number = self._numbers.get(name)
        if number is not None:
            self._numbers.move_to_end(name)
        else:
            if len(self._numbers) < self._limit:
                number = FIRST_NUMBER + len(self._numbers)
            else:
                _, number = self._numbers.popitem(last=False)
            self._numbers[name], self._names[number] = number, name
        first, second = (format_address(block.family, block.network + number) for block in BLOCKS)
        return first, second

    def name_of(self, address: str) -> str | None:
        """Return the name that an address stands for; None if it isn't reserved or its name has lost it."""
        family, value = parse_address(address)
        for block in BLOCKS:
            if block.contains(family, value) and (name := self._names.get(value - block.network)):
                self._numbers.move_to_end(name)
                return name
        return None


def is_reserved(address: str) -> bool:
    """Whether an address is from the blocks for names, so that no host outside has it."""
    family, value = parse_address(address)
    return any(block.contains(family, value) for block in BLOCKS)
