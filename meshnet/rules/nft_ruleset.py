"""Tables of nftables as rule sets, one for each family, so that packets can walk through them.

A rule that no packet of a family fits, since it asks for the other one's addresses, is no rule of that family: a rule's
number is its place among those that are, as it is with iptables.
"""

from __future__ import annotations

import re

from meshnet.model.errors import RulesError
from meshnet.model.hooks import BaseChain
from meshnet.rules.nft_rule import parse_rule
from meshnet.rules.nftables import ListedTable, RuleLocations, parse_tables
from meshnet.rules.parsing import UnknownSyntax, parse_number
from meshnet.rules.ruleset import Chain, RuleSet, Table

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.model.cidr import Family
    from meshnet.model.hooks import Kind
    from meshnet.model.nft import NftChain, NftTable
    from meshnet.rules.ruleset import Rule

FAMILIES: dict[str, tuple[Family, ...]] = {"inet": (4, 6), "ip": (4,), "ip6": (6,), "arp": ()}
HOOKS = ("prerouting", "input", "forward", "output", "postrouting")
KINDS: dict[str, Kind] = {"filter": "filter", "route": "route", "nat": "nat"}
PRIORITIES = {"raw": -300, "mangle": -150, "dstnat": -100, "filter": 0, "security": 50, "srcnat": 100}
"""nft's names for priorities in the families of IP (its src/rule.c)."""

HEAD = re.compile(r"type (\w+) hook (\w+) priority ([\w-]+)(?: ([+-]) (\d+))?;(?: policy (\w+);)?")


def parse_nftables(text: str, name: str = "rules") -> tuple[RuleSet, ...]:
    """The rule sets of the families that the text has tables of. RulesError for what isn't understood as a whole."""
    return to_rule_sets(parse_tables(text, name), name)


def table_rule_sets(table: NftTable) -> tuple[RuleSet, ...]:
    """The rule sets of a table of family ``inet`` that was rendered or read."""
    return to_rule_sets([ListedTable("inet", table, RuleLocations({}, {}))], f"table inet {table.name}")


def rule_numbers(listed: ListedTable, family: Family) -> dict[tuple[str, str, int], int]:
    """The number of each rule in the rule set of a family, by table, chain and the kernel's handle of it."""
    sets = {item.name: item for item in listed.table.sets}
    found: dict[tuple[str, str, int], int] = {}
    for chain in listed.table.chains:
        last = 0
        for place, text in enumerate(chain.rules):
            if family in parse_rule(text, sets)[0]:
                last += 1
                found[f"inet {listed.table.name}", chain.name, listed.locations.handles.get((chain.name, place), 0)] = (
                    last
                )
    return found


def to_rule_sets(tables: Iterable[ListedTable], name: str) -> tuple[RuleSet, ...]:
    held: dict[Family, list[Table]] = {}
    problems: list[str] = []
    for listed in tables:
        where = f"{name}: table {listed.family} {listed.table.name}"
        if listed.family not in FAMILIES:
            problems.append(f"{where}: only inet, ip and ip6 are followed")
            continue
        try:
            for family, table in _of_families(listed):
                held.setdefault(family, []).append(table)
        except UnknownSyntax as problem:
            problems.append(f"{where}: {problem}")
    if problems:
        raise RulesError(problems, hint="leave the table out, if no packet that you ask about comes there")
    return tuple(RuleSet(family, tuple(found)) for family, found in sorted(held.items()))


def _of_families(listed: ListedTable) -> Iterator[tuple[Family, Table]]:
    table = listed.table
    if any("dormant" in word for word in table.extras):
        return  # the kernel enters none of its chains
    sets = {item.name: item for item in table.sets}
    chains: list[tuple[str, BaseChain | None, str, list[tuple[tuple[Family, ...], Rule]]]] = []
    for chain in table.chains:
        lines = (listed.locations.lines.get((chain.name, place), 0) for place in range(len(chain.rules)))
        rules = [parse_rule(text, sets, line) for text, line in zip(chain.rules, lines, strict=True)]
        chains.append((chain.name, *_base(chain), rules))
    for family in FAMILIES[listed.family]:
        made = tuple(
            Chain(name, policy, tuple(rule for families, rule in rules if family in families), base)
            for name, base, policy, rules in chains
        )
        yield family, Table(f"{listed.family} {table.name}", made)


def _base(chain: NftChain) -> tuple[BaseChain | None, str]:
    """Where a chain is entered and its policy; UnknownSyntax for a place that no packet's way here leads by."""
    if not chain.head:
        return None, ""
    found = HEAD.fullmatch(chain.head)
    if found is None or found[1] not in KINDS or found[2] not in HOOKS:
        raise UnknownSyntax(f"chain {chain.name} is entered where meshnet doesn't follow packets ({chain.head})")
    priority = PRIORITIES[found[3]] if found[3] in PRIORITIES else _priority(found[3], chain)
    if found[4]:
        priority += int(f"{found[4]}{found[5]}")
    return BaseChain(KINDS[found[1]], found[2].upper(), priority), (found[6] or "accept").upper()


def _priority(word: str, chain: NftChain) -> int:
    try:
        return -parse_number(word[1:]) if word.startswith("-") else parse_number(word)
    except UnknownSyntax:
        raise UnknownSyntax(f"chain {chain.name} has a priority that meshnet doesn't know ({word})") from None
