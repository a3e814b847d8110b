"""Parse nftables tables, as printed by ``nft list`` or ``meshnet compile --backend nftables``.

This module splits a table into sets and chains, and leaves the rules as text for ``nft_rule`` to parse. The members
of maps, and of sets that meshnet never writes, stay text too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from meshnet.core.model.errors import InvalidValue, RulesError
from meshnet.core.model.names import admitted_family
from meshnet.core.model.nft import SET_KEYS, NftChain, NftSet, NftTable, SetType
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.model.value import value
from meshnet.core.rules.nft_tokens import parse_element
from meshnet.core.rules.parsing import RuleSyntaxError, UnknownSyntax

FAMILIES = ("inet", "ip", "ip6", "arp", "bridge", "netdev")
SET_TYPES: dict[str, SetType] = {
    "ipv4_addr": "ipv4_addr",
    "ipv6_addr": "ipv6_addr",
    "inet_service": "inet_service",
    "uid": "uid",
    "gid": "gid",
    "ifname": "ifname",
}
TYPE_BY_KEY = {key: set_type for set_type, key in SET_KEYS.items()}
XT_PREFIXES = ("recent:", "match-set ", "! match-set ", "statistic ", "nfacct-name ", "rpfilter", "policy match")
EXPECTED_TABLE = "an nftables table (table inet NAME { … })"
TOKEN = re.compile(r'[^\S\n]*(?:#.*)?("[^"\n]*"|[{};\n]|[^\s{};"#]+|"|)')
FIRST_TOKEN = re.compile(r'(?:[\s;]+|#.*)*+("[^"\n]*"|[^\s{};"#]+|.|)')
WORDS = re.compile(r'(?:[^{};\n"#]+|"[^"\n]*"|")*+')
NESTED_WORDS = re.compile(r'(?:[^{}"#]+|"[^"\n]*"|"|#.*)*+')
PLAIN_RULES = re.compile(r'(?:\n\t*+(?:ip6? [sd]addr|meta l4proto|jump|goto) [^{};\n"#]++(?=\n))*')
"""Lines that hold one whole rule each, without a brace or a comment. A node has some in every chain."""
HANDLE = re.compile(r"[ \t;]*# handle ([0-9]{1,20})\b")
TIMEOUT = re.compile(r" (?:timeout|expires) \w+")
ELEMENT = re.compile(r'(?:"[^"]*"|[^,"])+')


@value
class RuleLocations:
    """The line number and kernel handle of each rule, keyed by ``(chain name, rule index)``.

    Handles are available only in the output of ``nft --handle``.
    """

    lines: dict[tuple[str, int], int]
    handles: dict[tuple[str, int], int]


@value
class ListedTable:
    """A parsed table with its nftables family (such as "inet") and the locations of its rules."""

    family: str
    table: NftTable
    locations: RuleLocations
    elements: tuple[tuple[str, str], ...] = ()  # the name and unparsed members of each set and map


def is_nft(text: str) -> bool:
    """Return whether the text is in nft syntax, judging by its first statement."""
    lines = (line for line in extract_nft_section(text).split("\n") if not line.startswith("#"))
    tokens = next((line for line in lines if line.strip()), "").split()[:2]
    return tokens[:1] == ["table"] or tokens[:2] in (["add", "table"], ["flush", "table"], ["flush", "ruleset"])


def extract_nft_section(text: str) -> str:
    """Return the ``# nft -f`` section of ``meshnet compile`` output. Other input is returned unchanged.

    Lines outside the section are replaced with empty lines, so that line numbers stay correct.
    """
    if "\n# nft -f" not in f"\n{text}":
        return text
    lines = []
    in_nft_section = False
    for line in text.split("\n"):
        if line.startswith("# "):
            in_nft_section = line.startswith("# nft -f")
        lines.append(line if in_nft_section else "")
    return "\n".join(lines)


def parse_tables(text: str, name: str = "rules") -> tuple[ListedTable, ...]:
    """Parse all tables in order. ``name`` identifies the input in error messages.

    Raises RulesError at the first syntax error.
    """
    return _Parser(_reveal_extensions(extract_nft_section(text)), name).parse()


def _reveal_extensions(text: str) -> str:
    """Rewrite the iptables extensions that older versions of nft print as comments, in the middle of a rule."""
    if "counter packets " not in text:
        return text

    def reveal(line: str) -> str:
        before, _, comment = line.partition("# ")
        if not comment or before.count('"') % 2 or "counter packets " not in line:
            return line
        if comment.startswith("xt_"):
            return re.sub(r"# xt_(\w+)", lambda m: f"xt {'target' if m[1].isupper() else 'match'} {m[1]}", line)
        name = re.match(r"\w*", comment)[0] or "unnamed"  # type: ignore[index]
        if "counter packets " in comment and (before.strip() or name.isupper() or comment.startswith(XT_PREFIXES)):
            rest, _, comment = comment[comment.index("counter packets ") :].partition("# ")
            before = f"{before}xt match {name} {rest}"
            line = f"{before}# {comment}"
            name = comment.partition(" ")[0]
        is_target = name.isupper() and re.search(r" bytes \d+ +$", before)
        return f"{before}xt target {name}" if is_target else line

    return "\n".join(map(reveal, text.split("\n")))


class _Parser:
    """A recursive-descent parser for nft syntax. It scans the text in place, because a node has megabytes of it."""

    def __init__(self, text: str, name: str) -> None:
        self._text = text
        self._input_name = name
        self._position = 0
        self._line = 1
        self._counted_offset = 0  # line breaks before this offset are already counted in _line

    def parse(self) -> tuple[ListedTable, ...]:
        tables: dict[tuple[str, str], ListedTable] = {}
        try:
            while self._skip_separators():
                self._parse_statement(tables)
        except (RuleSyntaxError, UnknownSyntax) as error:
            raise RulesError(
                [f"{self._input_name}:{self._current_line()}: {error}"],
                hint="use the unmodified output of 'nft list ruleset'",
            ) from None
        return tuple(tables.values())

    def _current_line(self) -> int:
        """Return the line number of the current token. Counting resumes where the previous call stopped."""
        end = max(0, min(self._position, len(self._text) - 1))
        self._line += self._text.count("\n", self._counted_offset, end)
        self._counted_offset = max(end, self._counted_offset)
        return self._line

    def _scan(self, pattern: re.Pattern[str]) -> re.Match[str]:
        match = pattern.match(self._text, self._position)
        assert match is not None  # each pattern also matches the empty string
        self._position = match.end()
        return match

    def _next(self, expected: str) -> str:
        """Consume and return a keyword or name. Raises RuleSyntaxError if something else comes next.

        ``expected`` describes the token for the error message.
        """
        token = self._scan(TOKEN)[1]
        if token in "{};\n":
            self._position -= len(token)
            raise RuleSyntaxError(f"expected {expected}")
        return token

    def _expect_open_brace(self) -> None:
        if (token := self._scan(TOKEN)[1]) != "{":
            self._position -= len(token)
            raise RuleSyntaxError("expected '{' after the name of a table, chain or set")

    def _skip_separators(self) -> bool:
        """Skip semicolons and line breaks, and return whether any tokens remain."""
        self._position = self._scan(FIRST_TOKEN).start(1)
        return self._position < len(self._text)

    def _block_keywords(self, at_start: Callable[[], None] | None = None) -> Iterator[str]:
        """Yield the first token of each statement in a ``{ … }`` block.

        The caller must consume the rest of the statement before requesting the next token. ``at_start`` may consume
        the first statements itself.
        """
        self._expect_open_brace()
        if at_start:
            at_start()
        while token := self._scan(FIRST_TOKEN)[1]:
            if token == "}":
                return
            if token == "{":
                self._position -= 1
                raise RuleSyntaxError("expected a chain, a set or '}'")
            yield token
        raise RuleSyntaxError("missing '}' at the end of the input; is the file truncated?")

    def _rest_of_statement(self) -> str:
        """Consume the rest of the current statement, including nested braces, and return it as one line."""
        begin = self._position
        depth = 0
        while True:
            end = self._scan(NESTED_WORDS if depth else WORDS).end()
            delimiter = self._text[end : end + 1]
            if not depth and delimiter != "{":
                break
            if not delimiter:
                raise RuleSyntaxError("missing '}' at the end of the input; is the file truncated?")
            depth += 1 if delimiter == "{" else -1
            self._position += 1
        text = self._text[begin:end].strip()
        if "#" in text:
            text = re.sub(r'("[^"\n]*")|#.*', lambda match: match[1] or "", text)
        return " ".join(text.split()) if "\n" in text else text

    def _rule_handle(self) -> int:
        """Return the number in the ``# handle N`` comment after the rule just parsed, or 0 if there is none."""
        match = HANDLE.match(self._text, self._position)
        return int(match[1]) if match else 0

    def _parse_statement(self, tables: dict[tuple[str, str], ListedTable]) -> None:
        """Parse one top-level statement, adding a table definition to ``tables`` under ``(family, name)``.

        Commands such as ``flush ruleset`` and ``add table`` are skipped.
        """
        verb = self._next(EXPECTED_TABLE)
        if verb in ("add", "delete", "flush", "destroy"):
            object_type = self._next(EXPECTED_TABLE)
            if object_type not in ("table", "ruleset"):
                raise RuleSyntaxError(
                    f"unsupported command '{verb} {object_type}': expected complete table definitions"
                )
            self._rest_of_statement()
            return
        if verb != "table":
            raise RuleSyntaxError(f"expected {EXPECTED_TABLE}")
        family_or_name = self._next("a family or a table name")
        if family_or_name in FAMILIES:
            family = family_or_name
            name = self._next("a table name")
        else:
            family = "ip"  # nft's default family
            name = family_or_name
        if (family, name) in tables:
            raise RuleSyntaxError(f"duplicate table {family} {name}")
        tables[family, name] = self._parse_table(family, name)

    def _parse_table(self, family: str, name: str) -> ListedTable:
        """Parse a table's body. Flags and unsupported objects are recorded by name in the table's ``extras``."""
        sets: list[NftSet] = []
        chains: dict[str, NftChain] = {}
        locations = RuleLocations(lines={}, handles={})
        extras: list[str] = []
        members: dict[str, str] = {}
        for keyword in self._block_keywords():
            if keyword == "chain":
                chain = self._parse_chain(locations)
                if chain.name in chains:
                    raise RuleSyntaxError(f"duplicate chain {chain.name}")
                chains[chain.name] = chain
            elif keyword in ("set", "map"):
                set_or_name = self._parse_set(members)  # only the name if the set is unsupported
                if isinstance(set_or_name, NftSet):
                    sets.append(set_or_name)
                else:
                    extras.append(f"{keyword} {set_or_name}")
            elif keyword == "comment":
                self._next("a comment")
            elif keyword == "flags":
                extras.append(f"flags {self._rest_of_statement()}")
            else:  # an unsupported object, such as a counter or flowtable
                object_name, _, _ = self._rest_of_statement().partition(" ")
                extras.append(f"{keyword} {object_name}")
        table = NftTable(name, tuple(sets), tuple(chains.values()), tuple(extras))
        return ListedTable(family, table, locations, tuple(members.items()))

    def _parse_chain(self, locations: RuleLocations) -> NftChain:
        """Parse a chain's name and body, recording each rule's line number and handle in ``locations``."""
        name = self._next("a chain name")
        header: list[str] = []
        rules: list[str] = []

        def take_plain_rules() -> None:
            first_line = self._current_line() + 1
            for line, text in enumerate(self._scan(PLAIN_RULES)[0].split("\n")[1:], first_line):
                locations.lines[name, len(rules)] = line
                rules.append(text.strip())

        for keyword in self._block_keywords(at_start=take_plain_rules):
            if keyword in ("type", "policy", "comment", "flags"):
                statement = f"{keyword} {self._rest_of_statement()};"
                if keyword in ("type", "policy"):
                    header.append(statement)
                continue
            self._position -= len(keyword)  # the keyword is the first token of a rule
            locations.lines[name, len(rules)] = self._current_line()
            rule_text = self._rest_of_statement()
            if handle := self._rule_handle():
                locations.handles[name, len(rules)] = handle
            rules.append(rule_text)
        return NftChain(name, " ".join(header), tuple(rules))

    def _parse_set(self, members: dict[str, str]) -> NftSet | str:
        """Parse a set definition. For a dynamic or otherwise unsupported set, return just the name."""
        name = self._next("a set name")
        type_name = ""
        elements = ""
        flags: list[str] = []
        for keyword in self._block_keywords():
            if keyword == "type":
                type_name = self._rest_of_statement()
            elif keyword == "typeof":
                type_name = TYPE_BY_KEY.get(self._rest_of_statement(), "")
            elif keyword == "flags":
                flags += self._rest_of_statement().replace(",", " ").split()
            elif keyword in ("elements", "elements="):
                elements = self._rest_of_statement().removeprefix("=").strip().removeprefix("{").removesuffix("}")
            else:
                self._rest_of_statement()
        members[name] = elements
        set_type = SET_TYPES.get(type_name)
        has_timeouts = bool(admitted_family(name))
        if set_type is None or "dynamic" in flags or ("timeout" in flags) != has_timeouts:
            return name
        elements = TIMEOUT.sub("", elements) if has_timeouts else elements
        try:
            texts = (element.strip() for element in ELEMENT.findall(elements))
            ranges = [parse_element(set_type, text) for text in texts if text]
        except (UnknownSyntax, InvalidValue):
            return name
        return NftSet(name, set_type, merge_ranges(ranges))
