"""Fragments of a packet but the first one: iptables `-f`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.match import Match, iptables_negation
from meshnet.rules.parsing import parses_iptables_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.rules.match import IptablesContext, PacketTest, Simulator
    from meshnet.rules.parsing import Option


@value
class Fragment(Match):
    """A later fragment. Conntrack has put fragments together before any rule sees them."""

    negated: bool = False

    @property
    def sort_order(self) -> int:
        return 4

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [f"{iptables_negation(self.negated)}-f"]

    def build_test(self, world: Simulator) -> PacketTest | None:
        del world
        return None if self.negated else lambda _: False

    def unsimulated_feature(self) -> str:
        return "fragments, which conntrack has put together"


@parses_iptables_match("-f")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    return [Fragment(option.negated) for option in options]
