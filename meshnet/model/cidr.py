"""Addresses and CIDR blocks of both families, read strictly and without a resolver.

An own reader and not ``ipaddress``: that module costs half a bare start of the interpreter, and 10,000 blocks are
read in a fraction of its time. The rules are those of RFC 4291 section 2.2 and RFC 5952 for IPv6; for IPv4 four
decimal numbers without leading zeros, because iptables takes ``010`` for eight and ``10.0.0`` for ``10.0.0.0``.
"""

from __future__ import annotations

from meshnet.model.errors import InvalidValue
from meshnet.model.ports import parse_decimal
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    Family = Literal[4, 6]

ADDRESS_BITS = {4: 32, 6: 128}
EXAMPLE = "such as 10.0.0.0/8 or 2001:db8::/32"


@value
class Cidr:
    """The block ``network``/``prefix`` of one family; ``network`` is the address as a number, host bits zero."""

    family: Family
    network: int
    prefix: int

    def __post_init__(self) -> None:
        bits = ADDRESS_BITS[self.family]
        if not 0 <= self.prefix <= bits:
            raise InvalidValue(f"a prefix of {self.prefix} bits", f"0 to {bits}")
        if self.network & ((1 << (bits - self.prefix)) - 1):
            right = enclosing_cidr(self.family, self.network, self.prefix)
            raise InvalidValue(
                f"host bits are set ({format_address(self.family, self.network)}/{self.prefix})",
                f"the network, {right}",
            )

    @property
    def single(self) -> bool:
        return self.prefix == ADDRESS_BITS[self.family]

    @property
    def last(self) -> int:
        return self.network | ((1 << (ADDRESS_BITS[self.family] - self.prefix)) - 1)

    @property
    def covers_all(self) -> bool:
        return self.prefix == 0

    def covers(self, other: Cidr) -> bool:
        return (
            self.family == other.family and self.prefix <= other.prefix and self.network <= other.network <= self.last
        )

    def contains(self, family: Family, address: int) -> bool:
        return family == self.family and self.network <= address <= self.last

    @property
    def address(self) -> str:
        """The first address, as text."""
        return format_address(self.family, self.network)

    def __str__(self) -> str:
        return f"{format_address(self.family, self.network)}/{self.prefix}"


LOOPBACK: dict[Family, Cidr] = {4: Cidr(4, 127 << 24, 8), 6: Cidr(6, 1, 128)}
LOCALHOST: dict[Family, Cidr] = {4: Cidr(4, 127 << 24 | 1, 32), 6: Cidr(6, 1, 128)}


def enclosing_cidr(family: Family, address: int, prefix: int) -> Cidr:
    """The block of ``prefix`` bits that holds an address."""
    shift = ADDRESS_BITS[family] - prefix
    return Cidr(family, address >> shift << shift, prefix)


def parse_address(word: object) -> tuple[Family, int]:
    """One address of either family, as (family, number)."""
    if not isinstance(word, str):
        raise InvalidValue(f"not an address ({word})", "text, such as 10.0.0.1 or 2001:db8::1")
    family: Family = 6 if ":" in word else 4
    found = _read6(word) if family == 6 else _read4(word)
    if found is None:
        raise InvalidValue(
            f"not an IPv{family} address ({word})",
            "16-bit hexadecimal groups, such as 2001:db8::1"
            if family == 6
            else "four decimal numbers from 0 to 255 without leading zeros, such as 10.0.0.1",
        )
    return family, found


def parse_cidr(word: object) -> Cidr:
    """A block ``address/prefix``, or a lone address as the block of itself."""
    if not isinstance(word, str):
        raise InvalidValue(f"not a CIDR ({word})", EXAMPLE)
    text, slash, length = word.partition("/")
    family, address = parse_address(text)
    prefix = parse_decimal(length) if slash else ADDRESS_BITS[family]
    if prefix is None or prefix > ADDRESS_BITS[family]:
        raise InvalidValue(f"not a prefix length ({word})", f"0 to {ADDRESS_BITS[family]}, {EXAMPLE}")
    return Cidr(family, address, prefix)


def format_address(family: Family, address: int) -> str:
    """The canonical text of an address (RFC 5952 section 4 for IPv6)."""
    if family == 4:
        return ".".join(str(address >> shift & 255) for shift in (24, 16, 8, 0))
    groups = [address >> shift & 0xFFFF for shift in range(112, -1, -16)]
    start, length = _longest_zeros(groups)
    words = [f"{group:x}" for group in groups]
    if length < 2:
        return ":".join(words)
    return ":".join(words[:start]) + "::" + ":".join(words[start + length :])


def _read4(text: str) -> int | None:
    parts = text.split(".")
    if len(parts) != 4:
        return None
    found = 0
    for part in parts:
        read = parse_decimal(part)
        if read is None or read > 255:
            return None
        found = found << 8 | read
    return found


def _read6(text: str) -> int | None:
    head, gap, tail = text.partition("::")
    if gap and "::" in tail:
        return None
    left = _groups(head, last=not gap)
    right = _groups(tail, last=True) if gap else []
    if left is None or right is None:
        return None
    missing = 8 - len(left) - len(right)
    if (missing < 1) if gap else missing:
        return None
    found = 0
    for group in [*left, *([0] * missing), *right]:
        found = found << 16 | group
    return found


def _groups(text: str, *, last: bool) -> list[int] | None:
    """The 16-bit groups of one side of ``::``; the last word of all may be a dotted IPv4 address."""
    if not text:
        return []
    groups: list[int] = []
    words = text.split(":")
    for place, word in enumerate(words):
        if "." in word:
            dotted = _read4(word) if last and place == len(words) - 1 else None
            if dotted is None:
                return None
            groups += [dotted >> 16, dotted & 0xFFFF]
        elif 1 <= len(word) <= 4 and all(letter in "0123456789abcdefABCDEF" for letter in word):
            groups.append(int(word, 16))
        else:
            return None
    return groups


def _longest_zeros(groups: list[int]) -> tuple[int, int]:
    best = (0, 0)
    start = None
    for place, group in enumerate([*groups, 1]):
        if group == 0:
            start = place if start is None else start
        elif start is not None:
            if place - start > best[1]:
                best = (start, place - start)
            start = None
    return best
