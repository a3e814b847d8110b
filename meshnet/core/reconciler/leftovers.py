"""Recognise the rules and routes that istio-iptables leaves outside its own ``ISTIO_`` chains.

They carry no comment or tag, so they are recognised by their exact matches and targets. To avoid false positives, only
tables that istio-iptables has written to are searched.
"""

from __future__ import annotations

from meshnet.core.kernel.netlink.rtnetlink import RoutingState
from meshnet.core.model.cidr import Family, parse_cidr
from meshnet.core.model.marks import FULL_MASK
from meshnet.core.model.names import (
    DNS_PROXY_PORT,
    INBOUND_MARK,
    ISTIO_PREFIX,
    OUTBOUND_MARK,
    PASSTHROUGH6,
    ROUTE_PROTOCOL,
    ROUTE_TABLE,
)
from meshnet.core.model.plan import RoutingEntry
from meshnet.core.model.ports import PortRange
from meshnet.core.model.routing import LocalAddress, PolicyRule
from meshnet.core.render.rewrite import normalise_iptables_rule
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.connmark import HasConnectionMark, RestoreMark, SaveMark, SetConnectionMark
from meshnet.core.rules.extensions.interfaces import Interface, InterfaceDirection
from meshnet.core.rules.extensions.log import Log
from meshnet.core.rules.extensions.mark import HasMark, SetMark
from meshnet.core.rules.extensions.nat import redirect_to
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TCP, UDP
from meshnet.core.rules.extensions.track import Track, zone
from meshnet.core.rules.extensions.verdicts import Continue, Jump, Return
from meshnet.core.rules.iptables.iptables_rule import parse_rule
from meshnet.core.rules.iptables.saved import SavedTable
from meshnet.core.rules.match import Match
from meshnet.core.rules.ruleset import Rule

RESERVED_TABLES = (0, 253, 254, 255)
DIRECTION_BY_HOOK: dict[str, InterfaceDirection] = {"PREROUTING": "in", "OUTPUT": "out"}
DNS_SERVER_PORT_RANGES = ((53, 53),)
DNS_PROXY_PORT_RANGES = ((DNS_PROXY_PORT, DNS_PROXY_PORT),)
TO_LOOPBACK = Interface("out", ("lo",))
NO_OP_RULE = Rule((), Continue())
NFLOG_GROUP = 1337
"""The NFLOG group of the trace rules that istio-iptables adds, including to built-in chains."""


def find_istio_rules(table: SavedTable, family: Family) -> frozenset[tuple[str, str]]:
    """Return (chain, rule text) for each rule that istio-iptables put in this table's built-in chains.

    Jumps to Istio's chains are not included, because their target already identifies them.
    """
    marks = istio_marks(table, family)
    rules = [
        (rule.chain, rule.text, _parse_known_rule(rule.text, family))
        for rule in table.rules
        if rule.chain in DIRECTION_BY_HOOK
    ]
    # Istio adds RETURN rules for the interfaces of guests (VMs or nested containers).
    guest_return_rules = _guest_return_rules([(text, rule) for hook, text, rule in rules if hook == "PREROUTING"])
    has_dns_capture = any(_is_dns_rule(hook, rule) and _uses_dns_proxy_port(rule) for hook, _, rule in rules)
    # An excluded interface has a RETURN rule in both directions.
    inbound_bypassed = {_bypassed_interface(rule, "in") for hook, _, rule in rules if hook == "PREROUTING"}
    outbound_bypassed = {_bypassed_interface(rule, "out") for hook, _, rule in rules if hook == "OUTPUT"}
    excluded_interfaces = {name for name in inbound_bypassed & outbound_bypassed if name}
    return frozenset(
        (hook, text)
        for hook, text, rule in rules
        if _is_mark_rule(hook, rule, marks)
        or _is_trace_rule(rule)
        or (has_dns_capture and _is_dns_rule(hook, rule))
        or _bypassed_interface(rule, DIRECTION_BY_HOOK[hook]) in excluded_interfaces
        or (hook == "PREROUTING" and text in guest_return_rules)
    )


