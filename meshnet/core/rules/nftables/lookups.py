"""Parse comparisons with sets, and lookups in maps, including concatenations and random numbers."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

from meshnet.core.model.cidr import Family
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.compound import AnyOf, Key, Lookup
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.recent import ListAccess
from meshnet.core.rules.extensions.statistic import Chance
from meshnet.core.rules.match import Match, Target
from meshnet.core.rules.nft_tokens import NftTokens
from meshnet.core.rules.nftables.elements import Element, split_elements
from meshnet.core.rules.nftables.nft_rule import tokenise
from meshnet.core.rules.nftables.parse import ListedTable
from meshnet.core.rules.nftables.selectors import MAXIMUMS, NEVER, Selector, matches_for, packet_fields, parse_selectors
from meshnet.core.rules.parsing import UnknownSyntax, parse_number, parse_range

RELATIONS = {"<": "<", "lt": "<", "<=": "<=", "le": "<=", ">": ">", "gt": ">", ">=": ">=", "ge": ">="}
SET_UPDATE = re.compile(r"\b(add|update|delete) (?:[\w. ]{1,80} )?@([^\s{]+)")


class NamedSets:
    """A table's sets and maps. Rules change those in ``dynamic``, so they may gain members."""

    def __init__(self, listing: ListedTable) -> None:
        rules = (text for chain in listing.table.chains for text in chain.rules if "@" in text)
        updates = {update for text in rules for update in SET_UPDATE.findall(text)}
        self.dynamic = {name for _, name in updates}
        self.shrinking = {name for verb, name in updates if verb == "delete"}
        self.simple = {nft_set.name: nft_set for nft_set in listing.table.sets if nft_set.name not in self.dynamic}
        self._table = f"{listing.family} {listing.table.name}"
        self._texts = dict(listing.elements)
        self._elements: dict[str, list[Element]] = {}

    def list_name(self, name: str) -> str:
        """Return a name for a dynamic set or meter that is unique in the namespace."""
        return f"{self._table} {name}"

    def is_empty_and_dynamic(self, reference: str) -> bool:
        return reference[:1] == "@" and reference[1:] in self.dynamic and self._texts.get(reference[1:]) == ""

    def elements(self, name: str) -> list[Element]:
        """Return the listed members of a set or map."""
        if name not in self._texts:
            raise UnknownSyntax
        if name not in self._elements:
            self._elements[name] = split_elements(list(tokenise(self._texts[name])))
        return self._elements[name]

    def identify(self, tokens: Iterable[str]) -> tuple[str, ...]:
        """Add a digest of the members to each set name, because ``compare`` takes equal text for equal meaning."""
        import hashlib  # loads OpenSSL, which iptables rules don't need

        return tuple(
            f"{token}#{hashlib.sha256(self._texts[token[1:]].encode(errors='replace')).hexdigest()[:12]}"
            if token.startswith("@") and self._texts.get(token[1:])
            else token
            for token in tokens
        )


class _Generator(NamedTuple):
    first: int
    size: int
    round_robin: bool

    def coverage(self, elements: Iterable[Element]) -> int:
        """Return how many of the generated numbers are among the elements."""
        ranges = merge_ranges(parse_range(" ".join(element.key) or "-", "-", FULL_MASK) for element in elements)
        return sum(max(0, min(high + 1, self.first + self.size) - max(low, self.first)) for low, high in ranges)


@lru_cache(maxsize=64)
def _chances(generator: _Generator, keys: tuple[tuple[str, ...], ...]) -> tuple[Key, ...]:
    """Give each key its share of the numbers that the earlier keys left, as a list of iptables rules would."""
    remaining = generator.size
    chances = []
    for key in keys:
        count = min(generator.coverage([Element(key, ())]), remaining)
        chances.append((Chance(count, remaining, generator.round_robin),))
        remaining -= count
    return tuple(chances)


def random_lookup(size: int, keys: Iterable[str], targets: Iterable[Target]) -> Lookup:
    """Return ``numgen random mod SIZE vmap { KEY : TARGET, … }``."""
    return Lookup(_chances(_Generator(0, size, False), tuple((key,) for key in keys)), tuple(targets))


