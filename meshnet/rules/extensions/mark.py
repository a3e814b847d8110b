"""A packet's mark: iptables `-m mark` and `-j MARK`, nft `meta mark`."""

from __future__ import annotations

from meshnet.model.marks import FULL_MASK
from meshnet.model.value import value
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, Target, iptables_negation, nft_negation
from meshnet.rules.parsing import (
    UnknownSyntax,
    parse_masked,
    parse_number,
    parses_iptables_match,
    parses_iptables_target,
    parses_nft_match,
    parses_nft_statement,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Action, IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.packet import Packet
    from meshnet.rules.parsing import Option


@value
class HasMark(Match):
    """Packets whose mark is one of ``numbers`` under ``mask``."""

    numbers: tuple[int, ...]
    mask: int = FULL_MASK
    negated: bool = False

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [
            f"-m mark {iptables_negation(self.negated)}--mark {format_iptables_mark(item, self.mask)}"
            for item in self.numbers
        ]

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return format_nft_mark_match("meta mark", self.numbers, self.mask, self.negated)

    def build_test(self, world: Simulator) -> PacketTest:
        return world.field_test("mark", Bits(self.numbers, self.mask), self.negated)


@value
class SetMark(Target):
    """``mark & ~mask ^ number`` (xt_mark.c), of which all forms of the option are cases."""

    number: int
    mask: int = FULL_MASK

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((self.number,), self.mask))]

    def to_iptables(self, family: Family) -> str:
        del family
        return f"MARK --set-xmark {self.number:#x}/{self.mask:#x}"

    def to_nft(self, rule: NftContext) -> str:
        del rule
        return f"meta mark set {format_nft_mark_update('meta mark', self.number, self.mask)}"

    def build_action(self, world: Simulator) -> Action:
        del world
        kept, flipped = ~self.mask & FULL_MASK, self.number

        def act(p: Packet) -> tuple[None, str]:
            p.mark = p.mark & kept ^ flipped
            return None, f"mark {p.mark:#x}"

        return act


def has_mark(mark: Mark, *, negated: bool = False) -> HasMark:
    return HasMark((mark.number,), mark.mask, negated)


def set_mark(mark: Mark) -> SetMark:
    return SetMark(mark.number, mark.mask)


def format_iptables_mark(item: int, mask: int) -> str:
    """A mark that is looked for, in iptables' words: a full mask goes unsaid."""
    return f"{item:#x}" if mask == FULL_MASK else f"{item:#x}/{mask:#x}"


def format_nft_mark_match(field: str, numbers: tuple[int, ...], mask: int, negated: bool) -> str:
    """A comparison of a packet's or a connection's mark in nft's words."""
    listed = f"{{ {', '.join(map(hex, numbers))} }}" if len(numbers) != 1 else hex(numbers[0])
    if mask == FULL_MASK:
        return f"{field} {nft_negation(negated)}{listed}"
    return f"{field} & {mask:#x} {'!=' if negated else '=='} {listed}"


def format_nft_mark_update(field: str, item: int, mask: int) -> str:
    """The value of a mark after ``item`` was written under ``mask``, in nft's words."""
    kept = FULL_MASK & ~mask
    if not kept:
        return f"{item:#x}"
    sign = "^" if item & kept else "|"
    return f"{field} & {kept:#x} {sign} {item:#x}" if item else f"{field} & {kept:#x}"


def parse_nft_mark_match(words: NftTokens) -> tuple[tuple[int, ...], int, bool]:
    """The numbers, the mask and the negation of a question about a mark."""
    from meshnet.rules.nft_tokens import BIT_OPERATORS

    mask = FULL_MASK
    if BIT_OPERATORS.get(words.peek()) == "&":
        words.position += 1
        mask = parse_number(words.next())
        if words.peek() not in ("==", "!="):
            raise UnknownSyntax
    negated = words.negated()
    return tuple(map(parse_number, words.values())), mask, negated


def parse_iptables_mark_update(options: dict[str, str]) -> tuple[int, int]:
    """``(number, mask)`` of a ``MARK`` or ``CONNMARK`` (libxt_MARK.c)."""
    if len(options) != 1:
        raise UnknownSyntax
    ((name, text),) = options.items()
    match name:
        case "--set-xmark":
            return parse_masked(text)
        case "--set-mark":
            bits, mask = parse_masked(text)
            return bits, mask | bits
        case "--and-mark":
            return 0, ~parse_number(text) & FULL_MASK
        case "--or-mark":
            return parse_number(text), parse_number(text)
        case "--xor-mark":
            return parse_number(text), 0
        case _:
            raise UnknownSyntax


def parse_nft_mark_update(words: NftTokens) -> tuple[str, int, int]:
    """What is written into a mark: the one it is made from (``meta``, ``ct`` or none), the bits of it that are kept,
    and the bits that are turned over. Signs count from left to right."""
    from meshnet.rules.nft_tokens import BIT_OPERATORS

    kept, flipped, source = 0, 0, ""
    first = words.next()
    if first in ("meta", "ct"):
        words.expect("mark")
        kept, source = FULL_MASK, first
    else:
        flipped = parse_number(first)
    ored = False
    while (sign := BIT_OPERATORS.get(words.peek())) is not None:
        words.position += 1
        bits = parse_number(words.next())
        if sign == "&" and ored:
            raise UnknownSyntax  # nft binds & closer than | and ^
        ored |= sign != "&"
        kept &= bits if sign == "&" else ~bits if sign == "|" else FULL_MASK
        flipped = flipped & bits if sign == "&" else flipped & ~bits | bits if sign == "|" else flipped ^ bits
    return source, kept, flipped


@parses_iptables_match("mark")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--mark":
        raise UnknownSyntax
    item, mask = parse_masked(options[0].value)
    return [HasMark((item,), mask, options[0].negated)]


@parses_nft_match("mark")
def from_nft(words: NftTokens) -> Iterable[Match]:
    return [HasMark(*parse_nft_mark_match(words))]


@parses_iptables_target("MARK")
def target_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    return SetMark(*parse_iptables_mark_update(options))


@parses_nft_statement("meta mark set")
def statement_from_nft(words: NftTokens) -> Target:
    from meshnet.rules.extensions.connmark import RestoreMark

    source, kept, flipped = parse_nft_mark_update(words)
    if source != "ct":
        return SetMark(flipped, ~kept & FULL_MASK)
    if flipped:
        raise UnknownSyntax
    return RestoreMark(FULL_MASK, kept)
