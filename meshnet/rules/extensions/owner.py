"""The process that sent a packet: iptables `-m owner`, nft `meta skuid` and `meta skgid`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, negation, number_text
from meshnet.rules.reading import HIGHEST_ID, UnknownSyntax, reads_match, reads_phrase, span

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.reading import Option


@value
class Owner(Match):
    """Packets sent by one of these users or groups.

    ``ownerless``: packets that no process sent fit too. A negated match of iptables includes them, one of nft doesn't.
    ``groups``: the process's supplementary groups count as well.
    """

    field: Literal["uid", "gid"]
    spans: Ranges
    negated: bool = False
    ownerless: bool = False
    groups: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        """Each id is a rule of its own, unless the match is negated: then it has to be none of them."""
        del rule
        if self.ownerless != (self.negated and not self.groups):
            raise UnsupportedError(["iptables always includes packets without an owner in a negated match"])
        option = f"-m owner {negation(self.negated)}--{self.field}-owner"
        groups = " --suppl-groups" if self.groups else ""
        words = [f"{option} {number_text(*pair)}{groups}" for pair in self.spans]
        return [" ".join(words)] if self.negated else words

    def nft(self, rule: NftRule) -> str:
        """For packets without an owner the renderer of nftables writes a rule of its own."""
        if self.groups:
            raise UnsupportedError(["nft can't look at supplementary groups"])
        return rule.among(f"meta sk{self.field}", self.field, self.spans, self.negated)

    def test(self, world: World) -> Test:
        spans = Spans(self.spans)
        if not self.groups:
            return world.asks(self.field, spans, self.negated, self.ownerless)
        main, others = world.asks("gid", spans), world.asks("groups", spans)
        has_owner, negated = world.asks("gid", Spans(((0, HIGHEST_ID),))), self.negated
        return lambda p: has_owner(p) and (main(p) or others(p)) != negated


@value
class SentHere(Match):
    """Packets that a socket of this namespace sent."""

    negated: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        return [f"-m owner {negation(self.negated)}--socket-exists"]

    def test(self, world: World) -> Test:
        return world.asks("uid", Spans(((0, HIGHEST_ID),)), self.negated, self.negated)

    def not_simulated(self) -> str:
        return "packets without a socket" if self.negated else ""


def user(*ids: int) -> Owner:
    return Owner("uid", tuple((number, number) for number in ids))


def group(*ids: int) -> Owner:
    return Owner("gid", tuple((number, number) for number in ids))


def anybody_but(who: Owner) -> Owner:
    """Packets of all others, and those that no process sent."""
    return Owner(who.field, who.spans, negated=True, ownerless=True)


@reads_match("owner")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """All questions of one ``-m owner`` have to fit, so each can be a match of its own."""
    del family
    groups = any(option.name == "--suppl-groups" for option in options)
    for option in options:
        match option.name:
            case "--uid-owner":
                spans = (span(option.value, "-", HIGHEST_ID),)
                yield Owner("uid", spans, option.negated, option.negated)
            case "--gid-owner":
                spans = (span(option.value, "-", HIGHEST_ID),)
                yield Owner("gid", spans, option.negated, option.negated and not groups, groups)
            case "--socket-exists":
                yield SentHere(option.negated)
            case "--suppl-groups":
                pass
            case _:
                raise UnknownSyntax


@reads_phrase("skuid", "skgid")
def from_nft(words: NftWords) -> Iterable[Match]:
    negated = words.negated()
    if words.key[0] == "skuid":
        return [Owner("uid", words.spans("uid"), negated)]
    return [Owner("gid", words.spans("gid"), negated)]
