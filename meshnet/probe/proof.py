"""Find the rules that no probe proves: those that could be missing, and every probe would still pass.

A rule's counter can't show that, because a later rule may do the same for every probe. So the simulator repeats each
probe without each rule on its path. A probe that the simulator can't reproduce proves nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, Cidr, Family
from meshnet.core.model.flow import Disposition, Flow
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, IpSet, Link, NetworkConfig
from meshnet.core.model.plan import RoutingEntry
from meshnet.core.model.routing import PolicyRule, Route, unicast_route
from meshnet.core.model.text import MAX_DISPLAY_LENGTH, printable
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.verdicts import Jump
from meshnet.core.rules.match import Match, PacketTest
from meshnet.core.rules.packet import ACK, SYN, TCP, Packet, Sock
from meshnet.core.rules.ruleset import Rule, RuleSet, Table
from meshnet.core.rules.trace import Trace
from meshnet.probe.listen import ListenerConfig
from meshnet.probe.results import ProbeResult, UntouchedRule
from meshnet.simulate.walk import PacketResult, SimulatedNamespace

UNINTERCEPTED = ("direct", "dropped", "rejected")


class _Switch(Match):
    """An extra match that turns its rule off, so that the rules are compiled only once."""

    def __init__(self, family: Family, table: str, chain: str, rule: Rule) -> None:
        self.family = family
        self.table = table
        self.chain = chain
        self.rule = rule
        self.is_on = True
        self._is_inet = table.startswith("inet ")
        own_family = None if self._is_inet else family  # both families share the rules of an inet table
        self.place = (own_family, table, chain, rule.text)

    def build_test(self, _simulator: Any) -> PacketTest:
        return lambda _: self.is_on

    def describe(self) -> UntouchedRule:
        table = self.table.removeprefix("inet ")
        text = f"{self.chain} {self.rule.display_text}"
        text = printable(text, MAX_DISPLAY_LENGTH)
        return UntouchedRule("inet" if self._is_inet else self.family, printable(table), self.rule.id, text)


class _Outcome(NamedTuple):
    """What a probe can observe. ``end`` is "intercepted", "undecided" or one of UNINTERCEPTED."""

    end: str
    port: int = 0
    is_answered: bool = True


class Proof:
    """Collects what the probes prove about the rules for which ``is_own`` holds. The others are left out."""

    def __init__(self, rule_sets: Iterable[RuleSet], is_own: Callable[[Rule], bool]) -> None:
        self._is_own = is_own
        self._switches: list[_Switch] = []
        self._proven: set[_Switch] = set()
        self._rule_sets: list[RuleSet] = []
        for rule_set in rule_sets:
            tables = tuple(self._with_switches(rule_set.family, table) for table in rule_set.tables)
            self._rule_sets.append(replace(rule_set, tables=tables))

    def _with_switches(self, family: Family, table: Table) -> Table:
        """Return a table with only the own rules, each behind a switch, and without a policy that drops."""
        chains = []
        for chain in table.chains:
            rules = []
            for rule in filter(self._is_own, chain.rules):
                switch = _Switch(family, table.name, chain.name, rule)
                self._switches.append(switch)
                rules.append(replace(rule, matches=(*rule.matches, switch)))
            chains.append(replace(chain, rules=tuple(rules), policy=chain.policy and "ACCEPT"))
        return replace(table, chains=tuple(chains))

    def add_rules(self, rule_ids: Collection[tuple[Family, str]]) -> None:
        """Count these rules as proven, and each jump that is the only way to one."""
        jumps = defaultdict(list)
        for switch in self._switches:
            if isinstance(switch.rule.target, Jump):
                jumps[switch.family, switch.table, switch.rule.target.chain].append(switch)
        pending = [switch for switch in self._switches if (switch.family, switch.rule.id) in rule_ids]
        while pending:
            switch = pending.pop()
            self._proven.add(switch)
            callers = jumps.pop((switch.family, switch.table, switch.chain), [])
            if len(callers) == 1:
                pending += callers

    def add_probes(
        self, probes: Mapping[ProbeResult, bool], routing: Collection[RoutingEntry], sets: tuple[IpSet, ...]
    ) -> None:
        """Count the rules that these probes need. Each maps to whether it also needed a reply."""
        namespaces = dict(_with_namespaces([probe.flow for probe in probes], self._rule_sets, routing, sets))
        for probe, has_reply in probes.items():
            self._add_probe(namespaces[probe.flow], probe, has_reply)

    def _add_probe(self, namespace: SimulatedNamespace, probe: ProbeResult, has_reply: bool) -> None:
        outcome, path = _simulate(namespace, probe.flow, has_reply)
        real_end = probe.kind if probe.kind in UNINTERCEPTED else "intercepted"
        if outcome.end != real_end or not outcome.is_answered:
            return  # the simulator can't reproduce this probe
        for switch in path - self._proven:
            switch.is_on = False
            changed, _ = _simulate(namespace, probe.flow, has_reply)
            switch.is_on = True
            if changed != outcome and changed.end != "undecided":
                self._proven.add(switch)

    def unproven(self) -> tuple[UntouchedRule, ...]:
        """Return the other rules. One in an inet table is proven if either family needs it."""
        proven = {switch.place for switch in self._proven}
        by_place = {switch.place: switch.describe() for switch in self._switches if switch.place not in proven}
        return tuple(by_place.values())


def differences_by_design(
    predictions: Mapping[Flow, Disposition],
    compiled: Sequence[RuleSet],
    routing: Collection[RoutingEntry],
    proxies: Sequence[ListenerConfig],
    *,
    with_replies: bool,
) -> Iterator[Flow]:
    """Yield the flows that even the spec's own ``compiled`` rules don't treat as predicted."""
    for flow, namespace in _with_namespaces(predictions, compiled, routing, sets=()):
        outcome, _ = _simulate(namespace, flow, with_replies)
        ends = {outcome.end, *(proxy.name for proxy in proxies if proxy.port == outcome.port)}
        if outcome.end != "undecided" and not (predictions[flow] in ends and outcome.is_answered):
            yield flow


def _with_namespaces(
    flows: Collection[Flow],
    rule_sets: Sequence[RuleSet],
    routing: Collection[RoutingEntry],
    sets: tuple[IpSet, ...],
) -> Iterator[tuple[Flow, SimulatedNamespace]]:
    """Yield each probe's flow with a simulated namespace that routes it as the testbed did."""

    @cache
    def namespace(way_out: str) -> SimulatedNamespace:
        return SimulatedNamespace(rule_sets, replace(_network(flows, way_out, routing), sets=sets))

    main_interface = next((flow.interface for flow in flows if flow.interface != "lo"), "lo")
    for flow in flows:
        if flow.exit:
            yield flow, namespace(flow.exit)
        elif flow.interface == "lo" or flow.forwarded:
            yield flow, namespace(main_interface)
        else:
            yield flow, namespace(flow.interface)


