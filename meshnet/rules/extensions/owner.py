"""The process that sent a packet: iptables `-m owner`, nft `meta skuid` and `meta skgid`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, format_number_range, iptables_negation
from meshnet.rules.parsing import MAX_OWNER_ID, UnknownSyntax, parse_range, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option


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

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        """Each id is a rule of its own, unless the match is negated: then it has to be none of them."""
        del rule
        if self.ownerless != (self.negated and not self.groups):
            raise UnsupportedError(["iptables always includes packets without an owner in a negated match"])
        option = f"-m owner {iptables_negation(self.negated)}--{self.field}-owner"
        groups = " --suppl-groups" if self.groups else ""
        words = [f"{option} {format_number_range(*pair)}{groups}" for pair in self.spans]
        return [" ".join(words)] if self.negated else words

    def to_nft(self, rule: NftContext) -> str:
        """For packets without an owner the renderer of nftables writes a rule of its own."""
        if self.groups:
            raise UnsupportedError(["nft can't look at supplementary groups"])
        return rule.format_comparison(f"meta sk{self.field}", self.field, self.spans, self.negated)

    def build_test(self, world: Simulator) -> PacketTest:
        spans = Spans(self.spans)
        if not self.groups:
            return world.field_test(self.field, spans, self.negated, self.ownerless)
        main, others = world.field_test("gid", spans), world.field_test("groups", spans)
        has_owner, negated = world.field_test("gid", Spans(((0, MAX_OWNER_ID),))), self.negated
        return lambda p: has_owner(p) and (main(p) or others(p)) != negated


@value
class SocketExists(Match):
    """Packets that a socket of this namespace sent."""

    negated: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [f"-m owner {iptables_negation(self.negated)}--socket-exists"]

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("uid", Spans(((0, MAX_OWNER_ID),)), self.negated, self.negated)

    def unsimulated_feature(self) -> str:
        return "packets without a socket" if self.negated else ""


def user(*ids: int) -> Owner:
    return Owner("uid", tuple((number, number) for number in ids))


def group(*ids: int) -> Owner:
    return Owner("gid", tuple((number, number) for number in ids))


def not_owned_by(who: Owner) -> Owner:
    """Packets of all others, and those that no process sent."""
    return Owner(who.field, who.spans, negated=True, ownerless=True)


@parses_iptables_match("owner")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """All questions of one ``-m owner`` have to fit, so each can be a match of its own."""
    del family
    groups = any(option.name == "--suppl-groups" for option in options)
    for option in options:
        match option.name:
            case "--uid-owner":
                spans = (parse_range(option.value, "-", MAX_OWNER_ID),)
                yield Owner("uid", spans, option.negated, option.negated)
            case "--gid-owner":
                spans = (parse_range(option.value, "-", MAX_OWNER_ID),)
                yield Owner("gid", spans, option.negated, option.negated and not groups, groups)
            case "--socket-exists":
                yield SocketExists(option.negated)
            case "--suppl-groups":
                pass
            case _:
                raise UnknownSyntax


@parses_nft_match("skuid", "skgid")
def from_nft(words: NftTokens) -> Iterable[Match]:
    negated = words.negated()
    if words.keywords[0] == "skuid":
        return [Owner("uid", words.spans("uid"), negated)]
    return [Owner("gid", words.spans("gid"), negated)]
