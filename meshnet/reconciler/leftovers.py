"""What an istio-iptables run leaves in built-in chains, where no name of a chain tells whose a rule is.

Known by its exact form, and only in a table that has istio's chains: the marks must be those that these chains use,
and an interface's RETURN must have its counterpart in the other direction, or stand at the head of the chain.
"""

from __future__ import annotations

from meshnet.model.cidr import parse_cidr
from meshnet.model.marks import FULL_MASK
from meshnet.model.names import (
    DNS_PORT,
    INBOUND_MARK,
    ISTIO_PREFIX,
    OUTBOUND_MARK,
    PASSTHROUGH6,
    ROUTE_PROTOCOL,
    ROUTE_TABLE,
)
from meshnet.model.ports import PortRange
from meshnet.model.routing import LOCAL, LocalAddress
from meshnet.render.rewrite import normalise_iptables_rule
from meshnet.rules.extensions.addresses import Address
from meshnet.rules.extensions.connmark import HasConnectionMark, RestoreMark, SaveMark, SetConnectionMark
from meshnet.rules.extensions.interfaces import Interface
from meshnet.rules.extensions.log import Log
from meshnet.rules.extensions.mark import HasMark, SetMark
from meshnet.rules.extensions.nat import redirect_to
from meshnet.rules.extensions.owner import Owner
from meshnet.rules.extensions.ports import Port
from meshnet.rules.extensions.protocol import TCP, UDP
from meshnet.rules.extensions.track import Track, zone
from meshnet.rules.extensions.verdicts import Continue, Jump, Return
from meshnet.rules.iptables_rule import parse_rule
from meshnet.rules.ruleset import Rule

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.rtnetlink import RoutingState
    from meshnet.model.cidr import Family
    from meshnet.model.plan import RoutingEntry
    from meshnet.model.routing import PolicyRule
    from meshnet.rules.extensions.interfaces import InterfaceDirection
    from meshnet.rules.match import Match
    from meshnet.rules.saved import SavedTable

KERNEL = (0, 253, 254, 255)
SIDES: dict[str, InterfaceDirection] = {"PREROUTING": "in", "OUTPUT": "out"}
DNS, DNS_LISTENER = ((53, 53),), ((DNS_PORT, DNS_PORT),)
TO_LOOPBACK = Interface("out", ("lo",))
NOTHING = Rule((), Continue())
NFLOG_GROUP = 1337
"""Where the original's trace logging sends packets; it has such rules in built-in chains too."""


def left_by_istio(table: SavedTable, family: Family) -> frozenset[tuple[str, str]]:
    """Return the rules, as (hook, words), that belong to istio's chains in this table though they lead to none."""
    marks = istio_marks(table, family)
    rules = [(rule.chain, rule.text, _read(rule.text, family)) for rule in table.rules if rule.chain in SIDES]
    guests = _returned_guests([(words, rule) for hook, words, rule in rules if hook == "PREROUTING"])
    dns = any(_about_dns(hook, rule) and _names_dns_listener(rule) for hook, _, rule in rules)
    came, went = ({_returned(rule, side) for at, _, rule in rules if at == hook} for hook, side in SIDES.items())
    excluded = came & went - {""}  # an interface that is excluded is returned both ways
    return frozenset(
        (hook, words)
        for hook, words, rule in rules
        if _keeps_a_mark(hook, rule, marks)
        or _logs(rule)
        or (dns and _about_dns(hook, rule))
        or _returned(rule, SIDES[hook]) in excluded
        or (hook == "PREROUTING" and words in guests)
    )


def istio_marks(table: SavedTable, family: Family) -> frozenset[int]:
    """Return the marks that istio's chains of a table set or look at, and the one of its own-pod calls."""
    found = {OUTBOUND_MARK}
    for saved in table.rules:
        if saved.chain.startswith(ISTIO_PREFIX):
            rule = _read(saved.text, family)
            found |= {rule.target.number} if isinstance(rule.target, SetMark | SetConnectionMark) else set()
            found |= {number for item in rule.matches for number in _marks(item)}
    return frozenset(found)