def istio_marks(table: SavedTable, family: Family) -> frozenset[int]:
    """Return the marks that Istio's chains set or match in a table, plus Istio's fixed outbound mark."""
    marks = {OUTBOUND_MARK}
    for saved in table.rules:
        if saved.chain.startswith(ISTIO_PREFIX):
            rule = _parse_known_rule(saved.text, family)
            marks |= {rule.target.number} if isinstance(rule.target, SetMark | SetConnectionMark) else set()
            marks |= {number for match in rule.matches for number in _matched_marks(match)}
    return frozenset(marks)


def find_istio_routing(family: Family, routing: RoutingState, tables: tuple[SavedTable, ...]) -> list[RoutingEntry]:
    """Return the routes, loopback address and policy rules that istio-iptables added."""
    catch_all_routes = [
        route
        for route in routing.routes
        if route.protocol != ROUTE_PROTOCOL  # not added by meshnet
        and (route.kind, route.device, route.gateway) == ("local", "lo", "")
        and route.destination.covers_all
    ]
    has_istio_route = any(route.table == ROUTE_TABLE for route in catch_all_routes)
    policy_rules = _find_policy_rules(family, routing, tables, has_istio_route=has_istio_route)
    table_ids = {ROUTE_TABLE, *(rule.table for rule in policy_rules)}
    routes = [route for route in catch_all_routes if route.table in table_ids]
    has_istio_chains = any(chain.name.startswith(ISTIO_PREFIX) for table in tables for chain in table.chains)
    addresses = _find_loopback_address(routing) if family == 6 and (policy_rules or has_istio_chains) else []
    return [*routes, *addresses, *policy_rules]


def _find_policy_rules(
    family: Family, routing: RoutingState, tables: tuple[SavedTable, ...], *, has_istio_route: bool
) -> list[PolicyRule]:
    """Return the fwmark policy rules that istio-iptables added, including duplicates from repeated runs.

    A rule counts as Istio's in either of these cases:

    - It matches one of Istio's inbound marks.
    - It points to Istio's routing table, and that table still contains Istio's local route (``has_istio_route``).
    """
    fwmark_rules = [
        (rule, rule.mark.number)
        for rule in routing.rules
        if rule.protocol != ROUTE_PROTOCOL and rule.mark and rule.mark.mask == FULL_MASK and _is_plain_fwmark_rule(rule)
    ]
    if not fwmark_rules:
        return []
    chain_marks = {mark for table in tables for mark in istio_marks(table, family)}
    inbound_marks = {INBOUND_MARK, *chain_marks} - {OUTBOUND_MARK}
    return [
        rule for rule, mark in fwmark_rules if mark in inbound_marks or (has_istio_route and rule.table == ROUTE_TABLE)
    ]


def _find_loopback_address(routing: RoutingState) -> list[LocalAddress]:
    """Find the address ::6, which Istio adds to ``lo``. Return [] if the address is missing or belongs to meshnet."""
    address = parse_cidr(PASSTHROUGH6)
    # When meshnet adds this address, it also adds a route to it, tagged with ROUTE_PROTOCOL.
    added_by_meshnet = any(route.destination == address for route in routing.routes if route.protocol == ROUTE_PROTOCOL)
    return [LocalAddress(address)] if str(address) in routing.loopback and not added_by_meshnet else []


def _is_plain_fwmark_rule(rule: PolicyRule) -> bool:
    """Return whether a policy rule has fwmark as its only selector, and points to a custom routing table."""
    has_other_selectors = bool(rule.message)  # only such rules keep their raw netlink message
    return not has_other_selectors and rule.table not in RESERVED_TABLES


def _parse_known_rule(text: str, family: Family) -> Rule:
    """Parse a rule if meshnet or istio-iptables could have generated it. Otherwise return ``NO_OP_RULE``."""
    is_recognised = normalise_iptables_rule(text, family) != ""
    return parse_rule(text, family) if is_recognised else NO_OP_RULE


def _matched_marks(match: Match) -> tuple[int, ...]:
    """Return the packet or connection marks that a match tests for, or () if it isn't an exact mark match."""
    is_exact = isinstance(match, HasMark | HasConnectionMark) and match.mask == FULL_MASK and not match.negated
    return match.numbers if is_exact else ()  # type: ignore[attr-defined]


