"""A cursor over the tokens of an nftables rule, and parsers for set elements."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.ranges import NAME_BYTES, Ranges, ifname_to_int, merge_ranges
from meshnet.core.model.text import is_quotable
from meshnet.core.rules.parsing import MAX_OWNER_ID, SERVICES, UnknownSyntax, parse_ip, parse_number

if TYPE_CHECKING:
    from meshnet.core.model.nft import NftSet, SetType

ADDRESS_FAMILIES: dict[str, Family] = {"ipv4_addr": 4, "ipv6_addr": 6}
OPERATOR_TOKENS = frozenset(("map", "vmap", *".:,(){}&|^<>", "<<", ">>", "<=", ">="))


class NftTokens:
    """A cursor over the tokens of one rule.

    ``families`` holds the IP families that the rule can still match. Reading past the last token raises IndexError.
    """

    def __init__(self, tokens: list[str], sets: Mapping[str, NftSet]) -> None:
        self.items = tokens
        self.sets = sets
        self.position = 0
        self.families: tuple[Family, ...] = (4, 6)
        self.keywords: tuple[str, ...] = ()
        """The keywords that selected the current parser, such as ``("ip", "daddr")``."""

    @property
    def remaining(self) -> int:
        return len(self.items) - self.position

    def restrict_family(self, family: Family) -> None:
        """Record that the rule can match only packets of this IP family."""
        self.families = (family,) if family in self.families else ()

    def peek(self) -> str:
        """Return the next token without consuming it, or "" at the end."""
        return self.items[self.position] if self.position < len(self.items) else ""

    def next(self) -> str:
        token = self.items[self.position]
        self.position += 1
        return token

    def consume(self, token: str) -> bool:
        """If ``token`` comes next, skip it and return True. Otherwise return False."""
        if self.peek() != token:
            return False
        self.position += 1
        return True

    def consume_all(self, *tokens: str) -> bool:
        if tuple(self.items[self.position : self.position + len(tokens)]) != tokens:
            return False
        self.position += len(tokens)
        return True

    def parse_block(self) -> list[str]:
        """Return the tokens between the next opening brace and its closing brace."""
        self.expect("{")
        start = self.position
        depth = 1
        while depth:
            token = self.next()
            depth += (token == "{") - (token == "}")
        return self.items[start : self.position - 1]

    def expect(self, token: str) -> None:
        """Consume ``token``. Raises UnknownSyntax if something else comes next."""
        if not self.consume(token):
            raise UnknownSyntax

    def parse_negation(self) -> bool:
        """Consume an optional ``==`` or ``!=``, and return whether it was ``!=``."""
        operator = self.peek()
        self.position += operator in ("==", "eq", "!=", "ne")
        return operator in ("!=", "ne")

    def parse_values(self) -> list[str]:
        """Parse a single value or an anonymous set ``{ a, b }``. Raises UnknownSyntax for an expression or map."""
        in_braces = self.consume("{")
        values = [self.next()]
        while in_braces and self.consume(","):
            values.append(self.next())
        if in_braces:
            self.expect("}")
        if self.peek() in OPERATOR_TOKENS or OPERATOR_TOKENS & set(values):
            raise UnknownSyntax
        return values

    def parse_ranges(self, set_type: SetType) -> Ranges:
        """Parse a value, an anonymous set or an ``@name`` reference into inclusive ranges.

        Raises UnknownSyntax if the named set does not exist or has a different type.
        """
        if not self.peek().startswith("@"):
            return merge_ranges(parse_element(set_type, token) for token in self.parse_values())
        named_set = self.sets.get(self.next().removeprefix("@"))
        if named_set is None or named_set.type != set_type:
            raise UnknownSyntax
        return named_set.ranges

    def parse_bits(self, bits_by_name: Mapping[str, int]) -> int:
        """Parse flags written as ``a``, ``a,b``, ``a | b`` or ``(a | b)`` into a bit mask."""
        in_parentheses = self.consume("(")
        mask = flag_bit(bits_by_name, self.next())
        while self.consume("|") or self.consume(","):
            mask |= flag_bit(bits_by_name, self.next())
        if in_parentheses:
            self.expect(")")
        return mask


def flag_bit(bits_by_name: Mapping[str, int], token: str) -> int:
    """Return the bit for a flag name such as ``syn``. Raises UnknownSyntax if the name is unknown."""
    if token not in bits_by_name:
        raise UnknownSyntax
    return bits_by_name[token]


def parse_element(set_type: SetType, token: str) -> tuple[int, int]:
    """Parse a set element (a value, CIDR or range) into an inclusive ``(first, last)`` pair of integers."""
    family = ADDRESS_FAMILIES.get(set_type)
    if family is not None:
        return _parse_address_range(token, family)
    if set_type == "ifname":
        encoded_name = ifname_to_int(parse_interface_name(token))
        return encoded_name, encoded_name
    if set_type == "inet_service" and token in SERVICES:  # the name may contain a dash
        return SERVICES[token], SERVICES[token]
    first, dash, last = token.strip('"').partition("-")
    low = _parse_port_or_id(set_type, first)
    high = _parse_port_or_id(set_type, last) if dash else low
    return low, high


def parse_interface_name(token: str) -> str:
    """Return an interface name without its quotes.

    Raises UnknownSyntax if the token is an invalid name, a set reference (``@name``) or a wildcard (``eth*``,
    ``eth+``).
    """
    name = token.strip('"')
    if not name or not is_quotable(name) or len(name) >= NAME_BYTES or name[-1] in "+*" or token[0] in "@$":
        raise UnknownSyntax
    return name


def _parse_port_or_id(set_type: SetType, token: str) -> int:
    """Parse a port, uid or gid, given as a number or a well-known name."""
    if set_type == "inet_service":
        return SERVICES[token] if token in SERVICES else parse_number(token, maximum=65535)
    return 0 if token == "root" else parse_number(token, MAX_OWNER_ID)


def _parse_address_range(token: str, family: Family) -> tuple[int, int]:
    """Parse an address, CIDR or address range into ``(first, last)``."""
    first, dash, last = token.partition("-")
    text, slash, prefix = first.partition("/")
    low = parse_ip(text, family)
    if dash:
        return low, parse_ip(last, family)
    if not slash:
        return low, low
    host_bits = ADDRESS_BITS[family] - parse_number(prefix, ADDRESS_BITS[family])
    host_mask = (1 << host_bits) - 1
    return low & ~host_mask, low | host_mask
