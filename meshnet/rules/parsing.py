"""How extensions are found by the words of a rule, and the numbers and addresses in these words.

``UnknownSyntax`` is raised for a word without a known meaning. Whoever reads the rule keeps the words then, and the
simulator says "undecided" instead of guessing.
"""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.model.errors import RuleSyntaxError as RuleSyntaxError
from meshnet.model.errors import UnknownSyntax as UnknownSyntax
from meshnet.model.marks import FULL_MASK
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import TypeVar

    from meshnet.model.cidr import Family
    from meshnet.rules.match import Match, Target
    from meshnet.rules.nft_tokens import NftTokens

    IptablesMatchParser = Callable[[list["Option"], Family], Iterable[Match]]
    IptablesTargetParser = Callable[[dict[str, str], Family], Target]
    NftMatchParser = Callable[[NftTokens], Iterable[Match]]
    NftStatementParser = Callable[[NftTokens], Target]
    R = TypeVar("R", bound=Callable[..., object])

IPTABLES_MATCHES: dict[str, IptablesMatchParser] = {}
IPTABLES_TARGETS: dict[str, IptablesTargetParser] = {}
NFT_MATCHES: dict[str, NftMatchParser] = {}
NFT_STATEMENTS: dict[str, NftStatementParser] = {}
"""Filled by the extensions; ``rules/registry.py`` imports them all."""

SERVICES = {"ssh": 22, "domain": 53, "http": 80, "ntp": 123, "https": 443}
MAX_OWNER_ID = 0xFFFFFFFE


@value
class Option:
    """An option of iptables with its values."""

    name: str
    values: tuple[str, ...] = ()
    negated: bool = False

    @property
    def value(self) -> str:
        """The only value; UnknownSyntax if there are none or several."""
        if len(self.values) != 1:
            raise UnknownSyntax
        return self.values[0]

    def tokens(self) -> tuple[str, ...]:
        return (*(("!",) if self.negated else ()), self.name, *self.values)


def _register(table: dict[str, R], names: tuple[str, ...]) -> Callable[[R], R]:
    def add(reader: R) -> R:
        table.update(dict.fromkeys(names, reader))
        return reader

    return add


def parses_iptables_match(*names: str) -> Callable[[IptablesMatchParser], IptablesMatchParser]:
    """Register a reader of ``-m NAME`` with its options."""
    return _register(IPTABLES_MATCHES, names)


def parses_iptables_target(*names: str) -> Callable[[IptablesTargetParser], IptablesTargetParser]:
    """Register a reader of ``-j NAME`` with its options, each of which has one value at most."""
    return _register(IPTABLES_TARGETS, names)


def parses_nft_match(*beginnings: str) -> Callable[[NftMatchParser], NftMatchParser]:
    """Register a reader of a question in nft's words, by its first word or two, without ``meta``."""
    return _register(NFT_MATCHES, beginnings)


def parses_nft_statement(*beginnings: str) -> Callable[[NftStatementParser], NftStatementParser]:
    """Register a reader of a statement in nft's words, by its first words."""
    return _register(NFT_STATEMENTS, beginnings)


def check_options(options: dict[str, str], *names: str) -> dict[str, str]:
    """The options of a target; UnknownSyntax if there are others than these."""
    if not options.keys() <= set(names):
        raise UnknownSyntax
    return options


def parse_number(text: str, most: int = FULL_MASK) -> int:
    """Decimal or hexadecimal; never octal, which iptables would read from a leading zero, nor what Python alone takes
    for a number: ``1_000``, ``+5``, blanks around it, digits of other scripts."""
    hexadecimal = text[:2].lower() == "0x"
    digits = text[2:] if hexadecimal else text
    if not (digits.isascii() and (digits.isalnum() if hexadecimal else digits.isdigit())):
        raise UnknownSyntax
    if not hexadecimal and len(digits) > 1 and digits[0] == "0":
        raise UnknownSyntax
    try:
        read = int(digits, 16 if hexadecimal else 10)
    except ValueError:
        raise UnknownSyntax from None
    if read > most:
        raise UnknownSyntax
    return read


def parse_masked(text: str) -> tuple[int, int]:
    """``parse_number`` or ``number/mask``."""
    head, slash, tail = text.partition("/")
    return parse_number(head), parse_number(tail) if slash else FULL_MASK


def parse_range(text: str, between: str, most: int) -> tuple[int, int]:
    """``first``, ``first:last``, ``:last`` or ``first:``."""
    first, sign, last = text.partition(between)
    if not sign:
        low = parse_number(first, most)
        return low, low
    return parse_number(first, most) if first else 0, parse_number(last, most) if last else most


def parse_port_range(text: str) -> tuple[int, int]:
    """A port, a range of ports, or one of the few services that tools print by name."""
    if text in SERVICES:
        return SERVICES[text], SERVICES[text]
    return parse_range(text, ":", 65535)


def parse_ip(text: str, family: Family) -> int:
    try:
        found, read = parse_address(text)
    except InvalidValue:
        raise UnknownSyntax from None
    if found != family:
        raise UnknownSyntax
    return read


def parse_network(text: str, family: Family) -> tuple[int, int]:
    """The first and last address of a block. UnknownSyntax for a mask with holes."""
    head, slash, tail = text.partition("/")
    bits = ADDRESS_BITS[family]
    every = (1 << bits) - 1
    rest = 0
    if slash and ("." in tail or ":" in tail):
        rest = every ^ parse_ip(tail, family)
        if rest & (rest + 1):
            raise UnknownSyntax
    elif slash:
        rest = every >> parse_number(tail, bits)
    first = parse_ip(head, family) & ~rest
    return first, first | rest
