"""What the local routing table says of an address: iptables `-m addrtype`, nft `fib daddr type`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import Match, iptables_negation, nft_negation
from meshnet.rules.parsing import UnknownSyntax, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.packet import Packet
    from meshnet.rules.parsing import Option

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

    side: Literal["source", "destination"]
    types: tuple[str, ...]
    negated: bool = False
    limit: Literal["", "in", "out"] = ""

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        words = f"-m addrtype {iptables_negation(self.negated)}--{'src' if self.side == 'source' else 'dst'}-type"
        limit = f" --limit-iface-{self.limit}" if self.limit else ""
        return [f"{words} {','.join(self.types)}{limit}"]

    def to_nft(self, rule: NftContext) -> str:
        """Of other types nft and the routing tables have a different notion."""
        del rule
        if self.types != ("LOCAL",) or self.limit:
            raise UnsupportedError(["nft can only ask whether an address is local"])
        return f"fib {'saddr' if self.side == 'source' else 'daddr'} type {nft_negation(self.negated)}local"

    def build_test(self, world: Simulator) -> PacketTest:
        """xt_addrtype.c. IPv4 asks the local table for the one type that an address has. In IPv6 every type that is
        listed has to hold, but for those of a route, of which one is enough; and an own address is a unicast address
        too."""

        def test(p: Packet) -> bool:
            link = p.in_link if self.limit == "in" else p.out_link if self.limit == "out" else ""
            address = p.source if self.side == "source" else p.destination
            return world.has_address_type(address, self.types, link) != self.negated

        return test

    def unsimulated_feature(self) -> str:
        return "" if SIMULATED.issuperset(self.types) else f"addresses of type {', '.join(self.types)}"


@parses_iptables_match("addrtype")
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


@parses_nft_match("fib saddr", "fib daddr")
def from_nft(words: NftTokens) -> Iterable[Match]:
    words.expect("type")
    negated = words.negated()
    words.expect("local")
    return [AddressType("source" if words.keywords[1] == "saddr" else "destination", ("LOCAL",), negated)]
