"""Matches that count packets: iptables `-m limit` and `-m nfacct`, nft `limit`."""

from __future__ import annotations

from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import value
from meshnet.core.rules.match import Match, PacketTest, Simulator
from meshnet.core.rules.parsing import Option, UnknownSyntax, parses_iptables_match


@value
class History(Match):
    """A stateful match, such as a rate limit.

    Depends on earlier traffic. ``when_idle`` is the result if there was none.
    """

    tokens: tuple[str, ...]
    when_idle: bool

    may_be_undecided = True
    is_unpredictable = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.history_test(self.tokens, self.when_idle)


@value
class Constant(Match):
    """A match whose result is assumed.

    Has the same result for every simulated packet. ``compare`` still tries both results.
    """

    tokens: tuple[str, ...]
    result: bool

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.custom_test(self.tokens, test=lambda _: self.result)


def clause_tokens(name: str, options: list[Option]) -> tuple[str, ...]:
    return ("-m", name, *(token for option in options for token in option.tokens()))


@parses_iptables_match("limit")
def limit_from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if any(option.negated or option.name not in ("--limit", "--limit-burst") for option in options):
        raise UnknownSyntax
    return [History(clause_tokens("limit", options), when_idle=True)]


@parses_iptables_match("nfacct")
def nfacct_from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """An accounting object matches unless it has a quota, which rules don't show. kube-proxy's have none."""
    del family
    if [option.value for option in options] not in (["ct_state_invalid_dropped_pkts"], ["localhost_nps_accepted_pkts"]):
        raise UnknownSyntax
    return [Constant(clause_tokens("nfacct", options), True)]
