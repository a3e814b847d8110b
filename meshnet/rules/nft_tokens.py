"""The words of one rule of nftables, and the values of its sets, while the rule is read from left to right."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS
from meshnet.model.nft import is_quotable
from meshnet.model.ranges import NAME_BYTES, ifname_to_int, merge_ranges
from meshnet.rules.parsing import MAX_OWNER_ID, SERVICES, UnknownSyntax, parse_ip, parse_number

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshnet.model.cidr import Family
    from meshnet.model.nft import NftSet, SetType
    from meshnet.model.ranges import Ranges

FAMILY_OF: dict[str, Family] = {"ipv4_addr": 4, "ipv6_addr": 6}
NO_VALUES = frozenset(("map", "vmap", *".:,(){}&|^<>", "<<", ">>", "<=", ">="))
BIT_OPERATORS = {"&": "&", "and": "&", "|": "|", "or": "|", "^": "^", "xor": "^"}


class NftTokens:
    """A rule's words, and how far they are read. ``families`` are those whose packets can fit, and ``protocols`` those
    that a phrase implied. IndexError at the end of the words, which is a phrase that was cut off."""

    def __init__(self, tokens: list[str], sets: Mapping[str, NftSet]) -> None:
        self.tokens = tokens
        self.sets = sets
        self.position = 0
        self.families: tuple[Family, ...] = (4, 6)
        self.keywords: tuple[str, ...] = ()
        """The words by which the reader of the current phrase was found."""

    @property
    def remaining(self) -> int:
        return len(self.tokens) - self.position

    def restrict_family(self, family: Family) -> None:
        """From here on only packets of this family can fit."""
        self.families = tuple(each for each in self.families if each == family)

    def peek(self) -> str:
        return self.tokens[self.position] if self.remaining else ""

    def next(self) -> str:
        found = self.tokens[self.position]
        self.position += 1
        return found

    def consume(self, word: str) -> bool:
        """Go past a word if it is the next one."""
        if self.peek() != word:
            return False
        self.position += 1
        return True

    def expect(self, word: str) -> None:
        if not self.consume(word):
            raise UnknownSyntax

    def negated(self) -> bool:
        return self.consume("!=") or (self.consume("==") and False)

    def values(self) -> list[str]:
        """One value, or those of a set without a name; UnknownSyntax for an expression or a map."""
        inside = self.consume("{")
        listed = [self.next()]
        while inside and self.consume(","):
            listed.append(self.next())
        if inside:
            self.expect("}")
        if self.peek() in NO_VALUES or NO_VALUES & set(listed):
            raise UnknownSyntax
        return listed

    def spans(self, kind: SetType) -> Ranges:
        """The values that stand here or in the set that is named here, which has to be of this type."""
        if not self.peek().startswith("@"):
            return merge_ranges(parse_element(kind, word) for word in self.values())
        found = self.sets.get(self.next().removeprefix("@"))
        if found is None or found.type != kind:
            raise UnknownSyntax
        return found.ranges

    def bits(self, names: Mapping[str, int]) -> int:
        """``a``, ``a,b``, ``a | b`` or ``(a | b)``."""
        inside = self.consume("(")
        found = flag_bit(names, self.next())
        while self.consume("|") or self.consume(","):
            found |= flag_bit(names, self.next())
        if inside:
            self.expect(")")
        return found


def flag_bit(names: Mapping[str, int], word: str) -> int:
    if word not in names:
        raise UnknownSyntax
    return names[word]


def parse_element(kind: SetType, word: str) -> tuple[int, int]:
    """One element of a set: a value, a block, or both ends of a range."""
    family = FAMILY_OF.get(kind)
    if family is not None:
        return _addresses(word, family)
    if kind == "ifname":
        name = ifname_to_int(parse_interface_name(word))
        return name, name
    first, dash, last = word.strip('"').partition("-")
    low = _number(kind, first)
    return low, _number(kind, last) if dash else low


def parse_interface_name(word: str) -> str:
    """The whole name of an interface; one that ends in ``+`` means something else in iptables."""
    name = word.strip('"')
    if not name or not is_quotable(name) or len(name) >= NAME_BYTES or name[-1] in "+*" or word[0] == "@":
        raise UnknownSyntax
    return name


def _number(kind: SetType, word: str) -> int:
    if kind == "inet_service":
        return SERVICES[word] if word in SERVICES else parse_number(word, 0xFFFF)
    return 0 if word == "root" else parse_number(word, MAX_OWNER_ID)


def _addresses(word: str, family: Family) -> tuple[int, int]:
    first, dash, last = word.partition("-")
    text, slash, prefix = first.partition("/")
    low = parse_ip(text, family)
    if dash:
        return low, parse_ip(last, family)
    if not slash:
        return low, low
    rest = (1 << ADDRESS_BITS[family] - parse_number(prefix, ADDRESS_BITS[family])) - 1
    return low & ~rest, low | rest
