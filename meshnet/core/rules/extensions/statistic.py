"""Matches that take a share of the packets: iptables `-m statistic`, nft `numgen` and `meta random`."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import value
from meshnet.core.rules.match import Match, PacketTest, Simulator
from meshnet.core.rules.parsing import Option, UnknownSyntax, parse_number, parses_iptables_match

PROBABILITY_SCALE = 1 << 31  # xt_statistic.c


@value
class Chance(Match):
    """Matches ``count`` out of ``total`` packets, at random or in turn."""

    count: int
    total: int
    round_robin: bool = False

    may_be_undecided = True
    is_unpredictable = True

    def build_test(self, simulator: Simulator) -> PacketTest | None:
        if self.count <= 0:
            return lambda _: False
        return None if self.count >= self.total else simulator.chance_test(self.count, self.total, self.round_robin)


@parses_iptables_match("statistic")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    settings = {option.name: option.value for option in options}
    mode = settings.pop("--mode", "")
    if mode == "nth" and settings.keys() - {"--packet"} == {"--every"}:
        count = 1
        total = parse_number(settings["--every"])
    elif mode == "random" and settings.keys() == {"--probability"}:
        try:
            count = round(float(settings["--probability"]) * PROBABILITY_SCALE)
            total = PROBABILITY_SCALE
        except (ValueError, OverflowError):
            raise UnknownSyntax from None
    else:
        raise UnknownSyntax
    if not 0 <= count <= total:
        raise UnknownSyntax
    negated = any(option.negated for option in options)
    return [Chance(total - count if negated else count, total, mode == "nth")]
