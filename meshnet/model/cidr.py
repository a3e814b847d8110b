"""Strict parsing and formatting of IPv4 and IPv6 addresses and CIDRs. Host names are never resolved.

This module avoids ``ipaddress``, which adds 50% to interpreter start-up and is much slower on a list of 10,000 CIDRs.
IPv6 follows RFC 4291 section 2.2 and RFC 5952. An IPv4 address must be four decimal numbers without leading zeros,
because iptables parses ``010`` as eight and ``10.0.0`` as ``10.0.0.0``.
"""

from __future__ import annotations

from typing import Literal

from meshnet.model.errors import InvalidValue
from meshnet.model.ports import parse_decimal
from meshnet.model.value import value

Family = Literal[4, 6]

ADDRESS_BITS = {4: 32, 6: 128}
CIDR_EXAMPLES = "such as 10.0.0.0/8 or 2001:db8::/32"


@value
class Cidr:
    """An IPv4 or IPv6 network. ``network`` is its first address as an integer, and ``prefix`` its prefix length."""

    family: Family
    network: int
    prefix: int

    def __post_init__(self) -> None:
        bits = ADDRESS_BITS[self.family]
        if not 0 <= self.prefix <= bits:
            raise InvalidValue(f"invalid prefix length ({self.prefix})", f"use 0 to {bits}")
        host_mask = (1 << (bits - self.prefix)) - 1
        if self.network & host_mask:
            corrected = enclosing_cidr(self.family, self.network, self.prefix)
            raise InvalidValue(
                f"host bits are set ({format_address(self.family, self.network)}/{self.prefix})",
                f"use the network address {corrected}",
            )

    @property
    def is_single(self) -> bool:
        """Whether the CIDR is a single address (/32 or /128)."""
        return self.prefix == ADDRESS_BITS[self.family]

    @property
    def last(self) -> int:
        """The last address, as an integer."""
        return self.network | ((1 << (ADDRESS_BITS[self.family] - self.prefix)) - 1)

    @property
    def covers_all(self) -> bool:
        """Whether the CIDR is 0.0.0.0/0 or ::/0."""
        return self.prefix == 0

    def covers(self, other: Cidr) -> bool:
        """Return whether ``other`` lies entirely within this CIDR."""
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
    """Return the CIDR with the given prefix length that contains ``address``."""
    host_bits = ADDRESS_BITS[family] - prefix
    return Cidr(family, address >> host_bits << host_bits, prefix)


def parse_address(text: object) -> tuple[Family, int]:
    """Parse an IPv4 or IPv6 address into (family, integer). Raises InvalidValue if it is malformed."""
    if not isinstance(text, str):
        raise InvalidValue(f"invalid address ({text})", 'use a quoted string, such as "10.0.0.1" or "2001:db8::1"')
    family: Family = 6 if ":" in text else 4
    address = _parse_ipv6(text) if family == 6 else _parse_ipv4(text)
    if address is None:
        raise InvalidValue(
            f"invalid IPv{family} address ({text})",
            "use 16-bit hexadecimal groups, such as 2001:db8::1"
            if family == 6
            else "use four decimal numbers from 0 to 255 without leading zeros, such as 10.0.0.1",
        )
    return family, address


def parse_cidr(text: object) -> Cidr:
    """Parse ``address/prefix``, or a bare address as a /32 or /128.

    Raises InvalidValue if the text is malformed or has host bits set.
    """
    if not isinstance(text, str):
        raise InvalidValue(f"invalid CIDR ({text})", f"use a string, {CIDR_EXAMPLES}")
    address_text, slash, prefix_text = text.partition("/")
    family, address = parse_address(address_text)
    prefix = parse_decimal(prefix_text) if slash else ADDRESS_BITS[family]
    if prefix is None or prefix > ADDRESS_BITS[family]:
        raise InvalidValue(
            f"invalid prefix length ({text})", f"use 0 to {ADDRESS_BITS[family]} after the slash, {CIDR_EXAMPLES}"
        )
    return Cidr(family, address, prefix)


def format_address(family: Family, address: int) -> str:
    """Format an address in canonical notation (RFC 5952 section 4 for IPv6)."""
    if family == 4:
        return ".".join(str(address >> shift & 255) for shift in (24, 16, 8, 0))
    groups = [address >> shift & 0xFFFF for shift in range(112, -1, -16)]
    start, length = _longest_zero_run(groups)
    hex_groups = [f"{group:x}" for group in groups]
    if length < 2:
        return ":".join(hex_groups)
    return ":".join(hex_groups[:start]) + "::" + ":".join(hex_groups[start + length :])


def _parse_ipv4(text: str) -> int | None:
    """Return an IPv4 address as an integer, or None if it is malformed."""
    parts = text.split(".")
    if len(parts) != 4:
        return None
    address = 0
    for part in parts:
        octet = parse_decimal(part)
        if octet is None or octet > 255:
            return None
        address = address << 8 | octet
    return address


def _parse_ipv6(text: str) -> int | None:
    """Return an IPv6 address as an integer, or None if it is malformed."""
    head, double_colon, tail = text.partition("::")
    if double_colon and "::" in tail:
        return None
    left = _parse_groups(head, allow_ipv4_suffix=not double_colon)
    right = _parse_groups(tail, allow_ipv4_suffix=True) if double_colon else []
    if left is None or right is None:
        return None
    omitted_groups = 8 - len(left) - len(right)
    has_valid_length = omitted_groups >= 1 if double_colon else omitted_groups == 0  # "::" replaces at least one group
    if not has_valid_length:
        return None
    address = 0
    for group in [*left, *([0] * omitted_groups), *right]:
        address = address << 16 | group
    return address


def _parse_groups(text: str, *, allow_ipv4_suffix: bool) -> list[int] | None:
    """Parse colon-separated IPv6 groups such as ``2001:db8`` into integers, or return None if they are malformed.

    With ``allow_ipv4_suffix``, the text may end in an IPv4 address, as in ``ffff:10.0.0.1``.
    """
    if not text:
        return []
    groups: list[int] = []
    parts = text.split(":")
    for index, part in enumerate(parts):
        if "." in part:
            ipv4 = _parse_ipv4(part) if allow_ipv4_suffix and index == len(parts) - 1 else None
            if ipv4 is None:
                return None
            groups += [ipv4 >> 16, ipv4 & 0xFFFF]
        elif 1 <= len(part) <= 4 and all(char in "0123456789abcdefABCDEF" for char in part):
            groups.append(int(part, 16))
        else:
            return None
    return groups


def _longest_zero_run(groups: list[int]) -> tuple[int, int]:
    """Return (start index, length) of the longest run of zero groups. The first run wins a tie."""
    best_start, best_length = 0, 0
    start = None
    for index, group in enumerate([*groups, 1]):  # the extra non-zero group terminates a trailing run
        if group == 0:
            start = index if start is None else start
        elif start is not None:
            if index - start > best_length:
                best_start, best_length = start, index - start
            start = None
    return best_start, best_length
