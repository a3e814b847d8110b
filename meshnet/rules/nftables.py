"""The text of nftables' tables, as ``nft list`` and ``meshnet compile --backend nftables`` print them.

Only taken apart: sets into their values, chains into heads and rules, whose words ``nft_rule`` reads. A set of a type
that meshnet doesn't use is left out, so that a rule that looks into it is unknown.
"""

from __future__ import annotations

import re

from meshnet.model.errors import InvalidValue, RulesError
from meshnet.model.nft import NftChain, NftSet, NftTable
from meshnet.model.ranges import merge_ranges
from meshnet.model.value import value
from meshnet.rules.nft_tokens import parse_element
from meshnet.rules.parsing import RuleSyntaxError, UnknownSyntax

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.model.nft import SetType

FAMILIES = ("inet", "ip", "ip6", "arp", "bridge", "netdev")
TYPES: dict[str, SetType] = {
    "ipv4_addr": "ipv4_addr",
    "ipv6_addr": "ipv6_addr",
    "inet_service": "inet_service",
    "uid": "uid",
    "gid": "gid",
    "ifname": "ifname",
}
EXPECTED = "a table of nftables (table inet NAME { … })"
TOKEN = re.compile(r'"[^"\n]*"|#[^\n]*|[{};\n]|[^\s{};"#]+|"')


ELEMENT = re.compile(r'(?:"[^"]*"|[^,"])+')


@value
class RuleLocations:
    """The lines of a table's rules, and the kernel's numbers for them if ``nft --handle`` printed the text, by chain
    and place in it."""

    lines: dict[tuple[str, int], int]
    handles: dict[tuple[str, int], int]


@value
class ListedTable:
    """A table with its family."""

    family: str
    table: NftTable
    locations: RuleLocations


def is_nft(text: str) -> bool:
    """Whether a text is one of nftables: by its first word, or as the part of a compiled plan that ``nft`` is given."""
    lines = (line for line in extract_nft_section(text).split("\n") if not line.startswith("#"))
    words = next((line for line in lines if line.strip()), "").split()[:2]
    return words[:1] == ["table"] or words[:2] in (["add", "table"], ["flush", "table"], ["flush", "ruleset"])


def extract_nft_section(text: str) -> str:
    """What ``nft`` is given of a compiled plan, whose other steps stand in front of it; any other text as it is. Line
    breaks are kept, so that numbers hold."""
    if "\n# nft -f" not in f"\n{text}":
        return text
    lines, ours = [], False
    for line in text.split("\n"):
        if line.startswith("# "):
            ours = line.startswith("# nft -f")
        lines.append(line if ours else "")
    return "\n".join(lines)


def parse_tables(text: str, name: str = "rules") -> tuple[ListedTable, ...]:
    """The tables in the order in which they stand. RulesError at the first word that isn't understood."""
    return _Reader(extract_nft_section(text), name).read()


