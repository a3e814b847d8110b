"""Conntrack zones and untracked packets: iptables `-j CT` and `-j NOTRACK`, nft `ct zone set` and `notrack`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.names import ZONE_SIDECAR
from meshnet.core.model.value import value
from meshnet.core.rules.match import NO_VERDICT, Action, NftContext, Simulator, Target
from meshnet.core.rules.parsing import check_options, parse_number, parses_iptables_target, parses_nft_statement

if TYPE_CHECKING:
    from meshnet.core.rules.nft_tokens import NftTokens
    from meshnet.core.rules.packet import Packet

MAX_ZONE = 65535
HELPER_OPTIONS = ("--helper", "--ctevents", "--expevents", "--timeout")
"""CT options that do not affect later matches."""


@value
class Track(Target):
    """Sets a packet's conntrack zone for each direction, or disables tracking.

    If a packet matches several rules with this target, normally only the first takes effect.
    ``overrides_notrack`` lets this rule cancel an earlier notrack, as nft's ``ct zone set`` does.
    ``helpers`` holds options such as ``--helper``, which the simulator ignores.
    """

    notrack: bool = False
    original_zone: int | None = None
    reply_zone: int | None = None
    overrides_notrack: bool = False
    helpers: tuple[tuple[str, str], ...] = ()

    @property
    def is_proxy_zone(self) -> bool:
        """Whether this is the zone for the datagrams of a proxy that UDP is redirected to."""
        return self.original_zone == ZONE_SIDECAR and not self.reply_zone

    def to_iptables(self, family: Family) -> str:
        del family
        if self.helpers:
            raise UnsupportedError([f"unsupported options for the CT target: {', '.join(dict(self.helpers))}"])
        options = ["--notrack"] if self.notrack else []
        if self.original_zone == self.reply_zone:
            options += [f"--zone {self.original_zone}"] if self.original_zone is not None else []
        else:
            options += [f"--zone-orig {self.original_zone}"] if self.original_zone is not None else []
            options += [f"--zone-reply {self.reply_zone}"] if self.reply_zone is not None else []
        return " ".join(["CT", *options])

    def to_nft(self, context: NftContext) -> str:
        del context
        if self.notrack:
            return "notrack"
        if self.original_zone is not None and self.reply_zone is not None and self.original_zone != self.reply_zone:
            raise UnsupportedError(["nftables cannot set different original and reply conntrack zones in one rule"])
        if self.original_zone == self.reply_zone:
            return f"ct zone set {self.original_zone}"
        if self.reply_zone is None:
            return f"ct original zone set {self.original_zone}"
        return f"ct reply zone set {self.reply_zone}"

    def build_action(self, simulator: Simulator) -> Action:
        """Return an action that sets the zones or disables tracking (xt_CT.c, nft_ct.c).

        The action does nothing if the packet already has a conntrack state or zone.
        """
        del simulator
        original_zone = self.original_zone or 0
        reply_zone = self.reply_zone or 0
        zones = (original_zone, reply_zone)
        zone_text = f"zone {original_zone}" if original_zone == reply_zone else f"zones {zones}"
        description = "notrack" if self.notrack else zone_text

        def act(packet: Packet) -> tuple[None, str]:
            if self.overrides_notrack and packet.state == "UNTRACKED":  # nft's "ct zone set" undoes a notrack
                packet.state = ""
            if packet.state or packet.zones is not None:
                return NO_VERDICT, "already tracked"
            if self.notrack:
                packet.state = "UNTRACKED"
            else:
                packet.zones = zones
            return NO_VERDICT, description

        return act


def zone(zone_id: int) -> Track:
    """Return a target that puts both directions of a connection in this conntrack zone."""
    return Track(original_zone=zone_id, reply_zone=zone_id)


@parses_iptables_target("CT")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    check_options(options, "--zone", "--zone-orig", "--zone-reply", "--notrack", *HELPER_OPTIONS)
    default_zone = options.get("--zone")
    original = options.get("--zone-orig", default_zone)
    reply = options.get("--zone-reply", default_zone)
    return Track(
        notrack="--notrack" in options,
        original_zone=parse_number(original, MAX_ZONE) if original is not None else None,
        reply_zone=parse_number(reply, MAX_ZONE) if reply is not None else None,
        helpers=tuple((name, text) for name, text in options.items() if name in HELPER_OPTIONS),
    )


@parses_iptables_target("NOTRACK")
def notrack_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    check_options(options)  # NOTRACK accepts no options
    return Track(notrack=True)


@parses_nft_statement("notrack")
def notrack_from_nft(tokens: NftTokens) -> Target:
    del tokens
    return Track(notrack=True)


@parses_nft_statement("ct zone set")
def zone_from_nft(tokens: NftTokens) -> Target:
    """Parse ``ct zone set``, which sets the zone for both directions and cancels an earlier ``notrack``."""
    zone_id = parse_number(tokens.next(), MAX_ZONE)
    return Track(original_zone=zone_id, reply_zone=zone_id, overrides_notrack=True)


@parses_nft_statement("ct original zone", "ct reply zone")
def directional_zone_from_nft(tokens: NftTokens) -> Target:
    """Parse ``ct original zone set N`` or ``ct reply zone set N``. Either one cancels an earlier ``notrack``."""
    tokens.expect("set")
    zone_id = parse_number(tokens.next(), MAX_ZONE)
    if "original" in tokens.keywords:
        return Track(original_zone=zone_id, overrides_notrack=True)
    return Track(reply_zone=zone_id, overrides_notrack=True)
