"""What the local routing table says of an address: iptables `-m addrtype`, nft `fib daddr type`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import Match, negation, unequal
from meshnet.rules.reading import UnknownSyntax, reads_match, reads_phrase

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.packet import Packet
    from meshnet.rules.reading import Option

TYPES = frozenset(
    (
        "UNSPEC", "UNICAST", "LOCAL", "BROADCAST", "ANYCAST", "MULTICAST", "BLACKHOLE", "UNREACHABLE", "PROHIBIT",
        "THROW", "NAT", "XRESOLVE",
    )
)  # fmt: skip
SIMULATED = frozenset(("LOCAL", "UNICAST", "BROADCAST", "MULTICAST"))


@value
class AddressType(Match):
    """Packets whose source or destination is of one of these types; ``limit`` asks about one interface's addresses."""

    end: Literal["source", "destination"]
    types: tuple[str, ...]
    negated: bool = False
    limit: Literal["", "in", "out"] = ""

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        words = f"-m addrtype {negation(self.negated)}--{'src' if self.end == 'source' else 'dst'}-type"
        limit = f" --limit-iface-{self.limit}" if self.limit else ""
        return [f"{words} {','.join(self.types)}{limit}"]

    def nft(self, rule: NftRule) -> str:
        """Of other types nft and the routing tables have a different notion."""
        del rule
        if self.types != ("LOCAL",) or self.limit:
            raise UnsupportedError(["nft can only ask whether an address is local"])
        return f"fib {'saddr' if self.end == 'source' else 'daddr'} type {unequal(self.negated)}local"

    def test(self, world: World) -> Test:
        """xt_addrtype.c. IPv4 asks the local table for the one type that an address has. In IPv6 every type that is
        listed has to hold, but for those of a route, of which one is enough; and an own address is a unicast address
        too."""

        def test(p: Packet) -> bool:
            link = p.in_link if self.limit == "in" else p.out_link if self.limit == "out" else ""
            address = p.source if self.end == "source" else p.destination
            return world.is_of_types(address, self.types, link) != self.negated

        return test

    def not_simulated(self) -> str:
        return "" if SIMULATED.issuperset(self.types) else f"addresses of type {', '.join(self.types)}"


@reads_match("addrtype")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    limit: Literal["", "in", "out"] = ""
    asked = []
    for option in options:
        match option.name:
            case "--src-type" | "--dst-type":
                asked.append(option)
            case "--limit-iface-in":
                limit = "in"
            case "--limit-iface-out":
                limit = "out"
            case _:
                raise UnknownSyntax
    for option in asked:
        types = tuple(option.value.split(","))
        if not TYPES.issuperset(types):
            raise UnknownSyntax
        yield AddressType("source" if option.name == "--src-type" else "destination", types, option.negated, limit)


@reads_phrase("fib saddr", "fib daddr")
def from_nft(words: NftWords) -> Iterable[Match]:
    words.wants("type")
    negated = words.negated()
    words.wants("local")
    return [AddressType("source" if words.key[1] == "saddr" else "destination", ("LOCAL",), negated)]