class Operand:
    """The left side of a comparison or lookup. The constructor reads it, and the methods read the right side."""

    def __init__(self, tokens: NftTokens, sets: NamedSets, family: Family) -> None:
        self._tokens = tokens
        self._sets = sets
        self._family = family
        self._generator = _parse_generator(tokens)
        self._selectors: tuple[Selector, ...] = () if self._generator else parse_selectors(tokens)
        for selector in self._selectors:
            if selector.family:
                tokens.restrict_family(selector.family)
        self.requirements = [match for selector in self._selectors for match in selector.requirements()]

    def lookup(self, parse_data: Callable[[Sequence[str]], Target]) -> Lookup:
        if self._tokens.peek()[1:] in self._sets.dynamic:
            raise UnknownSyntax
        elements = self._elements()
        if self._generator:
            keys = _chances(self._generator, tuple(element.key for element in elements))
        else:
            keys = tuple(map(self._key, elements))
        return Lookup(keys, tuple(parse_data(element.data) for element in elements))

    def comparison(self) -> Sequence[Match]:
        tokens = self._tokens
        negated = tokens.parse_negation()
        if tokens.peek().startswith("@") and tokens.peek()[1:] in self._sets.dynamic:
            return [self._dynamic_membership(negated)]
        elements = self._relation() if tokens.peek() in RELATIONS else self._elements()
        if generator := self._generator:
            count = generator.coverage(elements)
            return [Chance(generator.size - count if negated else count, generator.size, generator.round_robin)]
        keys = tuple(map(self._key, elements))
        if not keys:
            return [] if negated else [NEVER]
        singles = [key[0] for key in keys if len(key) == 1 and isinstance(key[0], (Address, Port))]
        if len(singles) == len(keys):
            ranges = merge_ranges(bounds for match in singles for bounds in match.ranges)
            return [replace(singles[0], ranges=ranges, negated=negated)]
        return keys[0] if len(keys) == 1 and not negated else [AnyOf(keys, negated)]

    def _dynamic_membership(self, negated: bool) -> Match:
        """A packet is in a dynamic set if the listing shows it there, or if a rule has added it since."""
        name = self._tokens.next()[1:]
        selectors = [selector.words for selector in self._selectors]
        identity = (*(word for words in selectors for word in words), f"@{name}")
        is_masked = any(selector.mask != FULL_MASK for selector in self._selectors)
        identity += tuple(f"{selector.mask:#x}" for selector in self._selectors if is_masked)
        was_added = ListAccess(identity, self._sets.list_name(name), "rcheck", packet_fields(selectors))
        keys = tuple(map(self._key, self._sets.elements(name)))
        if keys and name in self._sets.shrinking:
            raise UnknownSyntax
        return AnyOf((*keys, (was_added,)), negated) if keys else replace(was_added, negated=negated)

    def _key(self, element: Element) -> Key:
        if element.key and len(element.key) != len(self._selectors):
            raise UnknownSyntax
        pairs = zip(self._selectors, element.key, strict=False)
        matches = (match for selector, text in pairs for match in matches_for(selector, text, self._family))
        return tuple(match for match in matches if match not in self.requirements)

    def _relation(self) -> list[Element]:
        maximum = FULL_MASK if self._generator else MAXIMUMS.get(self._selectors[0].words[-1])
        if maximum is None:
            raise UnknownSyntax
        relation = RELATIONS[self._tokens.next()]
        bound = parse_number(self._tokens.next(), maximum)
        low, high = {"<": (0, bound - 1), "<=": (0, bound), ">": (bound + 1, maximum), ">=": (bound, maximum)}[relation]
        return [Element((f"{low}-{high}",), ())] if low <= high else []

    def _elements(self) -> list[Element]:
        tokens = self._tokens
        if tokens.peek().startswith("@"):
            return self._sets.elements(tokens.next()[1:])
        if tokens.peek() == "{":
            return split_elements(tokens.parse_block())
        words = [tokens.next()]
        while tokens.peek() in (".", "-"):
            words += tokens.next(), tokens.next()
        return split_elements(words)


def _parse_generator(tokens: NftTokens) -> _Generator | None:
    if tokens.consume_all("meta", "random"):
        size = 1 + (parse_number(tokens.next()) if tokens.consume("&") else FULL_MASK)
        if size.bit_count() != 1:
            raise UnknownSyntax
        return _Generator(0, size, False)
    if not tokens.consume("numgen"):
        return None
    mode = tokens.next()
    tokens.expect("mod")
    size = parse_number(tokens.next())
    if mode not in ("inc", "random") or not size:
        raise UnknownSyntax
    return _Generator(parse_number(tokens.next()) if tokens.consume("offset") else 0, size, mode == "inc")
