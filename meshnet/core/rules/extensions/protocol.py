"""Transport protocol matches: iptables `-p`, nft `meta l4proto`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import value
from meshnet.core.rules.match import Match, PacketTest, SortOrder, iptables_negation, nft_negation
from meshnet.core.rules.parsing import Option, UnknownSyntax, parse_number, parses_iptables_match, parses_nft_match

if TYPE_CHECKING:
    from meshnet.core.rules.contexts import IptablesContext, NftContext, Simulator
    from meshnet.core.rules.nft_tokens import NftTokens
PROTOCOLS = {
    "all": 0,
    "icmp": 1,
    "tcp": 6,
    "udp": 17,
    "dccp": 33,
    "gre": 47,
    "esp": 50,
    "ah": 51,
    "ipv6-icmp": 58,
    "icmpv6": 58,
    "sctp": 132,
    "udplite": 136,
}
"""The names from /etc/protocols that appear in rules. Other protocols are written as numbers."""

NAMES = {number: name for name, number in reversed(PROTOCOLS.items())}

OTHER_PROTOCOLS = {
    "igmp": 2, "ggp": 3, "ipencap": 4, "egp": 8, "igp": 9, "ipv6": 41, "ipv6-route": 43, "ipv6-frag": 44, "rsvp": 46,
    "ipv6-nonxt": 59, "ipv6-opts": 60, "eigrp": 88, "ospf": 89, "ipip": 94, "etherip": 97, "encap": 98, "pim": 103,
    "ipcomp": 108, "comp": 108, "vrrp": 112, "l2tp": 115, "isis": 124, "mobility-header": 135, "ipv6-mh": 135,
    "mh": 135, "mpls-in-ip": 137, "hip": 139, "shim6": 140,
}  # fmt: skip


@value
class Protocol(Match):
    """Matches packets with one of these IP protocol numbers."""

    numbers: tuple[int, ...]
    negated: bool = False

    @property
    def sort_order(self) -> int:
        return SortOrder.PROTOCOL

    @property
    def name(self) -> str:
        """The protocol's name, or "" if the match is negated or does not list exactly one protocol."""
        return protocol_name(self.numbers[0]) if len(self.numbers) == 1 and not self.negated else ""

    def to_iptables(self, context: IptablesContext) -> list[str]:
        del context
        return [f"{iptables_negation(self.negated)}-p {protocol_name(number)}" for number in self.numbers]

    def to_nft(self, context: NftContext) -> str:
        del context
        names = [protocol_name(number) for number in self.numbers]
        operand = names[0] if len(names) == 1 else f"{{ {', '.join(names)} }}"
        return f"meta l4proto {nft_negation(self.negated)}{operand}"

    def build_test(self, simulator: Simulator) -> PacketTest:
        from meshnet.core.rules.fields import RangeSet

        return simulator.field_test(
            "protocol", RangeSet(tuple((number, number) for number in self.numbers)), self.negated
        )


TCP = Protocol((6,))
UDP = Protocol((17,))
TRANSPORTS = {"tcp": TCP, "udp": UDP}


def protocol_name(number: int) -> str:
    return NAMES.get(number, str(number))


def _parse_protocol(token: str) -> int:
    return PROTOCOLS[token] if token in PROTOCOLS else OTHER_PROTOCOLS.get(token) or parse_number(token, maximum=255)


@parses_iptables_match("-p")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """Parse ``-p``. Protocol 0 ("all") needs no match."""
    del family
    (option,) = options
    number = _parse_protocol(option.value.lower())
    if number:
        return [Protocol((number,), option.negated)]
    if option.negated:
        raise UnknownSyntax  # "! -p all" could never match
    return []


@parses_nft_match("l4proto")
def from_nft(tokens: NftTokens) -> Iterable[Match]:
    negated = tokens.parse_negation()
    return [Protocol(tuple(map(_parse_protocol, tokens.parse_values())), negated)]


@parses_nft_match("ip protocol", "ip6 nexthdr")
def from_nft_header(tokens: NftTokens) -> Iterable[Match]:
    """Parse ``ip protocol`` or ``ip6 nexthdr``, which also restrict the rule to one IP family."""
    tokens.restrict_family(4 if tokens.keywords[0] == "ip" else 6)
    return from_nft(tokens)


@parses_nft_match("nfproto", "protocol")
def family_from_nft(tokens: NftTokens) -> Iterable[Match]:
    """Parse ``meta nfproto`` or ``meta protocol``, which restrict the rule's IP family but add no match."""
    negated = tokens.parse_negation()
    families: dict[str, Family] = {"ipv4": 4, "ipv6": 6, "ip": 4, "ip6": 6}
    family = families.get(tokens.next())
    if family is None:
        raise UnknownSyntax
    other_family: Family = 6 if family == 4 else 4
    tokens.restrict_family(other_family if negated else family)
    return []
