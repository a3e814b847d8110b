"""Encode and decode the fixed header of a legacy iptables rule (struct ipt_entry and struct ip6t_entry).

python-iptables 1.2.0 builds IPv6 headers incorrectly. Interface names are compared with mask 0x01 instead of 0xff, and
``! -p tcp`` matches everything because the protocol flag is cleared. This module therefore builds the header itself.
Matches and targets are left to libxtables.
"""

from __future__ import annotations

import socket
import struct

from meshnet.core.model.cidr import ADDRESS_BITS, Family, parse_address
from meshnet.core.model.errors import InvalidValue, ToolError
from meshnet.core.model.ports import parse_decimal

IP_FIELDS = {4: struct.Struct("=4s4s4s4s16s16s16s16sHBB"), 6: struct.Struct("=16s16s16s16s16s16s16s16sHBBB3x")}
OFFSETS_AND_COUNTERS = {4: struct.Struct("=IHHIQQ"), 6: struct.Struct("=IHHI4xQQ")}
"""nfcache, target_offset, next_offset, comefrom, packets, bytes; IPv6 has four bytes of padding before the counters."""

HEADER_SIZE = {family: IP_FIELDS[family].size + OFFSETS_AND_COUNTERS[family].size for family in (4, 6)}
PROTOCOL_FLAG = 0x01
FRAGMENT_FLAG = 0x01
INVERT_FRAGMENT = 0x20
GOTO_FLAG = {4: 0x02, 6: 0x04}
INVERT_FLAGS = {"-i": 0x01, "-o": 0x02, "-s": 0x08, "-d": 0x10, "-p": 0x40}
"""IPT_F_*, IP6T_F_* and IPT_INV_* from linux/netfilter_ipv4/ip_tables.h and linux/netfilter_ipv6/ip6_tables.h."""

PROTOCOLS = {
    "icmp": 1,
    "tcp": 6,
    "udp": 17,
    "dccp": 33,
    "esp": 50,
    "ah": 51,
    "ipv6-icmp": 58,
    "sctp": 132,
    "udplite": 136,
}
PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}
STANDARD_TARGET = struct.Struct("=H29sBi4x")
"""struct xt_standard_target: size, name, revision, verdict. libiptc turns the name into the verdict."""

EXTENSION_HEADER = struct.Struct("=H29sB")
"""The start of every struct xt_entry_match and xt_entry_target."""


class RuleHeader:
    """The addresses, interfaces and protocol that a rule matches. Call ``set`` for each option, then ``pack``."""

    __slots__ = ("family", "goto", "invert_flags", "option_values", "protocol")

    def __init__(self, family: Family) -> None:
        self.family = family
        self.option_values: dict[str, str] = {}
        self.invert_flags = 0
        self.protocol = 0
        self.goto = False

    def set(self, option: str, text: str, negated: bool) -> None:
        """Record the value of ``-p``, ``-s``, ``-d``, ``-i`` or ``-o``. Raises ToolError for an invalid protocol."""
        if option == "-p":
            self.protocol = _parse_protocol(text)
            if negated and not self.protocol:
                raise ToolError("invalid rule: `! -p all` can never match")
        self.option_values[option] = text
        if negated:
            self.invert_flags |= INVERT_FLAGS[option]

    def pack(self, matches_size: int = 0, target_size: int = 0) -> bytes:
        """Return the binary header, given the sizes in bytes of the matches and the target that follow it."""
        source, source_mask = _pack_address(self.family, self.option_values.get("-s"))
        destination, destination_mask = _pack_address(self.family, self.option_values.get("-d"))
        in_name, in_mask = _pack_interface(self.option_values.get("-i"))
        out_name, out_mask = _pack_interface(self.option_values.get("-o"))
        flags = GOTO_FLAG[self.family] if self.goto else 0
        addresses = (source, destination, source_mask, destination_mask)
        protocol_fields: tuple[int, ...] = (self.protocol, flags, self.invert_flags)
        if self.family == 6:  # IPv6 has an extra TOS field, and a flag that enables the protocol check
            tos = 0
            flags |= PROTOCOL_FLAG if self.protocol else 0
            protocol_fields = (self.protocol, tos, flags, self.invert_flags)
        header = IP_FIELDS[self.family].pack(*addresses, in_name, out_name, in_mask, out_mask, *protocol_fields)
        target_start = HEADER_SIZE[self.family] + matches_size
        rule_size = target_start + target_size
        # The zeros are counters and other fields that the kernel fills in.
        return header + OFFSETS_AND_COUNTERS[self.family].pack(0, target_start, rule_size, 0, 0, 0)


def standard_target(name: str) -> bytes:
    """Return the binary target for a verdict or jump. An empty name gives a rule that only counts packets."""
    revision = 0
    verdict = 0  # a placeholder, which libiptc fills in based on the name
    return STANDARD_TARGET.pack(STANDARD_TARGET.size, name.encode(), revision, verdict)