class _Reader:
    def __init__(self, text: str, name: str) -> None:
        self._text = text
        self._name = name
        self._tokens = [found for found in TOKEN.finditer(text) if not found[0].startswith("#")]
        self._place = 0
        self._line, self._counted = 1, 0

    def read(self) -> tuple[ListedTable, ...]:
        found: dict[tuple[str, str], ListedTable] = {}
        try:
            while self._skip_ends():
                self._statement(found)
        except (RuleSyntaxError, UnknownSyntax) as problem:
            where = f"{self._name}:{self._at()}"
            raise RulesError(
                [f"{where}: expected {problem or EXPECTED}"], hint="rules of nftables are read as nft list prints them"
            ) from None
        return tuple(found.values())

    def _at(self) -> int:
        """The line of the word under way."""
        place = min(self._place, len(self._tokens) - 1)
        end = self._tokens[place].start() if place >= 0 else 0
        self._line += self._text.count("\n", self._counted, end)
        self._counted = max(end, self._counted)
        return self._line

    def _peek(self) -> str:
        return self._tokens[self._place][0] if self._place < len(self._tokens) else ""

    def _next(self, expected: str) -> str:
        found = self._peek()
        if not found or found in "{};\n":
            raise RuleSyntaxError(expected)
        self._place += 1
        return found

    def _open(self) -> None:
        if self._peek() != "{":
            raise RuleSyntaxError("{")
        self._place += 1

    def _skip_ends(self) -> bool:
        while self._peek() in (";", "\n"):
            self._place += 1
        return bool(self._peek())

    def _inside(self) -> Iterator[str]:
        """The first word of each thing within braces, until they close."""
        self._open()
        while self._skip_ends():
            if self._peek() == "}":
                self._place += 1
                return
            yield self._next("a chain, a set or }")
        raise RuleSyntaxError("}: the text is cut off")

    def _rest(self) -> str:
        """The text up to the end of the line, or to a semicolon outside of braces."""
        begin = end = self._tokens[self._place].start() if self._peek() else len(self._text)
        depth = 0
        while (word := self._peek()) and not (depth == 0 and word in "};\n"):
            depth += {"{": 1, "}": -1}.get(word, 0)
            end = self._tokens[self._place].end()
            self._place += 1
        if depth:
            raise RuleSyntaxError("}: the text is cut off")
        words = self._text[begin:end]
        return " ".join(words.split()) if "\n" in words else words

    def _handle(self) -> int:
        """The kernel's number of the rule that was just read, which stands in a comment at the end of the line."""
        end = self._tokens[self._place - 1].end()
        rest = self._text[end : self._text.find("\n", end)]
        text = rest.partition("# handle ")[2]
        return int(text) if text.isdigit() else 0

    def _statement(self, found: dict[tuple[str, str], ListedTable]) -> None:
        verb = self._next(EXPECTED)
        if verb in ("add", "delete", "flush", "destroy"):
            what = self._next(EXPECTED)
            if what not in ("table", "ruleset"):
                raise RuleSyntaxError(f"whole tables, and not what is to be done to them ({verb} {what} …)")
            self._rest()
            return
        if verb != "table":
            raise RuleSyntaxError(EXPECTED)
        family = self._next("a family or the name of a table")
        if family not in FAMILIES:
            family, name = "ip", family
        else:
            name = self._next("the name of a table")
        if (family, name) in found:
            raise RuleSyntaxError(f"table {family} {name} once")
        found[family, name] = self._table(family, name)

    def _table(self, family: str, name: str) -> ListedTable:
        sets: list[NftSet] = []
        chains: dict[str, NftChain] = {}
        places = RuleLocations({}, {})
        more: list[str] = []
        for word in self._inside():
            if word == "chain":
                chain = self._chain(places)
                if chain.name in chains:
                    raise RuleSyntaxError(f"chain {chain.name} once")
                chains[chain.name] = chain
            elif word == "set":
                made = self._set()
                sets += [made] if isinstance(made, NftSet) else []
                more += [] if isinstance(made, NftSet) else [f"set {made}"]
            elif word == "comment":
                self._next("a comment")
            elif word == "flags":
                more.append(f"flags {self._rest()}")
            else:  # a map, a counter, a flow table: a rule that looks into it is unknown
                more.append(f"{word} {self._rest().partition(' ')[0]}")
        return ListedTable(family, NftTable(name, tuple(sets), tuple(chains.values()), tuple(more)), places)

    def _chain(self, places: RuleLocations) -> NftChain:
        name = self._next("the name of a chain")
        head: list[str] = []
        rules: list[str] = []
        for word in self._inside():
            if word in ("type", "policy", "comment", "flags"):
                said = f"{word} {self._rest()};"
                head += [said] if word in ("type", "policy") else []
                continue
            self._place -= 1
            places.lines[name, len(rules)] = self._at()
            words = self._rest()
            if handle := self._handle():
                places.handles[name, len(rules)] = handle
            rules.append(words)
        return NftChain(name, " ".join(head), tuple(rules))

    def _set(self) -> NftSet | str:
        """The set; only its name if it is of no use to rules that meshnet knows."""
        name = self._next("the name of a set")
        kind = ""
        steady, elements = True, ""
        for word in self._inside():
            if word == "type":
                kind = self._rest()
            elif word == "flags":
                steady &= not {"dynamic", "timeout"} & set(self._rest().replace(",", " ").split())
            elif word == "elements":
                elements = self._rest().removeprefix("=").strip().removeprefix("{").removesuffix("}")
            else:
                self._rest()
        known = TYPES.get(kind)
        if known is None or not steady:
            return name
        try:
            words = (word.strip() for word in ELEMENT.findall(elements))
            spans = [parse_element(known, word) for word in words if word]
        except (UnknownSyntax, InvalidValue):
            return name
        return NftSet(name, known, merge_ranges(spans))
