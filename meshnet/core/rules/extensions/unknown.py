"""Placeholders that keep the raw tokens of matches and targets that meshnet cannot fully parse."""

from __future__ import annotations

from meshnet.core.model.cidr import Family
from meshnet.core.model.value import value
from meshnet.core.rules.extensions.history import clause_tokens
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.match import UNDECIDED, Action, Match, PacketTest, Simulator, Target, Unsure
from meshnet.core.rules.parsing import Option, parses_iptables_match


@value
class UnknownMatch(Match):
    """A match that the simulator cannot evaluate."""

    tokens: tuple[str, ...]

    may_be_undecided = True
    is_unpredictable = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        # compare tells matches apart by their text, in which the limits of a value must stay visible.
        return simulator.custom_test([f'"{word}"' if " " in word and word[0] != '"' else word for word in self.tokens])


@value
class UnknownTarget(Target):
    """A target with an unknown effect. The simulator reports packets that reach it as undecided."""

    tokens: tuple[str, ...]

    ends_chain = True
    affects_later_tables = True

    @property
    def is_queue(self) -> bool:
        """Whether it hands the packet to a program, which gives the verdict."""
        return self.tokens[0] in ("queue", "NFQUEUE", "QUEUE")

    def build_action(self, simulator: Simulator) -> Action:
        if self.is_queue:
            return simulator.queue
        result = UNDECIDED, f"undecided: cannot simulate the {self.tokens[0]} target"
        return lambda _: result


@value
class HiddenMatch(Match):
    """A match whose text doesn't tell all of its settings, so that equal text doesn't mean an equal match."""

    name: str
    reason: str = ""  # if empty, it is an iptables match that nft lists without its options

    may_be_undecided = True
    is_unpredictable = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        del simulator
        default = f"nft doesn't show the options of the {self.name} match; use the output of iptables-save"
        unsure = Unsure(self.reason or default)
        return lambda _: unsure


@value
class OnBridge(Match):
    """A placeholder match for the rules of a bridge table.

    Undecided for packets that may pass a hook of a bridge table, and false for all others.
    """

    incoming: bool
    outgoing: bool

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        unsure = Unsure("the packet may cross a bridge, and meshnet doesn't simulate bridge tables")
        others = InterfaceNames(simulator.plain_interfaces)
        enters = simulator.field_test("in_interface", others, negated=True)
        leaves = simulator.field_test("out_interface", others, negated=True)
        return lambda packet: (not self.incoming or enters(packet)) and (not self.outgoing or leaves(packet)) and unsure


@value
class BridgePort(Match):
    """``-m physdev``, whose result is known only for packets that didn't arrive on a bridge."""

    tokens: tuple[str, ...]
    without_bridge: bool

    may_be_undecided = True

    def build_test(self, simulator: Simulator) -> PacketTest:
        unsure = Unsure("the rule depends on the packet's bridge ports")
        plain = ("", *simulator.plain_interfaces)
        return simulator.custom_test(
            self.tokens, test=lambda packet: self.without_bridge if packet.in_interface in plain else unsure
        )


@parses_iptables_match("physdev")
def bridge_port_from_iptables(options: list[Option], family: Family) -> list[Match]:
    del family
    return [BridgePort(clause_tokens("physdev", options), all(option.negated for option in options))]


@parses_iptables_match("abridged")
def abridged_from_listing(options: list[Option], family: Family) -> list[Match]:
    """``iptables/prose.py`` writes this for the matches that ``iptables -L`` describes only in part."""
    del options, family
    return [
        HiddenMatch("abridged", "iptables -L doesn't show all options of this rule; use the output of iptables-save")
    ]