def left_routing(family: Family, seen: RoutingState, tables: tuple[SavedTable, ...]) -> list[RoutingEntry]:
    """Policy rules and routes for istio's mark, one for each run of the original, and its address on ``lo``.

    They are looked for without its chains too: its own clean-up leaves them. Then a mark other than the usual one is
    known by where it leads: to the usual table, with the route that delivers everything here.
    """
    marked = [
        rule for rule in seen.rules if rule.protocol != ROUTE_PROTOCOL and rule.mark and rule.mark.mask == FULL_MASK
    ]
    marks = {INBOUND_MARK}
    if marked:
        marks = marks.union(*(istio_marks(table, family) for table in tables)) - {OUTBOUND_MARK}
    delivering = [
        route
        for route in seen.routes
        if route.protocol != ROUTE_PROTOCOL
        and (route.kind, route.device, route.gateway) == (LOCAL, "lo", "")
        and route.destination.covers_all
    ]
    usual = any(route.table == ROUTE_TABLE for route in delivering)
    rules = [
        rule
        for rule in marked
        if _only_a_mark(rule) and ((rule.mark and rule.mark.number in marks) or (usual and rule.table == ROUTE_TABLE))
    ]
    numbers = {ROUTE_TABLE, *(rule.table for rule in rules)}
    routes = [route for route in delivering if route.table in numbers]
    istio = family == 6 and (
        bool(rules) or any(chain.name.startswith(ISTIO_PREFIX) for table in tables for chain in table.chains)
    )
    address = parse_cidr(PASSTHROUGH6)
    tagged = any(route.destination == address for route in seen.routes if route.protocol == ROUTE_PROTOCOL)
    addresses = [LocalAddress(address)] if istio and not tagged and str(address) in seen.loopback else []
    return [*routes, *addresses, *rules]


def _only_a_mark(rule: PolicyRule) -> bool:
    return not rule.message and rule.table not in KERNEL


def _read(words: str, family: Family) -> Rule:
    """Return a rule as values; one that does nothing if it has words that the original doesn't write either."""
    return parse_rule(words, family) if normalise_iptables_rule(words, family) else NOTHING


def _marks(match: Match) -> tuple[int, ...]:
    known = isinstance(match, HasMark | HasConnectionMark) and match.mask == FULL_MASK and not match.negated
    return match.numbers if known else ()  # type: ignore[attr-defined]


def _keeps_a_mark(hook: str, rule: Rule, marks: frozenset[int]) -> bool:
    """Whether a rule keeps one of the marks in the connection, or gives it back, or is about own-pod calls."""
    asked = {match for match in rule.matches if match != TCP}
    if len(asked) == len(rule.matches):
        return False
    marked = {match for match in asked if marks.intersection(_marks(match))}
    kind = type(next(iter(marked), None))
    if hook == "PREROUTING":
        return isinstance(rule.target, SaveMark) and kind is HasMark and asked == marked
    if isinstance(rule.target, SetMark):
        others = {type(match) for match in asked - {TO_LOOPBACK}}
        return rule.target.number in marks and TO_LOOPBACK in asked and len(asked) == 3 and others == {Address, Owner}
    if isinstance(rule.target, RestoreMark):
        return kind is HasConnectionMark and asked == marked
    return rule.target == Return() and kind is HasMark and asked == {*marked, TO_LOOPBACK}


def _logs(rule: Rule) -> bool:
    return isinstance(rule.target, Log) and rule.target.group == NFLOG_GROUP


def _names_dns_listener(rule: Rule) -> bool:
    ports = [match.spans for match in rule.matches if isinstance(match, Port)]
    return DNS_LISTENER in ports or rule.target == redirect_to(PortRange(DNS_PORT, DNS_PORT))


def _about_dns(hook: str, rule: Rule) -> bool:
    """Earlier releases had their rules about DNS over UDP in nat's and raw's built-in chains."""
    ports = [match for match in rule.matches if isinstance(match, Port)]
    others = {type(match) for match in rule.matches if match != UDP} - {Port}
    if UDP not in rule.matches or len(ports) != 1 or ports[0].spans not in (DNS, DNS_LISTENER) or ports[0].negated:
        return False
    if isinstance(rule.target, Track):
        return rule.target in (zone(1), zone(2)) and others <= {Address, Owner}
    if hook != "OUTPUT" or ports[0].side != "destination":
        return False
    if isinstance(rule.target, Return):
        return Owner in others and others <= {Address, Owner}
    return rule.target == redirect_to(PortRange(DNS_PORT, DNS_PORT)) and others <= {Address, Owner}


def _returned(rule: Rule, side: InterfaceDirection) -> str:
    """Return the interface that a rule returns packets of, if it does nothing else."""
    if rule.target != Return() or len(rule.matches) != 1:
        return ""
    (match,) = rule.matches
    return match.names[0] if isinstance(match, Interface) and match == Interface(side, match.names) else ""


def _returned_guests(rules: list[tuple[str, Rule]]) -> set[str]:
    """Return guests' returns. Their captures tell which interfaces are guests'.

    With no block to capture there are returns alone: those at the very head, where the original puts them.
    """
    captures = [rule for _, rule in rules if rule.target == Jump(f"{ISTIO_PREFIX}REDIRECT")]
    captured = {
        name for rule in captures for match in rule.matches if isinstance(match, Interface) for name in match.names
    }
    if captured:
        return {words for words, rule in rules if _returned(rule, "in") in captured}
    returns = [words if _returned(rule, "in") else "" for words, rule in rules if not _logs(rule)]
    return set(returns[: returns.index("")] if "" in returns else returns)
