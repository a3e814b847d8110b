"""Keep the proxy's open connections when new rules put them in another conntrack zone, as an upgrade from 0.2.0 does.

Conntrack would take the next segment for a new connection, and NAT would give it another source port. So the entries
are moved. Until then, temporary rules drop the segments that have no entry, and TCP sends them again.
"""

from __future__ import annotations

from functools import cache
from typing import TypeVar

from meshnet.core.compiler.common import TO_ELSEWHERE
from meshnet.core.compiler.draft import OUTPUT_CHAIN, PREROUTING_CHAIN
from meshnet.core.kernel.netlink.conntrack_zones import Flow, Zones, move_entries
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netlink.sockets import read_connections, read_listeners
from meshnet.core.kernel.netns import open_namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.labels import RETURN_PATH
from meshnet.core.model.marks import Mark
from meshnet.core.model.names import ZONE_SIDECAR, ZONE_UPSTREAM
from meshnet.core.model.nft import NftTable
from meshnet.core.model.observed.sockets import Connection, ListeningSocket
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.plan import Plan, TableText
from meshnet.core.model.rule_id import RuleId, find_rule_ids
from meshnet.core.model.value import replace
from meshnet.core.reconciler.conntrack.affected import parsed_rules
from meshnet.core.render.plan import render
from meshnet.core.rules.extensions.connlabel import SetLabel
from meshnet.core.rules.extensions.connmark import HasConnectionMark
from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.protocol import TCP, UDP, Protocol
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.extensions.tcp_flags import NOT_INITIAL_SYN
from meshnet.core.rules.extensions.track import Track
from meshnet.core.rules.extensions.verdicts import Drop, Jump, Return
from meshnet.core.rules.fields import InterfaceNames
from meshnet.core.rules.match import Match
from meshnet.core.rules.program import Program, SpecChain, SpecRule
from meshnet.core.rules.ruleset import Rule

ZONE_RULES = ("raw.out.clash", "raw.out.upstream", "raw.upstream.to-clients", "raw.upstream.zone")
"""The ids of the rules that choose a zone for the proxy's connections start with one of these."""

REPLY_RULES = ("mangle.out.original-source.restore", "mangle.out.return-path.reply", "mangle.out.udp.reply")
"""These rules test the connection mark of the proxy's connections."""

PROXY_ZONE_RULES = "raw.out.capture.zone"
OWN_PROXY_LABEL = "proxy-own"
ANY_MARK = Mark(0, 0)
HOLD_RULE = "mangle.moving"
FAMILIES: tuple[Family, ...] = (4, 6)
NO_ZONES: Zones = (0, 0)

Table = TypeVar("Table", TableText, NftTable)


def changes_zones(old: Plan, new: Plan) -> bool:
    """Return whether connections that both plans serve may be in the wrong zone for the new one."""
    if not _upstream_marks(old) & _upstream_marks(new):
        return False
    was_interrupted = any(rule_id.is_within(HOLD_RULE) for rule_id in find_rule_ids("\n".join(old.rules())))
    return was_interrupted or _outline(old) != _outline(new)


def _outline(plan: Plan) -> set[tuple[str, str]]:
    """Return the zone rules' ids with their interfaces, which are the same in every backend."""
    outline = set()
    for rule in _zone_rules(plan):
        outline.add((rule.comment, ""))
        for match in rule.matches:
            if isinstance(match, Interface):
                outline.update((rule.comment, name) for name in match.names)
    return outline


def holding_plan(plan: Plan) -> Plan:
    """Return the plan with the temporary rules at the top of its mangle chains."""
    holding_rules = _holding_rules(plan)

    def hold(table: Table) -> Table:
        chains = (replace(chain, rules=holding_rules.get(chain.name, ()) + chain.rules) for chain in table.chains)
        return replace(table, chains=tuple(chains))

    tables = tuple(hold(table) if table.table == "mangle" else table for table in plan.tables)
    return replace(plan, tables=tables, nft=tuple(map(hold, plan.nft)))


def _holding_rules(plan: Plan) -> dict[str, tuple[str, ...]]:
    """Return the temporary rules in the syntax of the plan's backend, by chain."""
    without_entry = (TCP, NOT_INITIAL_SYN, in_state("INVALID", "NEW"))
    rules = [SpecRule(RuleId(f"{HOLD_RULE}.tcp"), without_entry, Drop(), origin="")]
    chains = [SpecChain("mangle", OUTPUT_CHAIN, tuple(rules))]
    if any(isinstance(rule.target, Track) and rule.target.reply_zone for rule in _zone_rules(plan)):
        # A server's datagram would start a flow of its own, and be forwarded to the client from then on.
        reply = (UDP, in_state("NEW"), TO_ELSEWHERE, HasSocket(transparent=True))
        rules.append(SpecRule(RuleId(f"{HOLD_RULE}.udp"), reply, Drop(), origin=""))
    chains.append(SpecChain("mangle", PREROUTING_CHAIN, tuple(rules)))
    rendered = render(Program("", (4,), tuple(chains)), "nftables" if plan.nft else "")
    if plan.nft:
        return {chain.name: chain.rules for table in rendered.nft for chain in table.chains}
    return {chain.name: chain.rules for table in rendered.tables for chain in table.chains}