def _simulate(namespace: SimulatedNamespace, flow: Flow, has_reply: bool) -> tuple[_Outcome, set[_Switch]]:
    """Return a probe's outcome, and the rules that it matched."""
    namespace.reset()
    # A marked probe imitates the proxy, which may send from its client's address.
    is_transparent = flow.transparent or bool(flow.mark)
    packet, sender = namespace.build_packet(replace(flow, transparent=is_transparent))
    if sender:
        namespace.sockets.connect(sender)
        result = namespace.send(packet, sender)
    else:
        result = namespace.receive(packet, flow.interface)
    request = namespace.trace(result)
    switches = _switches_on(request)

    is_answered = True
    if has_reply and _gets_reply(flow, packet, result):
        reply = namespace.trace(_reply(namespace, result))
        switches |= _switches_on(reply)
        back_at_sender = "delivered" if sender else "left"
        is_answered = reply.end == back_at_sender and reply.source_port == flow.port
    return _outcome(flow, request, is_answered), switches


def _gets_reply(flow: Flow, packet: Packet, result: PacketResult) -> bool:
    """Return whether anything in the testbed answers a probe."""
    if flow.transport != "tcp" and (packet.tproxy_socket is not None or flow.direction == "in"):
        return False  # a transparent UDP listener is silent
    if result.end == "left":
        return flow.transparent  # a remote host answers only the return path's probes
    return result.end == "delivered"


def _outcome(flow: Flow, request: Trace, is_answered: bool) -> _Outcome:
    if flow.state == "INVALID" and request.disposition != "undecided":
        if flow.direction == "in" and not flow.forwarded:
            gets_through = request.end == "delivered"
        else:
            gets_through = request.disposition == "direct"
        return _Outcome("direct" if gets_through else "dropped")
    if request.disposition in (*UNINTERCEPTED, "undecided"):
        return _Outcome(request.disposition, 0, is_answered)
    return _Outcome("intercepted", request.port, is_answered)


def _switches_on(trace: Trace) -> set[_Switch]:
    """Return the switches of the rules that a packet matched."""
    switches: set[_Switch] = set()
    for hop in trace.hops:
        if hop.rule:
            switches.update(match for match in hop.rule.matches if isinstance(match, _Switch))
    return switches


def _reply(namespace: SimulatedNamespace, result: PacketResult) -> PacketResult:
    request = result.packet
    server = request.family, request.protocol, request.destination, request.port
    flags = SYN | ACK if request.protocol == TCP else 0
    reply = Packet(*server, request.source, request.source_port, flags, 0)
    if result.end == "left":
        return namespace.receive(reply, request.out_interface)
    return namespace.send(reply, Sock("", *server, transparent=True))


def _network(flows: Iterable[Flow], way_out: str, routing: Collection[RoutingEntry]) -> NetworkConfig:
    """Return a host that has the probes' interfaces and local addresses, and routes the rest to ``way_out``."""
    addresses: dict[str, dict[Address, None]] = {way_out: {}, "lo": dict.fromkeys(LOOPBACK_LINK.addresses)}
    for flow in flows:
        addresses.setdefault(flow.interface, {}).update(dict.fromkeys(_local_addresses(flow)))
    # REDIRECT needs an address on the interface, even if no probe is for it.
    spare = tuple(address for name, own in addresses.items() if name != "lo" for address in own)
    families: tuple[Family, ...] = (4, 6)
    links = tuple(Link(name, tuple(own) or spare) for name, own in addresses.items())
    routes = [unicast_route(Cidr(family, 0, 0), way_out) for family in families]
    routes += [entry for entry in routing if isinstance(entry, Route)]
    policy_rules = tuple(entry for entry in routing if isinstance(entry, PolicyRule))
    return NetworkConfig(links, tuple(routes), policy_rules, forwarding_families=families)


def _local_addresses(flow: Flow) -> Iterator[Address]:
    """Yield those addresses of a flow that belong to the host, apart from loopback."""
    numbers = []
    is_borrowed = flow.transparent or (flow.mark and flow.interface == "lo")
    if flow.direction == "out" and not is_borrowed:
        numbers.append(flow.source)
    is_for_host = flow.interface == "lo" or (flow.direction == "in" and not flow.forwarded)
    if is_for_host:
        numbers.append(flow.destination)
    for number in numbers:
        if not LOOPBACK[flow.family].contains(flow.family, number):
            yield Address(flow.family, number, ADDRESS_BITS[flow.family])
