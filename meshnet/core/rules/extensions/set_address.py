"""Change an address without NAT: nft `ip saddr set` and `ip daddr set`. iptables has no such target."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.model.cidr import LOCALHOST, Family
from meshnet.core.model.value import rare_value
from meshnet.core.rules.match import NO_VERDICT, Action, Target
from meshnet.core.rules.parsing import UnknownSyntax, parses_nft_statement

if TYPE_CHECKING:
    from meshnet.core.rules.contexts import NftContext, Simulator
    from meshnet.core.rules.extensions.addresses import Side
    from meshnet.core.rules.nft_tokens import NftTokens
    from meshnet.core.rules.packet import Packet

PROTOCOLS = {4: "ip", 6: "ip6"}
FIELDS = {"source": "saddr", "destination": "daddr"}
OPPOSITE_FIELDS = {"source": "daddr", "destination": "saddr"}


@rare_value
class HideAddress(Target):
    """Replaces one of a packet's addresses with localhost."""

    side: Side

    def to_nft(self, context: NftContext) -> str:
        assert context.family
        return f"{PROTOCOLS[context.family]} {FIELDS[self.side]} set {LOCALHOST[context.family].address}"

    def build_action(self, simulator: Simulator) -> Action:
        del simulator

        def act(packet: Packet) -> tuple[None, str]:
            setattr(packet, self.side, LOCALHOST[packet.family].network)
            return NO_VERDICT, f"show localhost as the {self.side}"

        return act


@rare_value
class RestoreAddress(Target):
    """Takes an address from the opposite side of a conntrack tuple. ``direction`` is "original" or "reply"."""

    side: Side
    direction: str

    def to_nft(self, context: NftContext) -> str:
        assert context.family
        protocol = PROTOCOLS[context.family]
        return f"{protocol} {FIELDS[self.side]} set ct {self.direction} {protocol} {OPPOSITE_FIELDS[self.side]}"

    def build_action(self, simulator: Simulator) -> Action:
        del simulator

        def act(packet: Packet) -> tuple[None, str]:
            if packet.connection is not None:
                _, source, _, destination, _ = getattr(packet.connection, self.direction)
                setattr(packet, self.side, destination if self.side == "source" else source)
            return NO_VERDICT, f"restore the {self.side}"

        return act


@parses_nft_statement("ip saddr set", "ip daddr set", "ip6 saddr set", "ip6 daddr set")
def from_nft(tokens: NftTokens) -> Target:
    """Parse the two forms that meshnet writes. Raises UnknownSyntax for any other value."""
    protocol, field, _ = tokens.keywords
    family: Family = 4 if protocol == "ip" else 6
    side: Side = "source" if field == "saddr" else "destination"
    forms: dict[tuple[str, ...], Target] = {(LOCALHOST[family].address,): HideAddress(side)}
    for direction in ("original", "reply"):
        forms["ct", direction, protocol, OPPOSITE_FIELDS[side]] = RestoreAddress(side, direction)
    for words, target in forms.items():
        if tokens.consume_all(*words):
            tokens.restrict_family(family)
            return target
    raise UnknownSyntax
