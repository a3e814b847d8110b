"""A connection's mark: iptables `-m connmark` and `-j CONNMARK`, nft `ct mark`."""

from __future__ import annotations

from meshnet.model.errors import UnsupportedError
from meshnet.model.marks import FULL_MASK
from meshnet.model.value import value
from meshnet.rules.extensions.mark import (
    HasMark,
    SetMark,
    mark_phrase,
    mark_text,
    new_mark,
    read_change,
    read_marks,
    read_new_mark,
)
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, Target, negation
from meshnet.rules.reading import (
    UnknownSyntax,
    known,
    masked,
    number,
    reads_match,
    reads_phrase,
    reads_statement,
    reads_target,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Act, IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.packet import Connection, Packet
    from meshnet.rules.reading import Option
    from meshnet.rules.ruleset import Rule


@value
class HasConnectionMark(Match):
    """Packets of a connection whose mark is one of ``numbers`` under ``mask``; without a connection none fits."""

    numbers: tuple[int, ...]
    mask: int = FULL_MASK
    negated: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        return [f"-m connmark {negation(self.negated)}--mark {mark_text(item, self.mask)}" for item in self.numbers]

    def nft(self, rule: NftRule) -> str:
        del rule
        return mark_phrase("ct mark", self.numbers, self.mask, self.negated)

    def test(self, world: World) -> Test:
        return world.asks("connmark", Bits(self.numbers, self.mask), self.negated)


@value
class SetConnectionMark(Target):
    """``mark & ~mask ^ number`` of the packet's connection."""

    number: int
    mask: int = FULL_MASK

    def values(self) -> Iterable[tuple[Field, Values]]:
        return [("connmark", Bits((self.number,), self.mask))]

    def iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --set-xmark {self.number:#x}/{self.mask:#x}"

    def nft(self, rule: NftRule) -> str:
        del rule
        return f"ct mark set {new_mark('ct mark', self.number, self.mask)}"

    def act(self, world: World) -> Act:
        del world
        return _on_connection(lambda _, connection: _put(connection, self.number, self.mask))


@value
class SaveMark(Target):
    """The packet's mark into the connection's, each under its mask."""

    packet_mask: int = FULL_MASK
    connection_mask: int = FULL_MASK

    def values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((), self.packet_mask)), ("connmark", Bits((), self.connection_mask))]

    def iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --save-mark --nfmask {self.packet_mask:#x} --ctmask {self.connection_mask:#x}"

    def nft(self, rule: NftRule) -> str:
        bits = _known_bits(rule, HasMark, self.packet_mask)
        return f"ct mark set {new_mark('ct mark', bits, self.connection_mask)}"

    def act(self, world: World) -> Act:
        del world
        return _on_connection(lambda p, connection: _put(connection, p.mark & self.packet_mask, self.connection_mask))


@value
class RestoreMark(Target):
    """The connection's mark into the packet's, each under its mask."""

    packet_mask: int = FULL_MASK
    connection_mask: int = FULL_MASK

    def values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((), self.packet_mask)), ("connmark", Bits((), self.connection_mask))]

    def iptables(self, family: Family) -> str:
        del family
        return f"CONNMARK --restore-mark --nfmask {self.packet_mask:#x} --ctmask {self.connection_mask:#x}"

    def nft(self, rule: NftRule) -> str:
        bits = _known_bits(rule, HasConnectionMark, self.connection_mask)
        return f"meta mark set {new_mark('meta mark', bits, self.packet_mask)}"

    def act(self, world: World) -> Act:
        del world

        def restore(p: Packet, connection: Connection) -> str:
            p.mark = p.mark & ~self.packet_mask ^ connection.mark & self.connection_mask
            return f"mark {p.mark:#x}"

        return _on_connection(restore)


def _known_bits(rule: NftRule, kind: type[HasMark] | type[HasConnectionMark], mask: int) -> int:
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


def _on_connection(change: Callable[[Packet, Connection], str]) -> Act:
    """What isn't tracked goes on unchanged (xt_connmark.c)."""

    def act(p: Packet) -> tuple[None, str]:
        return None, "no connection" if p.connection is None else change(p, p.connection)

    return act


def has_connection_mark(mark: Mark) -> HasConnectionMark:
    return HasConnectionMark((mark.number,), mark.mask)


@reads_match("connmark")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--mark":
        raise UnknownSyntax
    item, mask = masked(options[0].value)
    return [HasConnectionMark((item,), mask, options[0].negated)]


@reads_phrase("ct mark")
def from_nft(words: NftWords) -> Iterable[Match]:
    return [HasConnectionMark(*read_marks(words))]


@reads_target("CONNMARK")
def target_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    saves, restores = "--save-mark" in options, "--restore-mark" in options
    if saves == restores:
        return SetConnectionMark(*read_change(options))
    known(options, "--save-mark", "--restore-mark", "--mask", "--nfmask", "--ctmask")
    both = options.get("--mask", hex(FULL_MASK))
    masks = number(options.get("--nfmask", both)), number(options.get("--ctmask", both))
    return SaveMark(*masks) if saves else RestoreMark(*masks)


@reads_statement("ct mark set")
def statement_from_nft(words: NftWords) -> Target:
    source, kept, flipped = read_new_mark(words)
    if source != "meta":
        return SetConnectionMark(flipped, ~kept & FULL_MASK)
    if flipped:
        raise UnknownSyntax
    return SaveMark(kept, FULL_MASK)
