"""Find the rules of other programs that stop a connection which meshnet sends over lo.

Such packets carry another host's address, or a synthetic one, so they look spoofed. The simulator decides, whatever
form the rule has. A ban that would also stop the connection without meshnet doesn't count, nor does a doubtful drop.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import NamedTuple

from meshnet.core.model.cidr import parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.compound import AnyOf
from meshnet.core.rules.conversation import ConversationTrace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.conntrack import ConnectionField
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.mark import HasMark
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.match import Match
from meshnet.core.rules.ruleset import Rule, Table
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop, Trace
from meshnet.core.rules.walk import ChainWalker, branches
from meshnet.diagnosis.conversations.capture_rules import is_own, of_kind
from meshnet.diagnosis.conversations.system import System
from meshnet.simulate.conversation import simulate_connection

PUBLIC = {4: parse_address("11.22.33.44")[1], 6: parse_address("2a00:1122::3344")[1]}
"""Stands for any host, and is only simulated. Lists of bogons include the addresses for documentation."""
RECEIVING_HOOKS = ("PREROUTING", "INPUT")
MAX_RANGES = 16
MAX_CLIENTS = 200


class LoopedDrop(NamedTuple):
    """A connection, and the trace of its packet that is stopped."""

    flow: Flow
    trace: Trace
    is_first_packet: bool

    @property
    def hop(self) -> Hop:
        return self.trace.hops[-1]


class LoopedTraffic:
    """Simulates the connections over lo in one family, as if every proxy and application listened."""

    def __init__(self, system: System) -> None:
        self.system = system
        self.public = PUBLIC[system.family]
        system.listen((), everywhere=True)

    @cached_property
    def peers(self) -> list[int]:
        """Addresses of other hosts that the routes or other programs' rules may treat differently."""
        system = self.system
        routed = [min(route.destination.network + 9, route.destination.last) for route in system.routes]
        routed = list(filter(system.is_external, routed))
        peers = [self.public]
        for first, last in self._guarded_ranges()[:MAX_RANGES]:
            peers += [address for address in routed if first <= address <= last][:2]
            peers.append(last)
        # The route decides which of this host's addresses the client has.
        for link in list(system.addresses)[:MAX_RANGES]:
            peers += system.neighbours(link)[:1]
        return list(filter(system.is_external, dict.fromkeys(peers)))

    def client_drop(self, flow: Flow, *, is_synthetic: bool = False) -> LoopedDrop | None:
        """Return what stops a local client's connection to its proxy, if the interception is the reason."""
        drop = self._drop(flow)
        if drop is None:
            return None
        if is_synthetic:
            # A firewall may admit only a VPN's networks, while a synthetic address takes the default route.
            if any(self.is_open(self._towards(server, flow)) for server in self._routed_servers):
                return drop
            flow = self._towards(self.public, flow)
        control = _simulate(self._without_meshnet, flow)
        if control.is_complete:
            return drop
        # A host that reaches the internet only through an upstream has no working connection to compare with.
        is_general = flow.destination == self.public and bool(self.system.addresses)
        is_banned = any(_place(hop) == _place(drop.hop) for hop in control.steps[-1].trace.hops[-1:])
        return drop if is_general and drop.hop.hook in RECEIVING_HOOKS and not is_banned else None

    def application_drop(self, flow: Flow) -> LoopedDrop | None:
        """Return what stops a proxy's connection from its client's address, if no client gets through.

        A firewall that admits only some clients to the application does what it is meant to do.
        """
        clients = [self.public]
        drops: dict[object, LoopedDrop] = {}
        for client in clients:  # grows by the clients that each stopping rule may spare
            drop = self._drop(replace(flow, source=client))
            if drop is None:
                return None
            if drops.setdefault(_place(drop.hop), drop) is not drop:
                continue
            matches = self._deciding_matches(drop.hop)
            ranges = (pair for match in of_kind(matches, Address) for pair in match.ranges[:MAX_CLIENTS])
            edges = {edge for first, last in ranges for edge in (first - 1, first, min(first + 1, last), last + 1)}
            others = edges.union(self.peers).difference(clients)
            clients += sorted(filter(self.system.is_external, others))
            if len(clients) > MAX_CLIENTS or any(isinstance(match, InSet | ConnectionField) for match in matches):
                return None
        return next(iter(drops.values()))

    def is_open(self, flow: Flow) -> bool:
        """Return whether a connection would work without meshnet."""
        return _simulate(self._without_meshnet, flow).is_complete

    def _towards(self, server: int, flow: Flow) -> Flow:
        source = self.system.outbound_flow(flow.transport, server, flow.port, flow.uid or 0).source
        return replace(flow, source=source, destination=server)

    @cached_property
    def _routed_servers(self) -> list[int]:
        """One address in each remote network that has a route of its own."""
        system = self.system
        servers = []
        for route in system.routes:
            server = min(route.destination.network + 9, route.destination.last)
            is_remote = system.is_external(server) and not system.is_on_link(server, route.device)
            if route.kind == "unicast" and is_remote and not route.destination.covers_all:
                servers.append(server)
        return servers[:MAX_RANGES]

    def _drop(self, flow: Flow) -> LoopedDrop | None:
        steps = _simulate(self.system, flow).steps
        trace = steps[-1].trace
        if trace.stop is not Stop.RULE or steps[0].trace.end == "left" or trace.assumptions:
            return None
        drop = LoopedDrop(flow, trace, len(steps) == 1)
        return None if _is_meshnets(drop.hop.chain, drop.hop.rule) or self._depends_on_sender(drop) else drop

    def _depends_on_sender(self, drop: LoopedDrop) -> bool:
        """Return whether the verdict may rest on a guess. Of all sockets, only the client's user is known."""
        if drop.hop.hook in RECEIVING_HOOKS:
            return False
        matches = self._deciding_matches(drop.hop)
        if drop.is_first_packet and not drop.flow.transparent:
            return bool(of_kind(matches, InCgroup)) or any(match.field != "uid" for match in of_kind(matches, Owner))
        return any(isinstance(match, Owner | InCgroup | HasMark) for match in matches)

    def _deciding_matches(self, hop: Hop) -> list[Match]:
        """Return the matches of a stopping rule, and of the rules in its table and hook that could avoid it."""
        tables = (table for table in self.system.rules.tables if table.name == hop.table)
        matches: list[Match] = []
        for rule in _foreign_rules(tables, (hop.hook,)):
            is_other_ban = isinstance(rule.target, Drop | Reject) and rule != hop.rule
            if not is_other_ban:
                matches += _all_matches(rule)
        return matches

    def _guarded_ranges(self) -> Ranges:
        """Return the ranges that rules for arriving packets name. Plain bans come last, as there may be thousands."""
        rules = list(map(_all_matches, _foreign_rules(self.system.rules.tables, RECEIVING_HOOKS)))
        rules.sort(key=lambda conditions: not of_kind(conditions, Interface))
        matches = (match for conditions in rules for match in of_kind(conditions, Address))
        ranges = list(dict.fromkeys(pair for match in matches for pair in match.ranges[:MAX_RANGES]))
        # Docker has a rule for each container, and those must not crowd out a VPN's network.
        networks = [(first, last) for first, last in ranges if first < last]
        return tuple(dict.fromkeys((*networks[: MAX_RANGES // 2], *ranges)))

    @cached_property
    def _without_meshnet(self) -> System:
        rules = replace(self.system.rules, tables=tuple(map(_without_own_rules, self.system.rules.tables)))
        system = dataclasses.replace(self.system, rules=rules)
        system.listen((), everywhere=True)
        return system


def _simulate(system: System, flow: Flow) -> ConversationTrace:
    system.pod.tests.clear()  # only a survey reads them
    return simulate_connection(system.pod, flow, None)


def _place(hop: Hop) -> tuple[str, str, Rule | None]:
    return hop.table, hop.chain, hop.rule


def _is_meshnets(chain: str, rule: Rule | None) -> bool:
    """Return whether meshnet wrote a rule. nft doesn't show iptables' comments in a table that both tools use."""
    return chain.startswith(CHAIN_PREFIX) or is_own(rule)


def _foreign_rules(tables: Iterable[Table], hooks: tuple[str, ...]) -> Iterator[Rule]:
    for table in tables:
        for chain in ChainWalker(table).from_hooks(lambda base: base.hook in hooks):
            yield from (rule for rule in chain.rules if not _is_meshnets(chain.name, rule))


def _all_matches(rule: Rule) -> list[Match]:
    """Return a rule's matches, with those in its maps and in its sets of concatenations."""
    matches = [match for conditions, _ in branches(rule) for match in conditions]
    return matches + [match for choice in of_kind(matches, AnyOf) for key in choice.keys for match in key]


def _without_own_rules(table: Table) -> Table:
    chains = []
    for chain in table.chains:
        rules = tuple(rule for rule in chain.rules if not _is_meshnets(chain.name, rule))
        chains.append(replace(chain, rules=rules))
    return replace(table, chains=tuple(chains))
