"""A packet's mark: iptables `-m mark` and `-j MARK`, nft `meta mark`."""

from __future__ import annotations

from meshnet.model.marks import FULL_MASK
from meshnet.model.value import value
from meshnet.rules.fields import Bits
from meshnet.rules.match import Match, Target, negation, unequal
from meshnet.rules.reading import (
    UnknownSyntax,
    masked,
    number,
    reads_match,
    reads_phrase,
    reads_statement,
    reads_target,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.marks import Mark
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Act, IptablesRule, NftRule, Test, World
    from meshnet.rules.nft_words import NftWords
    from meshnet.rules.packet import Packet
    from meshnet.rules.reading import Option


@value
class HasMark(Match):
    """Packets whose mark is one of ``numbers`` under ``mask``."""

    numbers: tuple[int, ...]
    mask: int = FULL_MASK
    negated: bool = False

    def iptables(self, rule: IptablesRule) -> list[str]:
        del rule
        return [f"-m mark {negation(self.negated)}--mark {mark_text(item, self.mask)}" for item in self.numbers]

    def nft(self, rule: NftRule) -> str:
        del rule
        return mark_phrase("meta mark", self.numbers, self.mask, self.negated)

    def test(self, world: World) -> Test:
        return world.asks("mark", Bits(self.numbers, self.mask), self.negated)


@value
class SetMark(Target):
    """``mark & ~mask ^ number`` (xt_mark.c), of which all forms of the option are cases."""

    number: int
    mask: int = FULL_MASK

    def values(self) -> Iterable[tuple[Field, Values]]:
        return [("mark", Bits((self.number,), self.mask))]

    def iptables(self, family: Family) -> str:
        del family
        return f"MARK --set-xmark {self.number:#x}/{self.mask:#x}"

    def nft(self, rule: NftRule) -> str:
        del rule
        return f"meta mark set {new_mark('meta mark', self.number, self.mask)}"

    def act(self, world: World) -> Act:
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


def mark_text(item: int, mask: int) -> str:
    """A mark that is looked for, in iptables' words: a full mask goes unsaid."""
    return f"{item:#x}" if mask == FULL_MASK else f"{item:#x}/{mask:#x}"


def mark_phrase(field: str, numbers: tuple[int, ...], mask: int, negated: bool) -> str:
    """A comparison of a packet's or a connection's mark in nft's words."""
    listed = f"{{ {', '.join(map(hex, numbers))} }}" if len(numbers) != 1 else hex(numbers[0])
    if mask == FULL_MASK:
        return f"{field} {unequal(negated)}{listed}"
    return f"{field} & {mask:#x} {'!=' if negated else '=='} {listed}"


def new_mark(field: str, item: int, mask: int) -> str:
    """The value of a mark after ``item`` was written under ``mask``, in nft's words."""
    kept = FULL_MASK & ~mask
    if not kept:
        return f"{item:#x}"
    sign = "^" if item & kept else "|"
    return f"{field} & {kept:#x} {sign} {item:#x}" if item else f"{field} & {kept:#x}"


def read_marks(words: NftWords) -> tuple[tuple[int, ...], int, bool]:
    """The numbers, the mask and the negation of a question about a mark."""
    from meshnet.rules.nft_words import BIT_SIGNS

    mask = FULL_MASK
    if BIT_SIGNS.get(words.peek()) == "&":
        words.place += 1
        mask = number(words.next())
        if words.peek() not in ("==", "!="):
            raise UnknownSyntax
    negated = words.negated()
    return tuple(map(number, words.values())), mask, negated


def read_change(options: dict[str, str]) -> tuple[int, int]:
    """``(number, mask)`` of a ``MARK`` or ``CONNMARK`` (libxt_MARK.c)."""
    if len(options) != 1:
        raise UnknownSyntax
    ((name, text),) = options.items()
    match name:
        case "--set-xmark":
            return masked(text)
        case "--set-mark":
            bits, mask = masked(text)
            return bits, mask | bits
        case "--and-mark":
            return 0, ~number(text) & FULL_MASK
        case "--or-mark":
            return number(text), number(text)
        case "--xor-mark":
            return number(text), 0
        case _:
            raise UnknownSyntax


def read_new_mark(words: NftWords) -> tuple[str, int, int]:
    """What is written into a mark: the one it is made from (``meta``, ``ct`` or none), the bits of it that are kept,
    and the bits that are turned over. Signs count from left to right."""
    from meshnet.rules.nft_words import BIT_SIGNS

    kept, flipped, source = 0, 0, ""
    first = words.next()
    if first in ("meta", "ct"):
        words.wants("mark")
        kept, source = FULL_MASK, first
    else:
        flipped = number(first)
    ored = False
    while (sign := BIT_SIGNS.get(words.peek())) is not None:
        words.place += 1
        bits = number(words.next())
        if sign == "&" and ored:
            raise UnknownSyntax  # nft binds & closer than | and ^
        ored |= sign != "&"
        kept &= bits if sign == "&" else ~bits if sign == "|" else FULL_MASK
        flipped = flipped & bits if sign == "&" else flipped & ~bits | bits if sign == "|" else flipped ^ bits
    return source, kept, flipped


@reads_match("mark")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--mark":
        raise UnknownSyntax
    item, mask = masked(options[0].value)
    return [HasMark((item,), mask, options[0].negated)]


@reads_phrase("mark")
def from_nft(words: NftWords) -> Iterable[Match]:
    return [HasMark(*read_marks(words))]


@reads_target("MARK")
def target_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    return SetMark(*read_change(options))


@reads_statement("meta mark set")
def statement_from_nft(words: NftWords) -> Target:
    from meshnet.rules.extensions.connmark import RestoreMark

    source, kept, flipped = read_new_mark(words)
    if source != "ct":
        return SetMark(flipped, ~kept & FULL_MASK)
    if flipped:
        raise UnknownSyntax
    return RestoreMark(FULL_MASK, kept)
