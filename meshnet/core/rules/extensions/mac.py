"""The frame's source address: iptables `-m mac`, nft `ether saddr`."""

from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.names import is_mac
from meshnet.core.model.value import value
from meshnet.core.rules.match import (
    IptablesContext,
    Match,
    NftContext,
    PacketTest,
    Simulator,
    Unsure,
    iptables_negation,
    nft_negation,
)
from meshnet.core.rules.nft_tokens import NftTokens
from meshnet.core.rules.packet import Packet
from meshnet.core.rules.parsing import Option, UnknownSyntax, parses_iptables_match, parses_nft_match


@value
class FromMac(Match):
    """Matches a frame's source MAC address. Undecided unless the packet's sender is stated."""

    address: str
    negated: bool = False

    may_be_undecided = True

    def to_iptables(self, context: IptablesContext) -> list[str]:
        del context
        return [f"-m mac {iptables_negation(self.negated)}--mac-source {self.address}"]

    def to_nft(self, context: NftContext) -> str:
        del context
        return f"ether saddr {nft_negation(self.negated)}{self.address}"

    def build_test(self, simulator: Simulator) -> PacketTest:
        unsure = Unsure("the rule depends on the client's MAC address; pass --src-mac")

        def test(packet: Packet) -> bool | Unsure:
            if packet.source_mac is None or (self.negated and packet.in_interface == "lo"):
                return unsure
            return (packet.source_mac == self.address) != self.negated

        return simulator.custom_test(("-m", "mac", "--mac-source", self.address), self.negated, test)


@value
class FromEthernet(Match):
    """Matches packets that arrived in an Ethernet frame, as nft requires before it reads that header."""

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        unsure = Unsure("the rule applies only if the incoming interface is of type Ethernet")

        def test(packet: Packet) -> bool | Unsure:
            if packet.in_interface == "lo" or packet.hook == "OUTPUT":
                return False
            return packet.source_mac is not None or packet.in_interface.startswith(("eth", "en")) or unsure

        return simulator.custom_test(("meta", "iiftype", "ether"), test=test)


def _parse_address(text: str, negated: bool) -> FromMac:
    if not is_mac(text.lower()):
        raise UnknownSyntax
    return FromMac(text.lower(), negated)


@parses_iptables_match("mac")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if any(option.name != "--mac-source" for option in options):
        raise UnknownSyntax
    return [_parse_address(option.value, option.negated) for option in options]


@parses_nft_match("ether saddr")
def from_nft(tokens: NftTokens) -> Iterable[Match]:
    negated = tokens.parse_negation()
    return [_parse_address(tokens.next(), negated)]
