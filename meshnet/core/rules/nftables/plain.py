"""A shortcut for the simple rules that a node has for each endpoint. ``statements`` would read them alike."""

from __future__ import annotations

import re
from functools import lru_cache

from meshnet.core.model.cidr import Family
from meshnet.core.rules.compound import Key
from meshnet.core.rules.extensions.addresses import SET_TYPES, Address
from meshnet.core.rules.extensions.nat import plain_dnat
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import Target
from meshnet.core.rules.nft_tokens import parse_element
from meshnet.core.rules.nftables.lookups import random_lookup
from meshnet.core.rules.nftables.selectors import FAMILY_WORDS, Selector, matches_for
from meshnet.core.rules.parsing import UnknownSyntax, parse_number

COMPARISON = re.compile(r"(ip6? [sd]addr(?: !=)?|meta l4proto|tcp dport|udp dport) (\w[\w.:/-]*+) ")
ENDING = re.compile(r"(jump|goto) (\w[\w./-]*+)|dnat to (\S++)|numgen random mod ([1-9]\d*+) vmap \{ (.*) \}")
CHOICE = re.compile(r"(\d++) : goto (\w[\w./-]*+)")


def parse_plain_rule(text: str, family: Family) -> tuple[Key, Target] | None:
    """Return the matches and the target, or None if the rule needs the full parser."""
    matches: Key = ()
    position = 0
    try:
        while comparison := COMPARISON.match(text, position):
            for match in _comparison(comparison[1], comparison[2], family):
                matches += () if match in matches else (match,)
            position = comparison.end()
        ending = ENDING.fullmatch(text, position)
        target = ending and _target(ending, family)
    except (UnknownSyntax, IndexError):
        return None
    return (matches, target) if target else None


@lru_cache(maxsize=1024)
def _comparison(selector: str, operand: str, family: Family) -> Key:
    header, field, *negation = selector.split()
    if header not in FAMILY_WORDS:
        return matches_for(Selector((field,) if header == "meta" else (header, field)), operand, family)
    if FAMILY_WORDS[header] != family:
        raise UnknownSyntax
    bounds = parse_element(SET_TYPES[family], operand)
    return (Address("source" if field == "saddr" else "destination", (bounds,), bool(negation)),)


def _target(ending: re.Match[str], family: Family) -> Target | None:
    verb, chain, endpoint, size, elements = ending.groups()
    if verb:
        return Jump(chain, verb == "goto")
    if endpoint:
        return plain_dnat(endpoint, family)
    keys = []
    jumps = []
    for element in elements.split(", "):
        if not (choice := CHOICE.fullmatch(element)):
            return None
        keys.append(choice[1])
        jumps.append(Jump(choice[2], True))
    return random_lookup(parse_number(size), keys, jumps)
