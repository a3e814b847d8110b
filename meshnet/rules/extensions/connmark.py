"""A connection's mark: iptables `-m connmark` and `-j CONNMARK`, nft `ct mark`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.marks import FULL_MASK
from meshnet.model.value import value
from meshnet.rules.extensions.mark import (
    HasMark,
    SetMark,
    format_iptables_mark,
    format_nft_mark_match,
    format_nft_mark_update,
    parse_iptables_mark_update,
    parse_nft_mark_match,
    parse_nft_mark_update,
)
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, Target, iptables_negation
from meshnet.rules.parsing import (
    UnknownSyntax,
    check_options,
    parse_masked,
    parse_number,
    parses_iptables_match,
    parses_iptables_target,
    parses_nft_match,
    parses_nft_statement,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Action, IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.packet import Connection, Packet
    from meshnet.rules.parsing import Option
    from meshnet.rules.ruleset import Rule


@value
class HasConnectionMark(Match):
    """Packets of a connection whose mark is one of ``numbers`` under ``mask``; without a connection none fits."""

    numbers: tuple[int, ...]
    mask: int = FULL_MASK
    negated: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [
            f"-m connmark {iptables_negation(self.negated)}--mark {format_iptables_mark(item, self.mask)}"
            for item in self.numbers
        ]

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return format_nft_mark_match("ct mark", self.numbers, self.mask, self.negated)

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("connmark", Bits(self.numbers, self.mask), self.negated)


@value
class SetConnectionMark(Target):
    """``mark & ~mask ^ number`` of the packet's connection."""

    number: int
    mask: int = FULL_MASK

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        return [("connmark", Bits((self.number,), self.mask))]

    def to_iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --set-xmark {self.number:#x}/{self.mask:#x}"

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return f"ct mark set {format_nft_mark_update('ct mark', self.number, self.mask)}"

    def build_action(self, world: Simulator) -> Action:
        del world
        return _on_connection(lambda _, connection: _put(connection, self.number, self.mask))


@value
class SaveMark(Target):
    """The packet's mark into the connection's, each under its mask."""

    packet_mask: int = FULL_MASK
    connection_mask: int = FULL_MASK

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((), self.packet_mask)), ("connmark", Bits((), self.connection_mask))]

    def to_iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --save-mark --nfmask {self.packet_mask:#x} --ctmask {self.connection_mask:#x}"

    def to_nft(self, rule: NftContext) -> str:
        bits = _known_bits(rule, HasMark, self.packet_mask)
        return f"ct mark set {format_nft_mark_update('ct mark', bits, self.connection_mask)}"

    def build_action(self, world: Simulator) -> Action:
        del world
        return _on_connection(lambda p, connection: _put(connection, p.mark & self.packet_mask, self.connection_mask))


@value
class RestoreMark(Target):
    """The connection's mark into the packet's, each under its mask."""

    packet_mask: int = FULL_MASK
    connection_mask: int = FULL_MASK

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((), self.packet_mask)), ("connmark", Bits((), self.connection_mask))]

    def to_iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --restore-mark --nfmask {self.packet_mask:#x} --ctmask {self.connection_mask:#x}"

    def to_nft(self, rule: NftContext) -> str:
        bits = _known_bits(rule, HasConnectionMark, self.connection_mask)
        return f"meta mark set {format_nft_mark_update('meta mark', bits, self.packet_mask)}"

    def build_action(self, world: Simulator) -> Action:
        del world

        def restore(p: Packet, connection: Connection) -> str:
            p.mark = p.mark & ~self.packet_mask ^ connection.mark & self.connection_mask
            return f"mark {p.mark:#x}"

        return _on_connection(restore)


def _known_bits(rule: NftContext, kind: type[HasMark] | type[HasConnectionMark], mask: int) -> int:
    """The bits that a rule copies from one mark to another.

    nft merges the bits of two marks only since 1.1.2, with Linux 6.13. But a rule that copies a mark has asked for
    it, so its value is known.
    """
    for match in rule.matches:
        if isinstance(match, kind) and not match.negated and len(match.numbers) == 1 and match.mask & mask == mask:
            return match.numbers[0] & mask
    raise UnsupportedError(["nft can't copy a mark that the rule doesn't ask for"])


def saves_mark(rule: Rule) -> bool:
    """Whether a packet's mark goes to its connection: by its number, if the rule has asked for it."""
    by_number = isinstance(rule.target, SetConnectionMark) and any(isinstance(item, HasMark) for item in rule.matches)
    return by_number or isinstance(rule.target, SaveMark)


def restores_mark(rule: Rule) -> bool:
    """Whether a connection's mark goes to the packet."""
    by_number = isinstance(rule.target, SetMark) and any(isinstance(item, HasConnectionMark) for item in rule.matches)
    return by_number or isinstance(rule.target, RestoreMark)


def _put(connection: Connection, flipped: int, mask: int) -> str:
    connection.mark = connection.mark & ~mask ^ flipped
    return f"connmark {connection.mark:#x}"


def _on_connection(change: Callable[[Packet, Connection], str]) -> Action:
    """What isn't tracked goes on unchanged (xt_connmark.c)."""

    def act(p: Packet) -> tuple[None, str]:
        return None, "no connection" if p.connection is None else change(p, p.connection)

    return act


def has_connection_mark(mark: Mark) -> HasConnectionMark:
    return HasConnectionMark((mark.number,), mark.mask)


@parses_iptables_match("connmark")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--mark":
        raise UnknownSyntax
    item, mask = parse_masked(options[0].value)
    return [HasConnectionMark((item,), mask, options[0].negated)]


@parses_nft_match("ct mark")
def from_nft(words: NftTokens) -> Iterable[Match]:
    return [HasConnectionMark(*parse_nft_mark_match(words))]


@parses_iptables_target("CONNMARK")
def target_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    saves, restores = "--save-mark" in options, "--restore-mark" in options
    if saves == restores:
        return SetConnectionMark(*parse_iptables_mark_update(options))
    check_options(options, "--save-mark", "--restore-mark", "--mask", "--nfmask", "--ctmask")
    both = options.get("--mask", hex(FULL_MASK))
    masks = parse_number(options.get("--nfmask", both)), parse_number(options.get("--ctmask", both))
    return SaveMark(*masks) if saves else RestoreMark(*masks)


@parses_nft_statement("ct mark set")
def statement_from_nft(words: NftTokens) -> Target:
    source, kept, flipped = parse_nft_mark_update(words)
    if source != "meta":
        return SetConnectionMark(flipped, ~kept & FULL_MASK)
    if flipped:
        raise UnknownSyntax
    return SaveMark(kept, FULL_MASK)