def move_connections(plan: Plan) -> int:
    """Move the proxy's open connections to the zones that the plan gives them. Return how many were lost."""
    rules = _zone_rules(plan)
    targets = (rule.target for rule in parsed_rules(plan, "raw"))
    has_udp_zone = any(isinstance(target, Track) and target.original_zone == ZONE_SIDECAR for target in targets)

    @cache
    def interface_to(family: Family, address: int) -> str:
        route = route_to(family, address)
        if route is None:
            return ""
        return "lo" if route.kind == "local" else route.device

    def zones_for(flow: Flow) -> Zones:
        is_borrowed = interface_to(flow.family, flow.source) != "lo"
        if not is_borrowed or flow.zones[0] not in (0, ZONE_SIDECAR, ZONE_UPSTREAM):
            return flow.zones
        zones = _first_zones(rules, flow.protocol, interface_to(flow.family, flow.destination))
        gets_udp_zone = zones == NO_ZONES and has_udp_zone and flow.protocol in UDP.numbers
        return (ZONE_SIDECAR, 0) if gets_udp_zone else zones

    uses_label = any(rule.target == SetLabel(RETURN_PATH) for rule in parsed_rules(plan, "mangle"))
    label = RETURN_PATH if uses_label else None
    lost = 0
    for mark in _upstream_marks(plan):
        for family in FAMILIES:
            lost += move_entries(family, mark, zones_for, label)
    return lost


def move_own_proxy_flows(old: Plan, new: Plan) -> None:
    """Let the UDP flows of meshnet's proxy keep their ports. They have a zone only while it serves local senders."""
    if not (old.backends and new.backends):
        return
    old_zones = _own_proxy_zones(old)
    new_zones = _own_proxy_zones(new)
    if old_zones == new_zones:
        return
    ports = _own_proxy_udp_ports()

    def zones_for(flow: Flow) -> Zones:
        has_proxy_port = flow.protocol in UDP.numbers and (flow.family, flow.source_port) in ports
        if not has_proxy_port or flow.zones != old_zones:
            return flow.zones
        route = route_to(flow.family, flow.source)
        is_from_this_host = route is not None and route.kind == "local"
        return new_zones if is_from_this_host else flow.zones

    for family in {family for family, _ in ports}:
        move_entries(family, ANY_MARK, zones_for)


def _own_proxy_zones(plan: Plan) -> Zones:
    for rule in parsed_rules(plan, "raw"):
        if rule.id.is_within(PROXY_ZONE_RULES) and rule.id.label == OWN_PROXY_LABEL:
            return (ZONE_SIDECAR, 0)
    return NO_ZONES


def _own_proxy_udp_ports() -> set[tuple[Family, int]]:
    with open_namespace() as namespace:
        sockets: list[ListeningSocket | Connection] = [*read_listeners(namespace).values()]
        sockets += read_connections(namespace, ()).values()
    return {(sock.family, sock.port) for sock in sockets if sock.transport == "udp" and sock.uid == PROXY_ID}


def _first_zones(rules: list[Rule], protocol: int, interface: str) -> Zones:
    """Return the zones that the rules give the first packet of a connection from a borrowed address."""
    targets = [rule.target for rule in rules if all(_matches(match, protocol, interface) for match in rule.matches)]
    if not any(isinstance(target, Jump) for target in targets):
        return NO_ZONES
    for target in targets:
        if isinstance(target, Track):
            return (target.original_zone or 0, target.reply_zone or 0)
        if isinstance(target, Return):
            break
    return NO_ZONES


def _matches(match: Match, protocol: int, interface: str) -> bool:
    match match:
        case Protocol(numbers):
            return protocol in numbers
        case Interface(_, names, negated):
            return InterfaceNames(names).build_test()(interface) != negated
    return True  # the source is borrowed, and the packet is the first


def _zone_rules(plan: Plan) -> list[Rule]:
    return [rule for rule in parsed_rules(plan, "raw") if rule.id.is_within(*ZONE_RULES)]


def _upstream_marks(plan: Plan) -> set[Mark]:
    return {
        Mark(number & match.mask, match.mask)
        for rule in parsed_rules(plan, "mangle")
        if rule.id in REPLY_RULES
        for match in rule.matches
        if isinstance(match, HasConnectionMark)
        for number in match.numbers
    }
