"""Rule sets and small changes to them: neighbours swapped that don't depend on each other, a rule dropped."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from meshnet.model.cidr import parse_address, parse_cidr
from meshnet.model.host import LOOPBACK_LINK, Address, Host, Link, Route, RoutingRule
from meshnet.model.marks import Mark
from meshnet.model.value import replace
from meshnet.rules.extensions.addresses import Address as AddressMatch
from meshnet.rules.extensions.nat import Translate
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.extensions.tproxy import Tproxy
from meshnet.rules.extensions.verdicts import Accept, Drop, Return
from meshnet.rules.iptables import parse_iptables
from meshnet.rules.ruleset import Rule, RuleSet
from meshnet.simulate.compare import Side
from tests import conformance

if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.rules.match import Match

MARK = 1337
END = (Accept, Drop, Return, Translate, Tproxy)


def goldens() -> list[tuple[str, RuleSet]]:
    found = []
    for path in conformance.files("istio-iptables", "*.golden"):
        if path.exists():
            found.append((path.name, parse_iptables(conformance.golden(path)[4], 4, path.name)))
    return found


def host(**settings: bool) -> Host:
    pod = tuple(Address(family, parse_address(text)[1], 24) for family, text in ((4, "192.0.2.2"), (6, "2001:db8::2")))
    routes = [Route(parse_cidr(block), "eth0") for block in ("0.0.0.0/0", "::/0")]
    routes += [Route(parse_cidr(block), "lo", 133, "local") for block in ("0.0.0.0/0", "::/0")]
    lookups = tuple(RoutingRule(family, 109, 133, Mark(MARK)) for family in (4, 6))
    return Host((LOOPBACK_LINK, Link("eth0", pod, **settings)), tuple(routes), lookups, forwards=(4, 6))


def side(rules: RuleSet) -> Side:
    return Side(rules, host())


def changed(held: RuleSet, table: int, chain: int, rules: tuple[Rule, ...]) -> RuleSet:
    old = held.tables[table]
    chains = list(old.chains)
    chains[chain] = replace(chains[chain], rules=rules)
    tables = list(held.tables)
    tables[table] = replace(old, chains=tuple(chains))
    return replace(held, tables=tuple(tables))


def places(held: RuleSet) -> Iterator[tuple[int, int, int]]:
    for table, found in enumerate(held.tables):
        for chain, inside in enumerate(found.chains):
            for number in range(len(inside.rules)):
                yield table, chain, number


def without(held: RuleSet, table: int, chain: int, number: int) -> RuleSet:
    rules = held.tables[table].chains[chain].rules
    return changed(held, table, chain, rules[:number] + rules[number + 1 :])


def swaps(held: RuleSet) -> Iterator[RuleSet]:
    """Every pair of neighbours that either do the same, or that no packet fits both of."""
    for table, chain, number in places(held):
        rules = held.tables[table].chains[chain].rules
        if number + 1 == len(rules):
            continue
        one, other = rules[number], rules[number + 1]
        if _independent(one, other):
            yield changed(held, table, chain, (*rules[:number], other, one, *rules[number + 2 :]))


def _independent(one: Rule, other: Rule) -> bool:
    if one.target == other.target and isinstance(one.target, END):
        return True
    return any(_disjoint(mine, yours) for mine in one.matches for yours in other.matches)


def _disjoint(mine: Match, yours: Match) -> bool:
    """Whether no packet fits both: two protocols, or ranges of the same port that don't touch."""
    if isinstance(mine, Protocol) and isinstance(yours, Protocol):
        return not (mine.negated or yours.negated) and mine.numbers != yours.numbers
    if isinstance(mine, Port) and isinstance(yours, Port) and mine.end == yours.end != "either":
        apart = all(a[1] < b[0] or b[1] < a[0] for a in mine.spans for b in yours.spans)
        return apart and not (mine.negated or yours.negated)
    return False


def constants(held: RuleSet, seed: random.Random) -> dict[str, list[int]]:
    """Values that occur in a rule set, their neighbours, and some of no meaning."""
    found: dict[str, list[int]] = {"address": [], "port": [80, 443, 53], "id": [0, 1000], "mark": [0, MARK, 1338, 7]}
    for table, chain, number in places(held):
        rule = held.tables[table].chains[chain].rules[number]
        for item in rule.matches:
            if isinstance(item, AddressMatch):
                found["address"] += [number for first, last in item.spans for number in (first, first + 1, last)]
            elif isinstance(item, Port):
                found["port"] += [number for first, last in item.spans for number in (first, last + 1)]
            elif isinstance(item, Owner):
                found["id"] += [number for span in item.spans for number in span]
    found["address"] += [seed.getrandbits(32) for _ in range(3)]
    found["address"] += [parse_address(text)[1] for text in ("192.0.2.2", "192.0.2.1", "127.0.0.1", "203.0.113.9")]
    return found
