"""The words of one rule of nftables, and the values of its sets, while the rule is read from left to right."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS
from meshnet.model.nft import is_quotable
from meshnet.model.ranges import NAME_BYTES, ifname_to_int, merge_ranges
from meshnet.rules.reading import HIGHEST_ID, SERVICES, UnknownSyntax, address, number

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from meshnet.model.cidr import Family
    from meshnet.model.nft import NftSet, SetType
    from meshnet.model.ranges import Ranges

FAMILY_OF: dict[str, Family] = {"ipv4_addr": 4, "ipv6_addr": 6}
NO_VALUES = frozenset(("map", "vmap", *".:,(){}&|^<>", "<<", ">>", "<=", ">="))
BIT_SIGNS = {"&": "&", "and": "&", "|": "|", "or": "|", "^": "^", "xor": "^"}


class NftWords:
    """A rule's words, and how far they are read. ``families`` are those whose packets can fit, and ``protocols`` those
    that a phrase implied. IndexError at the end of the words, which is a phrase that was cut off."""

    def __init__(self, tokens: list[str], sets: Mapping[str, NftSet]) -> None:
        self.tokens = tokens
        self.sets = sets
        self.place = 0
        self.families: tuple[Family, ...] = (4, 6)
        self.key: tuple[str, ...] = ()
        """The words by which the reader of the current phrase was found."""

    @property
    def left(self) -> int:
        return len(self.tokens) - self.place

    def only(self, family: Family) -> None:
        """From here on only packets of this family can fit."""
        self.families = tuple(each for each in self.families if each == family)

    def peek(self) -> str:
        return self.tokens[self.place] if self.left else ""

    def next(self) -> str:
        found = self.tokens[self.place]
        self.place += 1
        return found

    def takes(self, word: str) -> bool:
        """Go past a word if it is the next one."""
        if self.peek() != word:
            return False
        self.place += 1
        return True

    def wants(self, word: str) -> None:
        if not self.takes(word):
            raise UnknownSyntax

    def negated(self) -> bool:
        return self.takes("!=") or (self.takes("==") and False)

    def values(self) -> list[str]:
        """One value, or those of a set without a name; UnknownSyntax for an expression or a map."""
        inside = self.takes("{")
        listed = [self.next()]
        while inside and self.takes(","):
            listed.append(self.next())
        if inside:
            self.wants("}")
        if self.peek() in NO_VALUES or NO_VALUES & set(listed):
            raise UnknownSyntax
        return listed

    def spans(self, kind: SetType) -> Ranges:
        """The values that stand here or in the set that is named here, which has to be of this type."""
        if not self.peek().startswith("@"):
            return merge_ranges(spans_of(kind, word) for word in self.values())
        found = self.sets.get(self.next().removeprefix("@"))
        if found is None or found.type != kind:
            raise UnknownSyntax
        return found.ranges

    def bits(self, names: Mapping[str, int]) -> int:
        """``a``, ``a,b``, ``a | b`` or ``(a | b)``."""
        inside = self.takes("(")
        found = bit_of(names, self.next())
        while self.takes("|") or self.takes(","):
            found |= bit_of(names, self.next())
        if inside:
            self.wants(")")
        return found


def bit_of(names: Mapping[str, int], word: str) -> int:
    if word not in names:
        raise UnknownSyntax
    return names[word]


def spans_of(kind: SetType, word: str) -> tuple[int, int]:
    """One element of a set: a value, a block, or both ends of a range."""
    family = FAMILY_OF.get(kind)
    if family is not None:
        return _addresses(word, family)
    if kind == "ifname":
        name = ifname_to_int(interface_name(word))
        return name, name
    first, dash, last = word.strip('"').partition("-")
    low = _number(kind, first)
    return low, _number(kind, last) if dash else low


def interface_name(word: str) -> str:
    """The whole name of an interface; one that ends in ``+`` means something else in iptables."""
    name = word.strip('"')
    if not name or not is_quotable(name) or len(name) >= NAME_BYTES or name[-1] in "+*" or word[0] == "@":
        raise UnknownSyntax
    return name


def _number(kind: SetType, word: str) -> int:
    if kind == "inet_service":
        return SERVICES[word] if word in SERVICES else number(word, 0xFFFF)
    return 0 if word == "root" else number(word, HIGHEST_ID)


def _addresses(word: str, family: Family) -> tuple[int, int]:
    first, dash, last = word.partition("-")
    text, slash, prefix = first.partition("/")
    low = address(text, family)
    if dash:
        return low, address(last, family)
    if not slash:
        return low, low
    rest = (1 << ADDRESS_BITS[family] - number(prefix, ADDRESS_BITS[family])) - 1
    return low & ~rest, low | rest
