"""The transport protocol: iptables `-p`, nft `meta l4proto`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, iptables_negation, nft_negation
from meshnet.rules.parsing import UnknownSyntax, parse_number, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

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
"""/etc/protocols, as far as rules name them; the tools print a number for all others."""

NAMES = {number: name for name, number in reversed(PROTOCOLS.items())}


@value
class Protocol(Match):
    """Packets of one of these protocols."""

    numbers: tuple[int, ...]
    negated: bool = False

    @property
    def sort_order(self) -> int:
        return 4

    @property
    def name(self) -> str:
        """The name of the only protocol; empty if others fit too."""
        return protocol_name(self.numbers[0]) if len(self.numbers) == 1 and not self.negated else ""

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [f"{iptables_negation(self.negated)}-p {protocol_name(item)}" for item in self.numbers]

    def to_nft(self, rule: NftContext) -> str:
        del rule
        names = [protocol_name(item) for item in self.numbers]
        listed = names[0] if len(names) == 1 else f"{{ {', '.join(names)} }}"
        return f"meta l4proto {nft_negation(self.negated)}{listed}"

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("protocol", Spans(tuple((item, item) for item in self.numbers)), self.negated)


TCP, UDP = Protocol((6,)), Protocol((17,))
TRANSPORTS = {"tcp": TCP, "udp": UDP}


def protocol_name(item: int) -> str:
    return NAMES.get(item, str(item))


def _number(word: str) -> int:
    return PROTOCOLS[word] if word in PROTOCOLS else parse_number(word, 255)


@parses_iptables_match("-p")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    (option,) = options
    found = _number(option.value.lower())
    if found:
        return [Protocol((found,), option.negated)]
    if option.negated:
        raise UnknownSyntax
    return []


@parses_nft_match("l4proto")
def from_nft(words: NftTokens) -> Iterable[Match]:
    negated = words.negated()
    return [Protocol(tuple(map(_number, words.values())), negated)]


@parses_nft_match("ip protocol", "ip6 nexthdr")
def from_nft_header(words: NftTokens) -> Iterable[Match]:
    words.restrict_family(4 if words.keywords[0] == "ip" else 6)
    return from_nft(words)


@parses_nft_match("nfproto", "protocol")
def family_from_nft(words: NftTokens) -> Iterable[Match]:
    """The IP family, which isn't a match here but decides which rule set the rule is in."""
    negated = words.negated()
    families: dict[str, Family] = {"ipv4": 4, "ipv6": 6, "ip": 4, "ip6": 6}
    family = families.get(words.next())
    if family is None:
        raise UnknownSyntax
    words.restrict_family((6 if family == 4 else 4) if negated else family)
    return []
