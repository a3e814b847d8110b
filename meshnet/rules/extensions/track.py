"""Which conntrack zone a packet belongs to, if it is tracked at all: iptables `-j CT`, nft `ct zone set`, `notrack`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.value import value
from meshnet.rules.match import Target
from meshnet.rules.parsing import check_options, parse_number, parses_iptables_target, parses_nft_statement

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.rules.match import Action, NftContext, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.packet import Packet

HELPERS = ("--helper", "--ctevents", "--expevents", "--timeout")
"""Options that change nothing a later rule asks about."""


@value
class Track(Target):
    """The zone of a packet's connection in each direction, or no tracking.

    The first such rule that a packet meets counts. Only nft's zone (``again``) has a packet tracked after all that
    was not to be. ``helpers`` are options that the simulator ignores.
    """

    notrack: bool = False
    original_zone: int | None = None
    reply_zone: int | None = None
    overrides_notrack: bool = False
    helpers: tuple[tuple[str, str], ...] = ()

    def to_iptables(self, family: Family) -> str:
        del family
        if self.helpers:
            raise UnsupportedError(["meshnet doesn't write conntrack helpers"])
        words = ["--notrack"] if self.notrack else []
        if self.original_zone == self.reply_zone:
            words += [f"--zone {self.original_zone}"] if self.original_zone is not None else []
        else:
            words += [f"--zone-orig {self.original_zone}"] if self.original_zone is not None else []
            words += [f"--zone-reply {self.reply_zone}"] if self.reply_zone is not None else []
        return " ".join(["CT", *words])

    def to_nft(self, rule: NftContext) -> str:
        del rule
        if self.notrack:
            return "notrack"
        if self.original_zone is not None and self.reply_zone is not None and self.original_zone != self.reply_zone:
            raise UnsupportedError(["nft sets the zone of one direction, or of both"])
        way = "" if self.original_zone == self.reply_zone else "original " if self.reply_zone is None else "reply "
        return f"ct {way}zone set {self.reply_zone if self.original_zone is None else self.original_zone}"

    def build_action(self, world: Simulator) -> Action:
        """What already has a connection or a zone keeps it (xt_CT.c, nft_ct.c)."""
        del world
        zones = (self.original_zone or 0, self.reply_zone or 0)
        word = "notrack" if self.notrack else f"zone {zones[0]}" if zones[0] == zones[1] else f"zones {zones}"

        def act(p: Packet) -> tuple[None, str]:
            if self.overrides_notrack and p.state == "UNTRACKED":
                p.state = ""
            if p.state or p.zones is not None:
                return None, "tracked already"
            if self.notrack:
                p.state = "UNTRACKED"
            else:
                p.zones = zones
            return None, word

        return act


def zone(item: int) -> Track:
    return Track(original_zone=item, reply_zone=item)


@parses_iptables_target("CT")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    check_options(options, "--zone", "--zone-orig", "--zone-reply", "--notrack", *HELPERS)
    both = options.get("--zone")
    original, reply = options.get("--zone-orig", both), options.get("--zone-reply", both)
    return Track(
        "--notrack" in options,
        parse_number(original, 65535) if original is not None else None,
        parse_number(reply, 65535) if reply is not None else None,
        helpers=tuple(item for item in options.items() if item[0] in HELPERS),
    )


@parses_iptables_target("NOTRACK")
def notrack_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    check_options(options)
    return Track(notrack=True)


@parses_nft_statement("notrack")
def notrack_from_nft(words: NftTokens) -> Target:
    del words
    return Track(notrack=True)


@parses_nft_statement("ct zone set")
def zone_from_nft(words: NftTokens) -> Target:
    item = parse_number(words.next(), 0xFFFF)
    return Track(original_zone=item, reply_zone=item, overrides_notrack=True)


@parses_nft_statement("ct original zone", "ct reply zone")
def zone_of_direction_from_nft(words: NftTokens) -> Target:
    words.expect("set")
    item = parse_number(words.next(), 0xFFFF)
    return (
        Track(original_zone=item, overrides_notrack=True)
        if words.keywords[1] == "original"
        else Track(reply_zone=item, overrides_notrack=True)
    )
