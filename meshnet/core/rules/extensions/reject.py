"""Rejecting a packet with an error reply: iptables `-j REJECT`, nft `reject`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import UnsupportedError
from meshnet.core.model.value import value
from meshnet.core.rules.match import REJECTED, Action, NftContext, Simulator, Target
from meshnet.core.rules.parsing import UnknownSyntax, check_options, parses_iptables_target, parses_nft_statement

if TYPE_CHECKING:
    from meshnet.core.rules.nft_tokens import NftTokens
    from meshnet.core.rules.packet import Packet

RESET = "tcp reset"
PORT_UNREACHABLE = "port-unreachable"
PROHIBITED = "admin-prohibited"

IPTABLES_REPLIES: dict[str, dict[Family, str]] = {
    RESET: {4: "tcp-reset", 6: "tcp-reset"},
    PORT_UNREACHABLE: {4: "icmp-port-unreachable", 6: "icmp6-port-unreachable"},
    PROHIBITED: {4: "icmp-admin-prohibited", 6: "icmp6-adm-prohibited"},
    "host-unreachable": {4: "icmp-host-unreachable", 6: "icmp6-addr-unreachable"},
    "no-route": {4: "icmp-net-unreachable", 6: "icmp6-no-route"},
}
"""Maps the nft name of each reply that exists in both IP families to its ``--reject-with`` values."""

NFT_REPLY_ALIASES = {"net-unreachable": "no-route", "addr-unreachable": "host-unreachable"}
"""Maps nft's ``icmp`` and ``icmpv6`` reply names to their family-independent ``icmpx`` names."""


@value
class Reject(Target):
    """Drops the packet and sends an error reply.

    ``reply`` is the error to send, such as "tcp reset". Only the replies in ``IPTABLES_REPLIES`` can be rendered.
    """

    reply: str = PORT_UNREACHABLE

    ends_chain = True
    affects_later_tables = True
    differs_by_family = True

    def to_iptables(self, family: Family) -> str:
        self._check_reply_supported()
        return f"REJECT --reject-with {IPTABLES_REPLIES[self.reply][family]}"

    def to_nft(self, context: NftContext) -> str:
        """Return the ``reject`` statement. It uses the long form ``icmpx type``, which nft needs before 1.0."""
        del context
        self._check_reply_supported()
        return f"reject with {RESET}" if self.reply == RESET else f"reject with icmpx type {self.reply}"

    def _check_reply_supported(self) -> None:
        if self.reply not in IPTABLES_REPLIES:
            raise UnsupportedError(f"unsupported reject type {self.reply!r}: use one of {', '.join(IPTABLES_REPLIES)}")

    def build_action(self, simulator: Simulator) -> Action:
        del simulator
        effect = f"reject with {self.reply.removeprefix('icmp-').removeprefix('icmp6-')}"

        def action(packet: Packet) -> tuple[str, str]:
            packet.unsimulated_effects += (effect,)
            return REJECTED, "REJECT"

        return action


@parses_iptables_target("REJECT")
def from_iptables(options: dict[str, str], family: Family) -> Target:
    """Parse ``-j REJECT``. The ``--reject-with`` value is stored under its nft name, if there is one."""
    check_options(options, "--reject-with")
    iptables_name = options.get("--reject-with", IPTABLES_REPLIES[PORT_UNREACHABLE][family])
    nft_names = {by_family[family]: nft_name for nft_name, by_family in IPTABLES_REPLIES.items()}
    return Reject(nft_names.get(iptables_name, iptables_name))


@parses_nft_statement("reject")
def from_nft(tokens: NftTokens) -> Target:
    if not tokens.consume("with"):
        return Reject()
    protocol = tokens.next()
    if protocol not in ("tcp", "icmp", "icmpv6", "icmpx"):
        raise UnknownSyntax
    if protocol in ("icmp", "icmpv6"):
        tokens.restrict_family(4 if protocol == "icmp" else 6)
    tokens.consume("type")
    reply = tokens.next()
    return Reject(f"tcp {reply}" if protocol == "tcp" else NFT_REPLY_ALIASES.get(reply, reply))
