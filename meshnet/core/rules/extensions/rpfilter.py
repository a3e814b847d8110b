"""Reverse path checks: iptables `-m rpfilter`, nft `fib saddr . iif oif`."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import value
from meshnet.core.rules.match import Match, PacketTest, Simulator, Unsure
from meshnet.core.rules.packet import Packet
from meshnet.core.rules.parsing import Option, UnknownSyntax, parses_iptables_match


@value
class ReversePath(Match):
    """Matches if there is a route to the packet's source. If ``strict``, it must use the incoming interface."""

    strict: bool
    uses_mark: bool
    negated: bool = False
    is_nft: bool = False
    """nft and iptables differ for broadcast sources, and for packets on ``lo``."""

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        name: tuple[str, ...] = ("a", "strict" if self.strict else "loose", "reverse path check")
        if self.uses_mark:
            name += ("by mark",)

        def test(packet: Packet) -> bool | Unsure:
            exists = simulator.has_reverse_path(packet, self.strict, self.uses_mark, self.is_nft)
            return Unsure("the route to the source is unknown") if exists is None else exists != self.negated

        return simulator.custom_test(name, self.negated, test)


@parses_iptables_match("rpfilter")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    names = {option.name for option in options}
    if not names <= {"--loose", "--validmark", "--invert"} or any(option.negated for option in options):
        raise UnknownSyntax
    return [ReversePath("--loose" not in names, "--validmark" in names, "--invert" in names)]
