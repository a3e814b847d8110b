"""The interfaces of a packet: iptables `-i` and `-o`, nft `iifname` and `oifname`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.fields import Names
from meshnet.rules.match import Match, negation, plain_word, unequal
from meshnet.rules.reading import UnknownSyntax, reads_match, reads_phrase

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.reading import Option

    Way = Literal["in", "out"]


@value
class Interface(Match):
    """Packets that come in or go out by one of these interfaces; a trailing ``+`` stands for any rest of the name."""

    way: Way
    names: tuple[str, ...]
    negated: bool = False

    @property
    def place(self) -> int:
        return 2 if self.way == "in" else 3

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        option = "-i" if self.way == "in" else "-o"
        if self.negated and len(self.names) > 1:
            raise UnsupportedError([f"iptables takes {option} once: it can't say 'none of these {len(self.names)}'"])
        return [f"{negation(self.negated)}{option} {plain_word(name)}" for name in self.names]

    def nft(self, rule: NftRule) -> str:
        """Whole names share a comparison. Each beginning of a name has one of its own, so there may be only one of them
        unless the match is negated."""
        from meshnet.model.ranges import ifname_to_int

        field = "iifname" if self.way == "in" else "oifname"
        whole, beginnings = self.apart()
        numbers = tuple((item, item) for item in map(ifname_to_int, map(plain_word, whole)))
        phrases = [rule.among(field, "ifname", numbers, self.negated)] if numbers else []
        phrases += [f'{field} {unequal(self.negated)}"{plain_word(name)[:-1]}*"' for name in beginnings]
        return " ".join(phrases)

    def apart(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Whole names, and beginnings of names, without those that another beginning covers."""
        names = tuple(dict.fromkeys(self.names))
        wild = [name for name in names if name.endswith("+")]
        kept = [name for name in names if not any(name != other and name.startswith(other[:-1]) for other in wild)]
        return tuple(name for name in kept if name not in wild), tuple(name for name in kept if name in wild)

    def test(self, world: World) -> Test:
        return world.asks("in_link" if self.way == "in" else "out_link", Names(self.names), self.negated)


TO_LOOPBACK_INTERFACE = Interface("out", ("lo",))


@reads_match("-i", "-o")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    return [Interface("in" if option.name == "-i" else "out", (option.value,), option.negated) for option in options]


@reads_phrase("iifname", "oifname", "iif", "oif")
def from_nft(words: NftWords) -> Iterable[Match]:
    from meshnet.model.ranges import int_to_ifname

    negated = words.negated()
    if words.peek().startswith("@"):
        names = [int_to_ifname(first) for first, _ in words.spans("ifname")]
    else:
        names = [_name(name) for name in words.values()]
    if words.key[0] in ("iif", "oif") and any(name[:1].isdigit() for name in names):
        raise UnknownSyntax  # a number, of which only the namespace knows the interface
    return [Interface("in" if words.key[0].startswith("iif") else "out", tuple(names), negated)]


def _name(word: str) -> str:
    """A name, or the beginning of one: ``eth*``."""
    from meshnet.rules.nft_words import interface_name

    name = word.strip('"')
    return f"{interface_name(name[:-1])}+" if len(name) > 1 and name.endswith("*") else interface_name(word)
