"""The interfaces of a packet: iptables `-i` and `-o`, nft `iifname` and `oifname`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.fields import Names
from meshnet.rules.match import Match, check_safe_name, iptables_negation, nft_negation
from meshnet.rules.parsing import UnknownSyntax, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

    InterfaceDirection = Literal["in", "out"]


@value
class Interface(Match):
    """Packets that come in or go out by one of these interfaces; a trailing ``+`` stands for any rest of the name."""

    direction: InterfaceDirection
    names: tuple[str, ...]
    negated: bool = False

    @property
    def sort_order(self) -> int:
        return 2 if self.direction == "in" else 3

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        option = "-i" if self.direction == "in" else "-o"
        if self.negated and len(self.names) > 1:
            raise UnsupportedError([f"iptables takes {option} once: it can't say 'none of these {len(self.names)}'"])
        return [f"{iptables_negation(self.negated)}{option} {check_safe_name(name)}" for name in self.names]

    def to_nft(self, rule: NftContext) -> str:
        """Whole names share a comparison. Each beginning of a name has one of its own, so there may be only one of them
        unless the match is negated."""
        from meshnet.model.ranges import ifname_to_int

        field = "iifname" if self.direction == "in" else "oifname"
        whole, beginnings = self.split_wildcards()
        numbers = tuple((item, item) for item in map(ifname_to_int, map(check_safe_name, whole)))
        phrases = [rule.format_comparison(field, "ifname", numbers, self.negated)] if numbers else []
        phrases += [f'{field} {nft_negation(self.negated)}"{check_safe_name(name)[:-1]}*"' for name in beginnings]
        return " ".join(phrases)

    def split_wildcards(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Whole names, and beginnings of names, without those that another beginning covers."""
        names = tuple(dict.fromkeys(self.names))
        wild = [name for name in names if name.endswith("+")]
        kept = [name for name in names if not any(name != other and name.startswith(other[:-1]) for other in wild)]
        return tuple(name for name in kept if name not in wild), tuple(name for name in kept if name in wild)

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("in_link" if self.direction == "in" else "out_link", Names(self.names), self.negated)


TO_LOOPBACK_INTERFACE = Interface("out", ("lo",))


@parses_iptables_match("-i", "-o")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    return [Interface("in" if option.name == "-i" else "out", (option.value,), option.negated) for option in options]


@parses_nft_match("iifname", "oifname", "iif", "oif")
def from_nft(words: NftTokens) -> Iterable[Match]:
    from meshnet.model.ranges import int_to_ifname

    negated = words.negated()
    if words.peek().startswith("@"):
        names = [int_to_ifname(first) for first, _ in words.spans("ifname")]
    else:
        names = [_name(name) for name in words.values()]
    if words.keywords[0] in ("iif", "oif") and any(name[:1].isdigit() for name in names):
        raise UnknownSyntax  # a number, of which only the namespace knows the interface
    return [Interface("in" if words.keywords[0].startswith("iif") else "out", tuple(names), negated)]


def _name(word: str) -> str:
    """A name, or the beginning of one: ``eth*``."""
    from meshnet.rules.nft_tokens import parse_interface_name

    name = word.strip('"')
    return f"{parse_interface_name(name[:-1])}+" if len(name) > 1 and name.endswith("*") else parse_interface_name(word)
