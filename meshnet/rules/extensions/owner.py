"""Socket owner matches: iptables `-m owner`, nft `meta skuid` and `meta skgid`."""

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
    """Matches packets whose socket is owned by a uid or gid in one of the ranges in ``spans``.

    If ``ownerless`` is true, packets without a socket owner also match. A negated match includes them in iptables, but
    not in nft. If ``groups`` is true, supplementary groups count as well.
    """

    field: Literal["uid", "gid"]
    spans: Ranges
    negated: bool = False
    ownerless: bool = False
    groups: bool = False

    def to_iptables(self, context: IptablesContext) -> list[str]:
        """Return one alternative per id range or, if negated, a single alternative that excludes them all."""
        del context
        if self.ownerless != (self.negated and not self.groups):
            raise UnsupportedError([f"cannot render {self}: iptables treats packets without an owner differently"])
        option = f"-m owner {iptables_negation(self.negated)}--{self.field}-owner"
        groups = " --suppl-groups" if self.groups else ""
        clauses = [f"{option} {format_number_range(*pair)}{groups}" for pair in self.spans]
        return [" ".join(clauses)] if self.negated else clauses

    def to_nft(self, context: NftContext) -> str:
        """Return the nft expression. ``ownerless`` is handled by the table renderer, which adds an extra rule."""
        if self.groups:
            raise UnsupportedError(["nftables cannot match supplementary groups"], "use an iptables backend")
        return context.format_comparison(f"meta sk{self.field}", self.field, self.spans, self.negated)

    def build_test(self, simulator: Simulator) -> PacketTest:
        spans = Spans(self.spans)
        if not self.groups:
            return simulator.field_test(self.field, spans, self.negated, self.ownerless)
        in_primary, in_supplementary = simulator.field_test("gid", spans), simulator.field_test("groups", spans)
        has_owner, negated = simulator.field_test("gid", Spans(((0, MAX_OWNER_ID),))), self.negated
        return lambda packet: has_owner(packet) and (in_primary(packet) or in_supplementary(packet)) != negated


@value
class SocketExists(Match):
    """Matches packets that were sent from a local socket."""

    negated: bool = False

    def to_iptables(self, context: IptablesContext) -> list[str]:
        del context
        return [f"-m owner {iptables_negation(self.negated)}--socket-exists"]

    def build_test(self, simulator: Simulator) -> PacketTest:
        return simulator.field_test("uid", Spans(((0, MAX_OWNER_ID),)), self.negated, absent=self.negated)

    def unsimulated_feature(self) -> str:
        return "packets without a socket" if self.negated else ""


def user(*ids: int) -> Owner:
    """Return a match for packets sent by any of these uids."""
    return Owner("uid", tuple((number, number) for number in ids))


def group(*ids: int) -> Owner:
    """Return a match for packets sent by any of these gids."""
    return Owner("gid", tuple((number, number) for number in ids))


def not_owned_by(owner: Owner) -> Owner:
    """Return a match for all packets except those of ``owner``, including packets without a socket owner."""
    return Owner(owner.field, owner.spans, negated=True, ownerless=True)


@parses_iptables_match("owner")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    """Parse ``-m owner``, yielding a separate match for each of its conditions."""
    del family
    groups = any(option.name == "--suppl-groups" for option in options)
    for option in options:
        match option.name:
            case "--uid-owner":
                spans = (parse_range(option.value, "-", MAX_OWNER_ID),)
                yield Owner("uid", spans, option.negated, ownerless=option.negated)
            case "--gid-owner":
                spans = (parse_range(option.value, "-", MAX_OWNER_ID),)
                yield Owner("gid", spans, option.negated, ownerless=option.negated and not groups, groups=groups)
            case "--socket-exists":
                yield SocketExists(option.negated)
            case "--suppl-groups":
                pass
            case _:
                raise UnknownSyntax


@parses_nft_match("skuid", "skgid")
def from_nft(tokens: NftTokens) -> Iterable[Match]:
    negated = tokens.parse_negation()
    if tokens.keywords[0] == "skuid":
        return [Owner("uid", tokens.parse_spans("uid"), negated)]
    return [Owner("gid", tokens.parse_spans("gid"), negated)]