def _is_mark_rule(hook: str, rule: Rule, marks: frozenset[int]) -> bool:
    """Return whether a rule is one of the four TCP mark rules that istio-iptables adds in TPROXY mode.

    The comments below quote the four rules. ``N`` stands for any value in ``marks``.
    """
    if TCP not in rule.matches:
        return False
    matches = {match for match in rule.matches if match != TCP}
    mark_matches = {match for match in matches if marks.intersection(_matched_marks(match))}
    mark_type = type(next(iter(mark_matches), None))  # HasMark (-m mark) or HasConnectionMark (-m connmark)
    if hook == "PREROUTING":  # -m mark --mark N -j CONNMARK --save-mark
        return isinstance(rule.target, SaveMark) and mark_type is HasMark and matches == mark_matches
    if isinstance(rule.target, SetMark):  # -o lo ! -d LOCALHOST -m owner ... -j MARK --set-mark N
        other_types = {type(match) for match in matches - {TO_LOOPBACK}}
        return (
            rule.target.number in marks
            and TO_LOOPBACK in matches
            and len(matches) == 3
            and other_types == {Address, Owner}
        )
    if isinstance(rule.target, RestoreMark):  # -m connmark --mark N -j CONNMARK --restore-mark
        return mark_type is HasConnectionMark and matches == mark_matches
    # -o lo -m mark --mark N -j RETURN
    return rule.target == Return() and mark_type is HasMark and matches == {*mark_matches, TO_LOOPBACK}


def _is_trace_rule(rule: Rule) -> bool:
    return isinstance(rule.target, Log) and rule.target.group == NFLOG_GROUP


def _uses_dns_proxy_port(rule: Rule) -> bool:
    """Return whether a rule matches on the DNS proxy's port or redirects to it."""
    ports = [match.ranges for match in rule.matches if isinstance(match, Port)]
    return DNS_PROXY_PORT_RANGES in ports or rule.target == redirect_to(PortRange(DNS_PROXY_PORT, DNS_PROXY_PORT))


def _is_dns_rule(hook: str, rule: Rule) -> bool:
    """Return whether a rule is one of the UDP DNS rules that older Istio releases put in built-in chains."""
    port_matches = [match for match in rule.matches if isinstance(match, Port)]
    other_match_types = {type(match) for match in rule.matches if match != UDP} - {Port}
    if (
        UDP not in rule.matches
        or len(port_matches) != 1
        or port_matches[0].ranges not in (DNS_SERVER_PORT_RANGES, DNS_PROXY_PORT_RANGES)
        or port_matches[0].negated
    ):
        return False
    if other_match_types - {Address, Owner}:
        return False
    if isinstance(rule.target, Track):  # Istio keeps DNS traffic in conntrack zones 1 and 2
        return rule.target in (zone(1), zone(2))
    if hook != "OUTPUT" or port_matches[0].side != "destination":
        return False
    if isinstance(rule.target, Return):
        return Owner in other_match_types
    return rule.target == redirect_to(PortRange(DNS_PROXY_PORT, DNS_PROXY_PORT))


def _bypassed_interface(rule: Rule, direction: InterfaceDirection) -> str:
    """Return NAME if the rule is exactly ``-i NAME -j RETURN`` (``-o`` for direction "out"), otherwise ""."""
    if rule.target != Return() or len(rule.matches) != 1:
        return ""
    (match,) = rule.matches
    if isinstance(match, Interface) and match.direction == direction and not match.negated:
        return match.names[0]
    return ""


def _guest_return_rules(rules: list[tuple[str, Rule]]) -> set[str]:
    """Return the text of Istio's RETURN rules for guest (VM or nested container) interfaces.

    ``rules`` is the PREROUTING chain as (text, parsed rule) pairs.
    """
    redirects = [rule for _, rule in rules if rule.target == Jump(f"{ISTIO_PREFIX}REDIRECT")]
    guest_interfaces = {
        name for rule in redirects for match in rule.matches if isinstance(match, Interface) for name in match.names
    }
    if guest_interfaces:
        return {text for text, rule in rules if _bypassed_interface(rule, "in") in guest_interfaces}
    # The guest interfaces are unknown, so take the RETURN rules at the top of the chain, where Istio inserts them.
    leading_returns = set()
    for text, rule in rules:
        if _bypassed_interface(rule, "in"):
            leading_returns.add(text)
        elif not _is_trace_rule(rule):
            break
    return leading_returns
