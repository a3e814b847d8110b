"""Where a packet comes from and goes to: iptables `-s`, `-d` and `-m iprange`, nft `ip saddr` and `ip6 daddr`."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, format_address
from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, iptables_negation
from meshnet.rules.parsing import UnknownSyntax, parse_ip, parse_network, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.nft import SetType
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

    End = Literal["source", "destination"]

SET_TYPES: dict[Family, SetType] = {4: "ipv4_addr", 6: "ipv6_addr"}


@value
class Address(Match):
    """Packets whose source or destination lies in one of the spans."""

    side: End
    spans: Ranges
    negated: bool = False

    @property
    def sort_order(self) -> int:
        return 0 if self.side == "source" else 1

    def is_everything(self, family: Family) -> bool:
        """Whether every address of a family is listed."""
        return (0, (1 << ADDRESS_BITS[family]) - 1) in self.spans

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        option, side = ("-s", "src") if self.side == "source" else ("-d", "dst")
        if name := rule.ipset_name("hash:net", self.spans):
            return [f"-m set {iptables_negation(self.negated)}--match-set {name} {side}"]
        if self.negated and len(self.spans) > 1:
            raise UnsupportedError(
                [f"iptables takes {option} once: it can't say 'none of these {len(self.spans)} blocks'"]
            )
        return [self._iptables_words(option, first, last, rule.family) for first, last in self.spans]

    def _iptables_words(self, option: str, first: int, last: int, family: Family) -> str:
        """A block of all addresses needs no words: the tools print none for it."""
        size = last - first + 1
        if size & (size - 1) or first % size:
            option = f"-m iprange {iptables_negation(self.negated)}--{'src' if option == '-s' else 'dst'}-range"
            return f"{option} {format_address(family, first)}-{format_address(family, last)}"
        prefix = ADDRESS_BITS[family] - size.bit_length() + 1
        if not prefix and not self.negated:
            return ""
        return f"{iptables_negation(self.negated)}{option} {format_address(family, first)}/{prefix}"

    def to_nft(self, rule: NftContext) -> str:
        family: Family = 6 if rule.family == 6 else 4
        field = f"{'ip6' if family == 6 else 'ip'} {'saddr' if self.side == 'source' else 'daddr'}"
        return rule.format_comparison(field, SET_TYPES[family], self.spans, self.negated)

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test(self.side, Spans(self.spans), self.negated)


def source(blocks: Iterable[Cidr], *, negated: bool = False) -> Address:
    return Address("source", tuple((item.network, item.last) for item in blocks), negated)


def destination(blocks: Iterable[Cidr], *, negated: bool = False) -> Address:
    return Address("destination", tuple((item.network, item.last) for item in blocks), negated)


@parses_iptables_match("-s", "-d")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """A host's name is unknown: the tool looked it up when the rule was loaded."""
    return [
        Address(
            "source" if option.name == "-s" else "destination", (parse_network(option.value, family),), option.negated
        )
        for option in options
    ]


@parses_iptables_match("iprange")
def range_from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    ends: dict[str, End] = {"--src-range": "source", "--dst-range": "destination"}
    for option in options:
        if option.name not in ends:
            raise UnknownSyntax
        first, dash, last = option.value.partition("-")
        low = parse_ip(first, family)
        yield Address(ends[option.name], ((low, parse_ip(last, family) if dash else low),), option.negated)


@parses_nft_match("ip saddr", "ip daddr", "ip6 saddr", "ip6 daddr")
def from_nft(words: NftTokens) -> Iterable[Match]:
    """No packet of the other family fits, whether the phrase is negated or not."""
    family: Family = 4 if words.keywords[0] == "ip" else 6
    words.restrict_family(family)
    negated = words.negated()
    return [
        Address("source" if words.keywords[1] == "saddr" else "destination", words.spans(SET_TYPES[family]), negated)
    ]
