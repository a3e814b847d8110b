"""Packet mark matches and targets: iptables `-m mark` and `-j MARK`, nft `meta mark`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from meshnet.core.model.cidr import Family
from meshnet.core.model.marks import FULL_MASK, Mark
from meshnet.core.model.value import value
from meshnet.core.rules.match import NO_VERDICT, Action, Match, PacketTest, Target, iptables_negation, nft_negation
from meshnet.core.rules.parsing import (
    BIT_OPERATORS,
    Option,
    UnknownSyntax,
    parse_masked,
    parse_number,
    parses_iptables_match,
    parses_iptables_target,
    parses_nft_match,
)

if TYPE_CHECKING:
    from meshnet.core.rules.contexts import IptablesContext, NftContext, Simulator
    from meshnet.core.rules.fields import Field, Values
    from meshnet.core.rules.nft_tokens import NftTokens
    from meshnet.core.rules.packet import Packet


@value
class HasMark(Match):
    """Matches packets for which ``mark & mask`` is in ``numbers``."""

    numbers: tuple[int, ...]
    mask: int = FULL_MASK
    negated: bool = False

    def to_iptables(self, context: IptablesContext) -> list[str]:
        del context
        return [
            f"-m mark {iptables_negation(self.negated)}--mark {format_iptables_mark(number, self.mask)}"
            for number in self.numbers
        ]

    def to_nft(self, context: NftContext) -> str:
        del context
        return format_nft_mark_match("meta mark", self.numbers, self.mask, self.negated)

    def build_test(self, simulator: Simulator) -> PacketTest:
        from meshnet.core.rules.fields import MaskedValues

        return simulator.field_test("mark", MaskedValues(self.numbers, self.mask), self.negated)


@value
class SetMark(Target):
    """Sets the packet mark to ``(mark & ~mask) ^ number``. Every MARK option reduces to this form (xt_mark.c)."""

    number: int
    mask: int = FULL_MASK

    def relevant_values(self) -> Iterable[tuple[Field, Values]]:
        from meshnet.core.rules.fields import MaskedValues

        return [("mark", MaskedValues((self.number,), self.mask))]

    def to_iptables(self, family: Family) -> str:
        del family
        return f"MARK --set-xmark {self.number:#x}/{self.mask:#x}"

    def to_nft(self, context: NftContext) -> str:
        del context
        return f"meta mark set {format_nft_mark_update('meta mark', self.number, self.mask)}"

    def build_action(self, simulator: Simulator) -> Action:
        del simulator
        keep_mask = ~self.mask & FULL_MASK
        xor_bits = self.number

        def act(packet: Packet) -> tuple[None, str]:
            packet.mark = (packet.mark & keep_mask) ^ xor_bits
            return NO_VERDICT, f"mark {packet.mark:#x}"

        return act


def has_mark(mark: Mark, *, negated: bool = False) -> HasMark:
    return HasMark((mark.number,), mark.mask, negated)


def set_mark(mark: Mark) -> SetMark:
    return SetMark(mark.number, mark.mask)


def format_iptables_mark(number: int, mask: int) -> str:
    """Format a mark as ``number/mask``, omitting a mask of all ones."""
    return f"{number:#x}" if mask == FULL_MASK else f"{number:#x}/{mask:#x}"


def format_nft_mark_match(field: str, numbers: tuple[int, ...], mask: int, negated: bool) -> str:
    """Return an nft expression that compares ``field`` ("meta mark" or "ct mark") with the numbers."""
    operand = f"{{ {', '.join(map(hex, numbers))} }}" if len(numbers) != 1 else hex(numbers[0])
    if mask == FULL_MASK:
        return f"{field} {nft_negation(negated)}{operand}"
    return f"{field} & {mask:#x} {'!=' if negated else '=='} {operand}"


def format_nft_mark_update(field: str, number: int, mask: int) -> str:
    """Return the simplest nft expression for ``(field & ~mask) ^ number``."""
    keep_mask = FULL_MASK & ~mask
    if not keep_mask:
        return f"{number:#x}"
    flips_kept_bits = bool(number & keep_mask)
    operator = "^" if flips_kept_bits else "|"  # prefer the more familiar "|" when the result is the same
    return f"{field} & {keep_mask:#x} {operator} {number:#x}" if number else f"{field} & {keep_mask:#x}"


def parse_nft_mark_match(tokens: NftTokens) -> tuple[tuple[int, ...], int, bool]:
    """Parse a mark comparison such as ``& 0xff != 0x1`` into ``(numbers, mask, negated)``."""
    mask = FULL_MASK
    if BIT_OPERATORS.get(tokens.peek()) == "&":
        tokens.next()  # skip the "&"
        mask = parse_number(tokens.next())
        if tokens.peek() not in ("==", "!="):
            raise UnknownSyntax
    negated = tokens.parse_negation()
    values = tokens.parse_values()
    if len(values) == 1 and "/" in values[0]:  # nft lists a mask of leading bits as a prefix, as in 0x30000000/4
        number, _, prefix = values[0].partition("/")
        prefix_mask = _leading_bits(parse_number(prefix))
        return (parse_number(number) & prefix_mask,), mask & prefix_mask, negated
    return tuple(map(parse_number, values)), mask, negated


def _leading_bits(count: int) -> int:
    if count > 32:
        raise UnknownSyntax
    return FULL_MASK & ~(FULL_MASK >> count)


def parse_iptables_mark_update(options: dict[str, str]) -> tuple[int, int]:
    """Convert an option such as ``--or-mark`` to the equivalent ``--set-xmark``, and return ``(number, mask)``.

    The new mark is ``(mark & ~mask) ^ number`` (libxt_MARK.c).
    """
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


def parse_nft_mark_update(tokens: NftTokens) -> tuple[str, int, int]:
    """Parse the expression after ``mark set`` into ``(source, keep_mask, xor_bits)``.

    The new mark is ``(source mark & keep_mask) ^ xor_bits``. ``source`` is "meta" for the packet mark, "ct" for the
    connection mark, or "" for a constant.
    """
    keep_mask = 0
    xor_bits = 0
    source = ""
    first = tokens.next()
    if first in ("meta", "ct"):
        tokens.expect("mark")
        keep_mask = FULL_MASK
        source = first
    else:
        xor_bits = parse_number(first)
    has_low_precedence_operator = False
    while (operator := BIT_OPERATORS.get(tokens.peek())) is not None:
        tokens.position += 1
        bits = parse_number(tokens.next())
        if operator == "&" and has_low_precedence_operator:
            raise UnknownSyntax  # & binds tighter than | and ^, so evaluating left to right would be wrong
        has_low_precedence_operator |= operator != "&"
        if operator == "&":
            keep_mask &= bits
            xor_bits &= bits
        elif operator == "|":
            keep_mask &= ~bits
            xor_bits |= bits
        else:
            xor_bits ^= bits
    return source, keep_mask, xor_bits


@parses_iptables_match("mark")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--mark":
        raise UnknownSyntax
    number, mask = parse_masked(options[0].value)
    return [HasMark((number,), mask, options[0].negated)]


@parses_nft_match("mark")
def from_nft(tokens: NftTokens) -> Iterable[Match]:
    return [HasMark(*parse_nft_mark_match(tokens))]


@parses_iptables_target("MARK")
def target_from_iptables(options: dict[str, str], family: Family) -> Target:
    del family
    return SetMark(*parse_iptables_mark_update(options))
