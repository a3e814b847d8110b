"""Convert nftables tables to one rule set per IP family, for the simulator.

A rule that can match only one family is left out of the other family's rule set. Rules are therefore numbered per
family, as they are with iptables.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from meshnet.model.cidr import Family
from meshnet.model.errors import RulesError
from meshnet.model.hooks import BaseChain, Kind
from meshnet.model.nft import NftChain, NftTable
from meshnet.rules.nftables.nft_rule import parse_rule
from meshnet.rules.nftables.parse import ListedTable, RuleLocations, parse_tables
from meshnet.rules.parsing import UnknownSyntax, parse_number
from meshnet.rules.ruleset import Chain, RuleSet, Table

FAMILIES: dict[str, tuple[Family, ...]] = {"inet": (4, 6), "ip": (4,), "ip6": (6,), "arp": ()}
HOOKS = ("prerouting", "input", "forward", "output", "postrouting")
CHAIN_TYPES: dict[str, Kind] = {"filter": "filter", "route": "route", "nat": "nat"}
PRIORITIES = {"raw": -300, "mangle": -150, "dstnat": -100, "filter": 0, "security": 50, "srcnat": 100}
"""The named priorities for the ip, ip6 and inet families (src/rule.c in nftables)."""

CHAIN_HEADER = re.compile(
    r"type (?P<type>\w+) hook (?P<hook>\w+) priority ([\w-]+)(?: ([+-]) (\d+))?;(?: policy (\w+);)?"
)


def parse_nftables(text: str, name: str = "rules") -> tuple[RuleSet, ...]:
    """Parse nft syntax into one rule set per IP family. ``name`` identifies the input in error messages.

    Raises RulesError if a table is malformed or cannot be simulated.
    """
    return to_rule_sets(parse_tables(text, name), name)


def table_rule_sets(table: NftTable) -> tuple[RuleSet, ...]:
    """Return the IPv4 and IPv6 rule sets of an ``inet`` table."""
    listing = ListedTable("inet", table, RuleLocations(lines={}, handles={}))
    return to_rule_sets([listing], f"table inet {table.name}")


def rule_numbers(listing: ListedTable, family: Family) -> dict[tuple[str, str, int], int]:
    """Return each rule's 1-based position in its chain, counting only the rules that apply to ``family``.

    The keys are ``(table, chain, rule handle)``, such as ``("inet meshnet", "nat_out", 12)``.
    """
    sets = {nft_set.name: nft_set for nft_set in listing.table.sets}
    positions: dict[tuple[str, str, int], int] = {}
    for chain in listing.table.chains:
        position = 0
        for index, text in enumerate(chain.rules):
            families, _ = parse_rule(text, sets)
            if family in families:
                position += 1
                handle = listing.locations.handles.get((chain.name, index), 0)
                positions[f"inet {listing.table.name}", chain.name, handle] = position
    return positions


def to_rule_sets(tables: Iterable[ListedTable], name: str) -> tuple[RuleSet, ...]:
    """Convert tables to one rule set per IP family. ``name`` identifies the input in error messages.

    Raises RulesError, listing each table that cannot be simulated.
    """
    tables_by_family: dict[Family, list[Table]] = {}
    problems: list[str] = []
    for listing in tables:
        location = f"{name}: table {listing.family} {listing.table.name}"
        if listing.family not in FAMILIES:
            problems.append(f"{location}: unsupported table family (only inet, ip and ip6 can be simulated)")
            continue
        try:
            for family, table in _split_by_family(listing):
                tables_by_family.setdefault(family, []).append(table)
        except UnknownSyntax as error:
            problems.append(f"{location}: {error}")
    if problems:
        raise RulesError(problems, hint="if the table does not affect your traffic, remove it from the input")
    return tuple(RuleSet(family, tuple(family_tables)) for family, family_tables in sorted(tables_by_family.items()))


def _split_by_family(listing: ListedTable) -> Iterator[tuple[Family, Table]]:
    """Yield ``(family, table)`` for each IP family the table covers, keeping only that family's rules."""
    table = listing.table
    if any("dormant" in extra for extra in table.extras):
        return  # the kernel ignores dormant tables
    sets = {nft_set.name: nft_set for nft_set in table.sets}
    chains_by_family: dict[Family, list[Chain]] = {family: [] for family in FAMILIES[listing.family]}
    for chain in table.chains:
        base, policy = _parse_header(chain)
        parsed_rules = [
            parse_rule(text, sets, line=listing.locations.lines.get((chain.name, index), 0))
            for index, text in enumerate(chain.rules)
        ]
        for family, chains in chains_by_family.items():
            rules = tuple(rule for rule_families, rule in parsed_rules if family in rule_families)
            chains.append(Chain(chain.name, policy, rules, base))
    for family, chains in chains_by_family.items():
        yield family, Table(f"{listing.family} {table.name}", tuple(chains))


def _parse_header(chain: NftChain) -> tuple[BaseChain | None, str]:
    """Parse a base chain's ``type … hook …`` line into ``(BaseChain, policy)``. Other chains give ``(None, "")``.

    Raises UnknownSyntax if the chain type or hook cannot be simulated.
    """
    if not chain.base_declaration:
        return None, ""
    match = CHAIN_HEADER.fullmatch(chain.base_declaration)
    if match is None or match["type"] not in CHAIN_TYPES or match["hook"] not in HOOKS:
        raise UnknownSyntax(f"cannot simulate chain {chain.name}: unsupported type or hook ({chain.base_declaration})")
    chain_type, hook, priority_text, sign, offset, policy = match.groups()
    priority = (
        PRIORITIES[priority_text] if priority_text in PRIORITIES else _parse_numeric_priority(priority_text, chain)
    )
    if sign:  # as in "priority mangle + 1"
        priority += int(f"{sign}{offset}")
    return BaseChain(CHAIN_TYPES[chain_type], hook.upper(), priority), (policy or "accept").upper()


def _parse_numeric_priority(text: str, chain: NftChain) -> int:
    try:
        return -parse_number(text[1:]) if text.startswith("-") else parse_number(text)
    except UnknownSyntax:
        raise UnknownSyntax(f"unknown priority {text} in chain {chain.name}") from None
