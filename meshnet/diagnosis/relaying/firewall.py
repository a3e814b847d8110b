"""Simulate one family of a namespace without meshnet's rules, for a sender and for the proxy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from meshnet.core.model.cidr import LINK_LOCAL, LOOPBACK, Cidr, Family, enclosing_cidr, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.hooks import BaseChain
from meshnet.core.model.name_policy import Address
from meshnet.core.model.names import CHAIN_PREFIX
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.passed_rules import Effect
from meshnet.core.model.own_proxy import PROXY_ID
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.core.model.value import replace
from meshnet.core.rules.compound import AnyOf
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.reject import Reject
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.unknown import HiddenMatch
from meshnet.core.rules.extensions.verdicts import Drop
from meshnet.core.rules.packet import PROTOCOL_NUMBERS
from meshnet.core.rules.ruleset import Chain, Rule, RuleSet, Table
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop, Trace
from meshnet.diagnosis.conversations.capture_rules import has_target, is_own, of_kind
from meshnet.simulate.classes import FlowClass, RecordingPod, Test, contains, divide, explore
from meshnet.simulate.search.same_packets import REMOTE_ADDRESS
from meshnet.simulate.stack.routing import RouteResult, Routing
from meshnet.simulate.walk import SimulatedNamespace
from meshnet.simulate.world import SimulatedKernel

UNICAST: dict[Family, Ranges] = {4: ((1 << 24, 0xDFFFFFFF),), 6: ((1 << 112, (0xFF << 120) - 1),)}
MAX_STEPS = 600_000
"""Limits the search to a few seconds. A step is about one comparison of an address or a port."""
STEPS_PER_PACKET = 50
RANGES_PER_STEP = 20

NAT_PRIORITY = -100
MAX_EXITS = 8
SENDER_MATCHES = ("cgroup", "mac", "owner")


class TooManyRules(Exception):
    pass


class FirewallVerdict(NamedTuple):
    """What other programs' rules and the routes do with a flow.

    ``link`` is where the proxy would send a flow, or empty. ``hop`` is the rule that has ``effect`` on the sender.
    ``table`` is the routing table that a mark selects.
    """

    link: str = ""
    effect: Effect | None = None
    hop: Hop | None = None
    table: int = 0


class _BoundRouting(Routing):
    """Gives the destination in ``bound`` that route, unless a rule marks the packet."""

    bound: tuple[int, RouteResult] | None = None

    def find(self, destination: int, source: int, mark: int, *others: Any, **options: Any) -> RouteResult | None:
        if self.bound and self.bound[0] == destination and not mark:
            return self.bound[1]
        return super().find(destination, source, mark, *others, **options)


class _UnindexedPod(RecordingPod):
    def make_routing(self, network: NetworkConfig, family: Family) -> Routing:
        return _BoundRouting(network, family)

    def make_kernel(self, network: NetworkConfig, family: Family, routing: Routing) -> SimulatedKernel:
        kernel = super().make_kernel(network, family, routing)
        vars(kernel)["can_use_index"] = lambda _: False  # an index would hide the rules for other addresses
        return kernel


class Firewall:
    """Simulates one address family of a namespace without meshnet's rules.

    The search raises TooManyRules when it has taken MAX_STEPS.
    """

    def __init__(self, rules: RuleSet, network: NetworkConfig, other_family: RuleSet) -> None:
        self.family = rules.family
        self.remote = parse_address(REMOTE_ADDRESS[rules.family])[1]
        self.policy_rules = [rule for rule in network.policy_rules if rule.family == self.family]
        self._rules = RuleSet(self.family, tuple(map(_foreign_part, rules.tables)))
        self._network = replace(network, assume_listeners=True)
        self._routes = [route for route in network.routes if route.family == self.family and route.kind != "local"]
        self._routing = Routing(network, self.family)
        self._pod = _UnindexedPod([self._rules], self._network)
        self._redirecting: dict[int, SimulatedNamespace] = {}
        self._without: dict[str, Firewall] = {}
        self._other_family = other_family
        self._steps = 0

    @cached_property
    def twin(self) -> Firewall:
        """The same namespace in the other family."""
        return Firewall(self._other_family, self._network, self._rules)

    def spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > MAX_STEPS:
            raise TooManyRules

    def without_link(self, link: str) -> Firewall:
        """Return the same rules after an interface has gone down."""
        if link not in self._without:
            routes = tuple(route for route in self._network.routes if route.device != link)
            self._without[link] = Firewall(self._rules, replace(self._network, routes=routes), self._other_family)
        return self._without[link]

    @cached_property
    def matches(self) -> list[object]:
        parts: list[object] = [part for rule in self._rules.rules() for part in (*rule.matches, *rule.target.parts())]
        return parts + [match for part in parts if isinstance(part, AnyOf) for key in part.keys for match in key]

    @cached_property
    def own(self) -> Ranges:
        addresses = (
            address for link in self._network.links for address in link.addresses if address.family == self.family
        )
        ranges = [(address.number, address.number) for address in addresses]
        return merge_ranges([*ranges, *ranges_of([LOOPBACK[self.family]])])

    @cached_property
    def external(self) -> Ranges:
        """The addresses that other hosts can have."""
        subnets = [cidr for link in self._routing.links for cidr in self.subnets(link) if cidr.last - cidr.network > 1]
        edges = [(edge, edge) for cidr in subnets for edge in (cidr.network, cidr.last)]
        return subtract_ranges(UNICAST[self.family], merge_ranges([*self.own, *edges]))

    @cached_property
    def clients(self) -> dict[str, Ranges]:
        """The addresses that are routed through each interface."""
        routable = subtract_ranges(self.external, ranges_of([LINK_LOCAL[self.family]]))
        clients = {}
        for link in self._routing.links.keys() - {"lo"}:
            behind = [route.destination for route in self._routes if (route.device, route.kind) == (link, "unicast")]
            if addresses := divide(routable, ranges_of([*behind, *self.subnets(link)]))[0]:
                clients[link] = addresses
        return dict(sorted(clients.items()))

    def subnets(self, link: str) -> list[Cidr]:
        addresses = self._routing.links[link].addresses if link else ()
        return [enclosing_cidr(own.family, own.number, own.prefix) for own in addresses if own.family == self.family]

    def locate(self, number: int) -> Address:
        if contains(self.own, number):
            return Address(self.family, number, "own")
        return Address(
            self.family, number, "link" if LINK_LOCAL[self.family].contains(self.family, number) else "remote"
        )

    def links_of(self, table: int) -> set[str]:
        return {route.device for route in self._routes if route.table == table}

    def route(self, flow: Flow) -> RouteResult | None:
        """Return the sender's route without a mark, which is the one that the proxy takes."""
        ports = PROTOCOL_NUMBERS[flow.transport], flow.source_port, flow.port
        route = self._routing.find(flow.destination, flow.source, 0, flow.interface or "lo", "", flow.uid or 0, ports)
        return route if route and route.kind in ("unicast", "local") else None

    def classes(self, root: FlowClass) -> Iterator[tuple[FlowClass, FirewallVerdict]]:
        """Divide a sender's flows by their verdicts."""
        verdicts = []

        def simulate(flow: Flow) -> list[Test]:
            self._pod.tests.clear()
            verdicts.append(self._judge(flow))
            tests = [Test((field,), getattr(flow, field), ranges) for field, ranges in self._route_tests]
            tests += self._pod.tests
            self.spend(STEPS_PER_PACKET + sum(1 + len(test.ranges) // RANGES_PER_STEP for test in tests))
            return tests

        return ((flows, verdicts.pop()) for flows in explore(root, simulate, MAX_STEPS) if flows)

    def idle_exits(self, classes: Sequence[FlowClass]) -> Iterator[str]:
        """Yield the interfaces without a default route through which the rules would let these flows out."""
        if not any(contains(flows.destination, self.remote) for flows in classes):
            return
        named = {name for match in of_kind(self.matches, Interface) if match.direction == "out" for name in match.names}
        in_use = {"lo", *(route.device for route in self._routes if route.destination.covers_all)}
        for link in sorted(named - in_use)[:MAX_EXITS]:
            traces = (
                self._walk_by(self._with_source(flows.flow), RouteResult("unicast", link, 0)) for flows in classes
            )
            if all(trace.link == link for trace in traces):
                yield link

    def admits_to_proxy(self, flow: Flow, port: int) -> bool:
        """Return whether the rules may let a flow pass once it is redirected to a port of this host."""
        if port not in self._redirecting:
            redirect = (Rule((), Translate("REDIRECT", ports=(port, port))),)
            hooks = ("PREROUTING", "OUTPUT")
            chains = tuple(Chain(hook, "ACCEPT", redirect, BaseChain("nat", hook, NAT_PRIORITY)) for hook in hooks)
            tables = (*self._rules.tables, Table("redirect", chains))
            self._redirecting[port] = SimulatedNamespace([RuleSet(self.family, tables)], self._network)
        self.spend(STEPS_PER_PACKET)
        trace = self._redirecting[port].walk(self._with_source(flow))
        if trace.stop is not Stop.RULE:
            return True
        # meshnet takes a local sender's packets past the rules against spoofing, which see them as they arrive on lo.
        return flow.direction == "out" and trace.hops[-1].hook in ("PREROUTING", "INPUT")

    def admits_other_family(self, flow: Flow, port: int) -> bool:
        """Like ``admits_to_proxy``, if the same sender connects to a remote address in the other family."""
        twin = self.twin
        sources = twin.clients.get(flow.interface, ()) if flow.interface else ((0, 0),)
        flows = (replace(flow, family=twin.family, source=last, destination=twin.remote) for _, last in sources[-1:])
        return any((flow.interface or twin.route(flow)) and twin.admits_to_proxy(flow, port) for flow in flows)

    @cached_property
    def _route_tests(self) -> list[tuple[str, Ranges]]:
        alike: dict[object, list[Cidr]] = {}
        for route in self._routes:
            alike.setdefault((route.table, route.kind, route.device, route.destination.prefix), []).append(
                route.destination
            )
        lists = [*alike.values(), *([rule.destination] for rule in self.policy_rules if rule.destination)]
        ports = [("port", (rule.ports,)) for rule in self.policy_rules if rule.ports]
        return [*(("destination", ranges_of(cidrs)) for cidrs in lists), *ports]

    def _judge(self, flow: Flow) -> FirewallVerdict:
        route = self.route(flow)
        if route is None:
            return FirewallVerdict()
        verdict = _verdict(self._pod.walk(self._with_source(flow)), route)
        if not verdict.effect:
            return verdict
        for_proxy = _verdict(self._walk_as_proxy(flow, route), route)
        is_alike = (for_proxy.effect, for_proxy.table) == (verdict.effect, verdict.table)
        is_kept = for_proxy.effect == "stops" or (is_alike and not _hides_sender(verdict))
        if not is_kept:
            return verdict
        return FirewallVerdict("" if verdict.effect == "stops" else verdict.link)

    def _walk_as_proxy(self, flow: Flow, route: RouteResult) -> Trace:
        source = route.source or self._routing.select_source(route.link, flow.destination, route.gateway) or 0
        own = Flow(
            "out",
            self.family,
            flow.transport,
            source,
            flow.destination,
            port=flow.port,
            interface="",
            uid=PROXY_ID,
            gid=PROXY_ID,
        )
        return self._walk_by(replace(own, cgroup=""), route)

    def _walk_by(self, flow: Flow, route: RouteResult) -> Trace:
        routing = self._pod.routing(self.family)
        assert isinstance(routing, _BoundRouting)
        routing.bound = flow.destination, route
        try:
            return self._pod.walk(flow)
        finally:
            routing.bound = None

    def _with_source(self, flow: Flow) -> Flow:
        if flow.direction == "in":
            return flow
        return replace(flow, source=self._routing.default_source(flow.destination, 0, flow.uid or 0) or 0)


def ranges_of(cidrs: Iterable[Cidr]) -> Ranges:
    return merge_ranges((cidr.network, cidr.last) for cidr in cidrs)


def _verdict(trace: Trace, route: RouteResult) -> FirewallVerdict:
    link = "lo" if route.kind == "local" else route.link
    if trace.stop is Stop.RULE:
        return FirewallVerdict(link, "stops", trace.hops[-1])
    if trace.stop is Stop.UNDECIDED:
        hop = next((hop for hop in trace.hops[-1:] if hop.table), None)
        return FirewallVerdict(link, "unknown", hop) if hop else FirewallVerdict(link)
    marking = next((hop for hop in trace.hops if hop.rule and trace.mark and hop.mark == trace.mark), None)
    is_rerouted = (trace.link, trace.gateway) != (link, route.gateway) and trace.stop in (
        None,
        Stop.NO_ROUTE,
        Stop.KERNEL,
    )
    if marking and is_rerouted and trace.end != "delivered":
        return (
            FirewallVerdict(link, "reroutes", marking, trace.route_table)
            if trace.link
            else FirewallVerdict(link, "stops", marking)
        )
    return FirewallVerdict(link)


def _hides_sender(verdict: FirewallVerdict) -> bool:
    """Return whether the verdict's rule selects senders, but its listing doesn't say which."""
    matches = verdict.hop.rule.matches if verdict.hop and verdict.hop.rule else ()
    return any(match.name in SENDER_MATCHES for match in of_kind(matches, HiddenMatch))


def _foreign_part(table: Table) -> Table:
    """Leave out meshnet's rules, and NAT, which stops nothing but has most of a node's rules."""
    chains = []
    for chain in table.chains:
        base = table.base_chain_info(chain)
        is_left_out = chain.name.startswith(CHAIN_PREFIX) or table.name == "nat" or (base and base.kind == "nat")
        rules = (
            () if is_left_out else tuple(rule for rule in chain.rules if not (is_own(rule) or has_target(rule, Tproxy)))
        )
        chains.append(replace(chain, rules=tuple(_senders_first(_as_drop(rule)) for rule in rules)))
    return Table(table.name, tuple(chains))


def _as_drop(rule: Rule) -> Rule:
    """Let a rejection drop, so that two chains of equal priority agree if both stop a packet."""
    return replace(rule, target=Drop()) if isinstance(rule.target, Reject) else rule


def _senders_first(rule: Rule) -> Rule:
    """Reorder the matches, so that the addresses in a rule for another sender divide no class."""
    matches = sorted(rule.matches, key=lambda match: not isinstance(match, Interface | Owner))
    return replace(rule, matches=tuple(matches))


Verdict = FirewallVerdict  # deprecated
