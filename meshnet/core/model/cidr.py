"""Strict parsing and formatting of IPv4 and IPv6 addresses and CIDRs. Host names are never resolved.

IPv6 follows RFC 4291 section 2.2 and RFC 5952. An IPv4 address must be four decimal numbers without leading zeros,
because iptables parses ``010`` as eight and ``10.0.0`` as ``10.0.0.0``.
"""

from __future__ import annotations

from struct import unpack
from typing import Literal

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.ports import parse_decimal
from meshnet.core.model.value import value

Family = Literal[4, 6]

ADDRESS_BITS = {4: 32, 6: 128}
_ZERO_RUNS = tuple(":0" * count + ":" for count in range(8, 1, -1))
OCTETS = {f"{number}": number for number in range(256)}
_IPV6_CHARACTERS = "0123456789abcdefABCDEF:"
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
MULTICAST: dict[Family, Cidr] = {4: Cidr(4, 224 << 24, 4), 6: Cidr(6, 0xFF << 120, 8)}
LINK_LOCAL: dict[Family, Cidr] = {4: Cidr(4, 0xA9FE << 16, 16), 6: Cidr(6, 0xFE80 << 112, 10)}
PRIVATE_CIDRS = (
    Cidr(4, 10 << 24, 8),
    Cidr(4, 100 << 24 | 64 << 16, 10),
    Cidr(4, 172 << 24 | 16 << 16, 12),
    Cidr(4, 192 << 24 | 168 << 16, 16),
    Cidr(6, 0xFC << 120, 7),
)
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
        host, _, port = text.rpartition(":")
        if port.isdecimal() and (_parse_ipv4(host) is not None or host.endswith("]")):
            raise InvalidValue(f"invalid address ({text})", "leave out the port here")
        raise InvalidValue(
            f"invalid IPv{family} address ({text})",
            "use 16-bit hexadecimal groups, such as 2001:db8::1"
            if family == 6
            else "use four decimal numbers from 0 to 255 without leading zeros, such as 10.0.0.1",
        )
    return family, address


def _parse_ipv4(text: str) -> int | None:
    """``ipaddress`` is slow to import and to run, and accepts an IPv6 zone, which no rule can match."""
    try:
        a, b, c, d = text.split(".")
        return OCTETS[a] << 24 | OCTETS[b] << 16 | OCTETS[c] << 8 | OCTETS[d]
    except (ValueError, KeyError):
        return None


def _parse_ipv6(text: str) -> int | None:
    start, _, end = text.rpartition(":")
    if (embedded := _parse_ipv4(end) if "." in end else None) is not None:
        text = f"{start}:{embedded >> 16:x}:{embedded & 0xFFFF:x}"
    head, gap, tail = text.partition("::")
    before = head.split(":") if head else []
    after = tail.split(":") if tail else []
    omitted = 8 - len(before) - len(after)
    has_eight_groups = omitted > 0 if gap else omitted == 0
    groups = [*before, *["0"] * omitted, *after]
    if not has_eight_groups or text.strip(_IPV6_CHARACTERS) or not all(0 < len(group) <= 4 for group in groups):
        return None
    return int("".join(group.zfill(4) for group in groups), 16)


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
        return "{}.{}.{}.{}".format(*address.to_bytes(4, "big"))
    if address >> 32 == 0xFFFF:  # Python versions disagree on how to print an IPv4-mapped address
        return f"::ffff:{address >> 16 & 0xFFFF:x}:{address & 0xFFFF:x}"
    text = ":{:x}:{:x}:{:x}:{:x}:{:x}:{:x}:{:x}:{:x}:".format(*unpack("!8H", address.to_bytes(16, "big")))
    zeros = next((run for run in _ZERO_RUNS if run in text), None)
    if zeros is None:
        return text[1:-1]
    head, _, tail = text.partition(zeros)
    return f"{head[1:]}::{tail[:-1]}"