def format_header(family: Family, entry: bytes) -> str:
    """Format a rule's header options as iptables-save does, each preceded by a space."""
    fields = IP_FIELDS[family].unpack_from(entry)
    source, destination, source_mask, destination_mask, in_name, out_name, in_mask, out_mask, protocol, *_ = fields
    *_, flags, inverted = fields
    parts = [
        ("-s", _format_cidr(family, source, source_mask, bool(inverted & INVERT_FLAGS["-s"]))),
        ("-d", _format_cidr(family, destination, destination_mask, bool(inverted & INVERT_FLAGS["-d"]))),
        ("-i", _format_interface(in_name, in_mask)),
        ("-o", _format_interface(out_name, out_mask)),
        ("-p", PROTOCOL_NAMES.get(protocol, str(protocol)) if protocol else ""),
    ]
    text = "".join(
        f"{' !' if inverted & INVERT_FLAGS[option] else ''} {option} {argument}"
        for option, argument in parts
        if argument
    )
    is_fragment_rule = family == 4 and flags & FRAGMENT_FLAG
    if is_fragment_rule:
        text += " ! -f" if inverted & INVERT_FRAGMENT else " -f"
    return text


def is_goto(family: Family, entry: bytes) -> bool:
    *_, flags, _inverted = IP_FIELDS[family].unpack_from(entry)
    return bool(flags & GOTO_FLAG[family])


def parse_counters(family: Family, entry: bytes) -> tuple[int, int]:
    """Return the rule's (packets, bytes) counters."""
    *_, packet_count, byte_count = OFFSETS_AND_COUNTERS[family].unpack_from(entry, IP_FIELDS[family].size)
    return packet_count, byte_count


def target_offset(family: Family, entry: bytes) -> int:
    """Return the byte offset at which the target starts in an encoded rule."""
    _nfcache, offset, *_ = OFFSETS_AND_COUNTERS[family].unpack_from(entry, IP_FIELDS[family].size)
    return int(offset)


def parse_extension_header(raw: bytes, offset: int = 0) -> tuple[int, str, int]:
    """Return (size, name, revision) of the match or target at ``offset``."""
    size, name, revision = EXTENSION_HEADER.unpack_from(raw, offset)
    return size, name.split(b"\0")[0].decode(), revision


def _parse_protocol(text: str) -> int:
    """Return the IP protocol number for a name or decimal string, or 0 for "all"."""
    if text == "all":
        return 0
    name = "ipv6-icmp" if text == "icmpv6" else text
    protocol = PROTOCOLS.get(name) or parse_decimal(text)
    if protocol is None or protocol > 255:
        raise ToolError(f"unknown protocol {text}")
    return protocol


def _pack_address(family: Family, text: str | None) -> tuple[bytes, bytes]:
    """Convert ``ADDRESS[/PREFIX]`` or ``ADDRESS/MASK`` to (network, mask) bytes. None matches any address."""
    bits = ADDRESS_BITS[family]
    length = bits // 8
    if text is None:
        return b"\0" * length, b"\0" * length
    host, slash, suffix = text.partition("/")
    try:
        address_family, address = parse_address(host)
        prefix = parse_decimal(suffix) if slash else bits
        if prefix is None:
            _, mask = parse_address(suffix)
        elif prefix <= bits:
            mask = (1 << bits) - (1 << (bits - prefix))
        else:
            raise ToolError(f"invalid prefix length in {text}: the maximum is {bits}")
    except InvalidValue as error:
        raise ToolError(str(error)) from error
    if address_family != family:
        raise ToolError(f"{host} is not an IPv{family} address")
    return (address & mask).to_bytes(length, "big"), mask.to_bytes(length, "big")


def _pack_interface(text: str | None) -> tuple[bytes, bytes]:
    """Return (name, mask) bytes for an interface. None matches any interface.

    The mask selects the bytes to compare: "eth0" plus its terminating NUL for ``eth0``, but only "eth" for ``eth+``.
    """
    if not text:
        return b"", b""
    name = text.encode()
    if len(name) > 15:
        raise ToolError(f"interface name {text} is longer than 15 bytes")
    if name.endswith(b"+"):
        return name, b"\xff" * (len(name) - 1)  # keep the "+": iptables 1.8.11 and later print the name verbatim
    return name, b"\xff" * (len(name) + 1)


def _format_cidr(family: Family, address: bytes, mask: bytes, inverted: bool) -> str:
    """Format an address and mask as iptables-save does, or return "" if they match any address."""
    bits = ADDRESS_BITS[family]
    mask_value = int.from_bytes(mask, "big")
    if not mask_value and not inverted:
        return ""
    prefix = mask_value.bit_count()
    is_contiguous = mask_value == (1 << bits) - (1 << (bits - prefix))
    # Use inet_ntop(3) to get the same output as iptables, which prints ::ffff:0:0 as ::ffff:0.0.0.0.
    socket_family = socket.AF_INET6 if family == 6 else socket.AF_INET
    suffix = prefix if is_contiguous else socket.inet_ntop(socket_family, mask)
    return f"{socket.inet_ntop(socket_family, address)}/{suffix}"


def _format_interface(name: bytes, mask: bytes) -> str:
    """Return the interface name, with ``+`` if the mask covers only a prefix, or "" for any interface."""
    if not mask[0]:
        return ""
    unpadded = name.split(b"\0")[0]
    mask_length = mask.count(b"\xff")
    if mask_length > len(unpadded):  # the mask includes the terminating NUL, so the whole name must match
        return unpadded.decode(errors="replace")
    return f"{unpadded[:mask_length].decode(errors='replace')}+"
