"""Check whether two rule sets treat every packet the same, and find the simplest counterexample if they don't.

The check is exhaustive:

1. Each packet field gets a list of values to try, called its dimension. The most typical value comes first.
2. A region is a set of packets, initially all of them. One sample packet from it runs through both rule sets.
3. Whenever a rule tests the sample, the packets that would give a different result are split off as a new region.
4. The remaining packets behave like the sample. Steps 2 and 3 repeat until no region is left.

A sample is a dict from field name to value. The two rule sets are called the left side and the right side.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Any

from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.flow import Direction, Flow
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.value import value
from meshnet.core.rules.packet import ICMP, PROTOCOLS_WITH_PORTS, TCP, UDP, Packet, Sock
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.rules.trace import Hop, ProxyPorts, Trace
from meshnet.simulate.results import to_trace
from meshnet.simulate.search import space
from meshnet.simulate.search.merge import merge_similar_rules
from meshnet.simulate.search.network_variants import UNMENTIONED_INTERFACE, with_interfaces
from meshnet.simulate.search.region import FIRST_PACKET_STATE, ConntrackState, Region, RegionTracker, tcp_flags
from meshnet.simulate.search.space import Dimension, MatchedValues
from meshnet.simulate.search.traced import SourceAddress, traced_marks
from meshnet.simulate.search.watched import WatchedPod
from meshnet.simulate.walk import PacketResult, SimulatedNamespace

LEFT = 0
RIGHT = 1
REMOTE_ADDRESS: dict[Family, str] = {4: "203.0.113.9", 6: "2001:db8:1::9"}
CLIENT_ADDRESS: dict[Family, str] = {4: "192.0.2.1", 6: "2001:db8::1"}
SPARE_PROTOCOLS = (253, 254, 99)
"""Experimental and private protocol numbers. One of them represents all protocols that no rule mentions."""

TYPICAL_SOURCE_PORTS = (40000,)
TYPICAL_PORTS = (80, 443, 53)


@value
class Side:
    """One side of a comparison: the rules of one address family and the namespace they run in."""

    rules: RuleSet
    network: NetworkConfig
    proxies: ProxyPorts = ProxyPorts()  # only for the words of a trace


@value
class Difference:
    """A packet that the two sides treat differently, with its trace on each side.

    ``conditions`` lists properties of the packet that a Flow cannot express, such as the connection mark. ``summary``
    names the parts of the outcome that differ.
    """

    flow: Flow
    conditions: tuple[str, ...]
    left: Trace
    right: Trace
    summary: str
    outcomes: tuple[str, ...] = ()  # in words, if only outcomes were compared


@value
class ComparisonResult:
    """The difference found, if any, and the number of regions that were checked."""

    difference: Difference | None
    region_count: int
    undecided: str = ""  # why some packets could not be compared, if there is no difference for the others

    @property
    def equal(self) -> bool:
        return self.difference is None


def compare(left: Side, right: Side) -> ComparisonResult:
    """Compare two sides for all inbound and outbound packets."""
    region_count = 0
    undecided = ""
    directions: tuple[Direction, ...] = ("in", "out")
    for direction in directions:
        for interface in egress_interfaces(left, right):
            exploration = Exploration(left, right, direction, interface)
            difference = exploration.run()
            region_count += exploration.region_count
            undecided = undecided or exploration.undecided
            if difference is not None:
                return ComparisonResult(difference, region_count)
    return ComparisonResult(difference=None, region_count=region_count, undecided=undecided)


def matched_values(left: Side, right: Side) -> MatchedValues:
    """Collect the values that appear in either side's rules, ipsets, routes and policy rules."""
    rule_values = MatchedValues((left.rules,), left.network, left.rules.family)
    if right is not left:
        rule_values.add((right.rules,), right.network)
    return rule_values


def egress_interfaces(left: Side, right: Side) -> list[str]:
    """Return the outgoing interfaces to test: eth0, plus those that the rules mention. ``lo`` is left out."""
    rule_values = matched_values(left, right)
    names = [name for name in rule_values.interfaces("out_interface") if name != "lo"]
    if any(values.build_test()("eth0") for values in rule_values.by_field.get("out_interface", ())):
        names.append(UNMENTIONED_INTERFACE)  # otherwise eth0 stands for it
    return list(dict.fromkeys(("eth0", *names)))


class Exploration:
    """An exhaustive comparison of two rule sets, for either inbound or outbound traffic.

    Rules can match on the outgoing interface, so ``egress_interface`` selects which one the default route uses.

    Each rule set is simulated twice. A WatchedPod runs an optimised copy of the rules to search for differences.
    A plain Pod runs the original rules to produce the traces that the user sees.
    """

    follows_logging = False

    def __init__(self, left: Side, right: Side, direction: Direction, egress_interface: str) -> None:
        self.direction = direction
        self.family = left.rules.family
        self.region_count = 0
        self.undecided = ""
        self._sides = (left, right)
        optimised = [Side(self.optimise_rules(side.rules), side.network) for side in self._sides]
        rule_values = matched_values(*optimised)
        self._networks = [with_interfaces(side.network, rule_values, egress_interface) for side in self._sides]
        for network in self._networks:
            rule_values.add((), network)
        # An opaque match, such as "-m limit", has an unpredictable result, so both results are tried.
        self._opaque_matches = list(rule_values.opaque_matches)
        self._dimensions = self._build_dimensions(rule_values)
        self._tracker = RegionTracker(self._dimensions)
        self._tracker.follows_logging = self.follows_logging
        self._watched_pods = [
            self._watch(side.rules, network) for side, network in zip(optimised, self._networks, strict=True)
        ]

    def _watch(self, rules: RuleSet, network: NetworkConfig) -> SimulatedNamespace:
        return WatchedPod([rules], network, self._tracker)

    @cached_property
    def _original_pods(self) -> list[SimulatedNamespace]:
        return [
            SimulatedNamespace([side.rules], network) for side, network in zip(self._sides, self._networks, strict=True)
        ]

    def optimise_rules(self, rules: RuleSet) -> RuleSet:
        """Return an equivalent rule set with similar rules merged, which speeds up the comparison."""
        return merge_similar_rules(rules)

    def states(self, states_in_rules: set[str]) -> list[ConntrackState]:
        """Return the conntrack states to test: the standard ones, plus DNAT and SNAT if the rules mention them."""
        return _conntrack_states(states_in_rules)

    def _build_dimensions(self, rule_values: MatchedValues) -> dict[str, Dimension]:
        """Return the values to test for each packet field, with the most typical value first."""
        family = self.family
        eth0 = self._networks[LEFT].link("eth0")
        pod_address = (eth0.primary_address(family) if eth0 is not None else None) or 0
        _, remote = parse_address(REMOTE_ADDRESS[family])
        _, client = parse_address(CLIENT_ADDRESS[family])
        is_inbound = self.direction == "in"
        common_protocols = [TCP, UDP, ICMP[family]]
        other_protocols = sorted(rule_values.protocols().difference(common_protocols))
        unused_protocol = next(number for number in SPARE_PROTOCOLS if number not in other_protocols)
        marks = rule_values.marks()
        if not rule_values.covers_all_marks:
            self.undecided = "the rules distinguish too many marks to try them all"
        fields: dict[str, list[Any]] = {
            "protocol": [*common_protocols, *other_protocols, unused_protocol],
            "mark": marks,
            "connmark": marks,
            "state": self.states(rule_values.states()),
            "socket": [space.NO_SOCKET, space.PLAIN_SOCKET, space.TRANSPARENT_SOCKET],
        }
        if is_inbound:
            links = [name for name in rule_values.interfaces("in_interface") if name != "lo"]
            fields["in_interface"] = list(dict.fromkeys(("eth0", *links, UNMENTIONED_INTERFACE)))
        else:
            fields["uid"] = rule_values.ids("uid")
            fields["gid"] = rule_values.ids("gid")
            fields["groups"] = [()]  # no supplementary groups
            if "groups" in rule_values.by_field:
                fields["groups"] += [(gid,) for gid in fields["gid"]]
        if rule_values.uses_tproxy:
            fields["listener"] = [True, False]  # whether a process listens on the TPROXY port
        # Try both results of each match that cannot be simulated.
        fields |= {name: [False, True] for name in rule_values.opaque_matches}
        return {
            "source": rule_values.addresses("source", (client,) if is_inbound else (pod_address, client)),
            "destination": rule_values.addresses(
                "destination", (pod_address, remote) if is_inbound else (remote, pod_address)
            ),
            "source_port": rule_values.ports("source_port", TYPICAL_SOURCE_PORTS),
            "port": rule_values.ports("port", TYPICAL_PORTS),
            **{name: Dimension(name, values) for name, values in fields.items()},
        }

    def _initial_regions(self) -> list[Region]:
        return [{name: dimension.all_values_mask for name, dimension in self._dimensions.items()}]

    def samples(self) -> Iterator[dict[str, Any]]:
        """Yield one sample packet per region.

        The caller must simulate each sample before requesting the next, because simulating it discovers new regions.
        """
        tracker = self._tracker
        stack = self._initial_regions()
        while stack:
            yield tracker.start_region(stack.pop())
            self.region_count += 1
            stack += tracker.pending
            tracker.pending = []

    def simulate_left(self, sample: dict[str, Any]) -> PacketResult:
        """Run a sample packet through the left rule set only."""
        return self._simulate(self._watched_pods[LEFT], sample)

    def run(self) -> Difference | None:
        """Return the simplest packet that the two sides treat differently, or None if there is none."""
        simplest: dict[str, Any] = {}
        lowest_score = (len(self._dimensions) + 1, 0)  # higher than any sample can score
        for sample in self.samples():
            results = [self._simulate(pod, sample) for pod in self._watched_pods]
            outcomes = [_outcome(result) for result in results]
            if not self.undecided and (doubt := _doubt(results[LEFT], results[RIGHT])):
                self.undecided = f"{self._to_flow(sample)} {doubt}"
            if outcomes[LEFT] != outcomes[RIGHT] and (score := self._complexity(sample)) < lowest_score:
                simplest = dict(sample)
                lowest_score = score
        return self._build_difference(simplest) if simplest else None

    def _simulate(self, pod: SimulatedNamespace, sample: dict[str, Any]) -> PacketResult:
        """Build the packet that ``sample`` describes and run it through the pod, starting with no connections."""
        pod.reset()
        return self._inject(pod, sample)

    def _inject(self, pod: SimulatedNamespace, sample: dict[str, Any], *, is_tracked: bool = False) -> PacketResult:
        """With ``is_tracked``, the packet belongs to a connection that the pod has seen, and its state isn't forced."""
        state, reply, nat_type = sample["state"]
        protocol = sample["protocol"]
        flags = tcp_flags(sample["state"]) if protocol == TCP else 0
        mark, connection_mark = traced_marks(self._tracker)
        has_ports = protocol in PROTOCOLS_WITH_PORTS
        packet = Packet(
            self.family,
            protocol,
            SourceAddress(sample["source"]),
            sample["source_port"] if has_ports else 0,
            sample["destination"],
            sample["port"],
            flags,
            mark,
        )
        packet.forced_state = "" if is_tracked else state
        packet.reply = reply
        pod.connections.forced_mark = connection_mark
        pod.connections.forced_nat_type = nat_type
        if self.direction == "in":
            return pod.receive(packet, sample["in_interface"])
        return pod.send(packet, self._sending_socket(sample))

    def _sending_socket(self, sample: dict[str, Any]) -> Sock:
        """Return the socket that sends an outbound sample. It is transparent, so it can use any source address."""
        return Sock(
            name="",
            family=self.family,
            protocol=sample["protocol"],
            address=sample["source"],
            port=sample["source_port"],
            transparent=True,
            uid=sample["uid"],
            gid=sample["gid"],
            groups=sample["groups"],
            mark=sample["mark"],
            cgroup=sample.get("cgroup"),
        )

    def _complexity(self, sample: dict[str, Any]) -> tuple[int, int]:
        """Score how unusual a sample is, as (number of atypical fields, sum of ranks). Lower is simpler.

        A value's rank is its index in the field's dimension, where 0 is the most typical value.
        """
        ranks = [dimension.values.index(sample[name]) for name, dimension in self._dimensions.items()]
        return sum(rank > 0 for rank in ranks), sum(ranks)

    def _build_difference(self, sample: dict[str, Any]) -> Difference:
        """Return the Difference for a sample that the two sides treat differently.

        To simplify the example, each field is first reset to its most typical value, as long as the sides still differ.
        """
        for name, dimension in self._dimensions.items():
            simpler = {**sample, name: dimension.values[0]}
            if simpler != sample and self._differs(simpler):
                sample = simpler
        self._select(sample)
        results = [self._simulate(pod, sample) for pod in self._pods_for_tracing(sample)]
        traces = [to_trace(result, side.proxies) for side, result in zip(self._sides, results, strict=True)]
        return Difference(
            self._to_flow(sample),
            self._extra_conditions(sample),
            traces[LEFT],
            traces[RIGHT],
            _summarise_difference(*map(_outcome, results)),
        )

    def _pods_for_tracing(self, sample: dict[str, Any]) -> list[SimulatedNamespace]:
        """Return the left and right pod to use for the traces shown to the user.

        The original pods are preferred, because their rule numbers match the user's rules. However, some samples make
        an assumption, such as "the packet belongs to a socket", and only the watched pods can simulate that.
        """
        has_assumption = (
            sample["socket"] != space.NO_SOCKET
            or not sample.get("listener", True)
            or any(sample[name] for name in self._opaque_matches)  # assumes that a match such as -m limit succeeds
        )
        return list(self._watched_pods) if has_assumption else self._original_pods

    def _select(self, sample: dict[str, Any]) -> None:
        """Start a region that contains only this packet."""
        self._tracker.start_region(self._region_of(sample))

    def _region_of(self, sample: dict[str, Any]) -> Region:
        return {name: 1 << dimension.values.index(sample[name]) for name, dimension in self._dimensions.items()}

    def _differs(self, sample: dict[str, Any]) -> bool:
        """Return whether the two sides treat this one packet differently."""
        self._select(sample)
        outcomes = [_outcome(self._simulate(pod, sample)) for pod in self._watched_pods]
        return outcomes[LEFT] != outcomes[RIGHT]

    def _to_flow(self, sample: dict[str, Any]) -> Flow:
        """Convert a sample to a Flow, the packet description that is shown to the user."""
        names = {TCP: "tcp", UDP: "udp"}
        protocol = names.get(sample["protocol"], "icmp")
        is_outbound = self.direction == "out"
        interface = sample.get("in_interface", "")
        if is_outbound:
            routing = self._original_pods[LEFT].routing(self.family)
            route = routing.find(sample["destination"], source=0, mark=sample["mark"], in_interface="lo")
            interface = "lo" if route is None or route.kind == "local" else route.link
        return Flow(
            self.direction,
            self.family,
            protocol,  # type: ignore[arg-type]
            sample["source"],
            sample["destination"],
            port=sample["port"],
            interface=interface,
            uid=sample["uid"] if is_outbound else None,
            gid=sample["gid"] if is_outbound else None,
            mark=sample["mark"],
            source_port=sample["source_port"],
            groups=sample["groups"] if is_outbound else (),
            state=sample["state"].name,
            transparent=is_outbound,  # lets the sender use any source address
            cgroup=sample.get("cgroup"),
        )

    def _extra_conditions(self, sample: dict[str, Any]) -> tuple[str, ...]:
        """Describe the sample's less common properties for the user, in phrases such as "connection mark 0x1"."""
        state, reply, nat_type = sample["state"]
        conditions = []
        if sample["protocol"] not in (TCP, UDP, *ICMP.values()):
            conditions.append(f"IP protocol {sample['protocol']}")
        if state not in ("NEW", "INVALID", "UNTRACKED") and sample["connmark"]:
            conditions.append(f"connection mark {sample['connmark']:#x}")
        if reply:
            conditions.append("in reply direction")
        if nat_type:
            conditions.append(f"connection translated by {nat_type}")
        if sample["socket"]:
            kind = "a transparent" if sample["socket"] == space.TRANSPARENT_SOCKET else "an ordinary"
            conditions.append(f"belongs to {kind} socket")
        if not sample.get("listener", True):
            conditions.append("no listener on the TPROXY port")
        conditions += [f"assuming {name} matches" for name in self._opaque_matches if sample[name]]
        return tuple(conditions)


def _conntrack_states(states_in_rules: set[str]) -> list[ConntrackState]:
    """Return the conntrack states to test. DNAT and SNAT are included only if a rule mentions them."""
    states = [FIRST_PACKET_STATE, ConntrackState("ESTABLISHED"), ConntrackState("ESTABLISHED", is_reply=True)]
    states += [ConntrackState(name) for name in ("RELATED", "INVALID", "UNTRACKED")]
    for nat_type in ("DNAT", "SNAT"):
        if nat_type in states_in_rules:
            states += [ConntrackState("ESTABLISHED", is_reply, nat_type) for is_reply in (False, True)]
    return states


def _doubt(left: PacketResult, right: PacketResult) -> str:
    """Return why equal outcomes of a packet would not prove that the sides treat it the same, or ""."""
    if left.end == "undecided":
        return left.reason
    effects = [result.packet.unsimulated_effects for result in (left, right)]
    if effects[LEFT] == effects[RIGHT]:
        return ""
    first, second = (", ".join(texts) or "nothing" for texts in effects)
    return f"takes the same path, but with effects that meshnet can't compare: {first} against {second}"


def _outcome(result: PacketResult) -> tuple[Any, ...]:
    """Return the observable effects of a simulated packet, as a tuple in the order of ``OUTCOME_LABELS``.

    If the packet was blocked, the tuple has a single item, such as ("dropped",).
    """
    packet = result.packet
    connection = result.packet.connection
    is_blocked = result.end in ("dropped", "rejected", "unsent")
    if is_blocked:
        return (result.end,)
    sock = packet.tproxy_socket
    socket_state = None if sock is None else (sock.port, sock.peer is not None, sock.address)
    conntrack_entry = connection and (connection.mark, connection.labels, connection.zones, connection.reply)
    last_hop = Hop(*packet.hops[-1]) if result.end == "undecided" and packet.hops else None
    undecided_reason = last_hop and (last_hop.verdict, last_hop.rule and last_hop.rule.target)
    endpoints = (packet.source, packet.source_port, packet.destination, packet.port)
    leaves_pod = result.end in ("left", "forwarded")
    interface = packet.out_interface if leaves_pod else ""
    return result.end, endpoints, interface, packet.mark, socket_state, conntrack_entry, packet.state, undecided_reason


OUTCOME_LABELS = (
    "result",
    "addresses and ports",
    "interface",
    "mark",
    "socket",
    "conntrack entry",
    "conntrack state",
    "last rule",
)


def _summarise_difference(left: tuple[Any, ...], right: tuple[Any, ...]) -> str:
    """Name the parts of two outcomes that differ. If the overall result (the first part) differs, name only that."""
    if left[0] != right[0]:
        return "result"
    return ", ".join(
        label
        for label, left_part, right_part in zip(OUTCOME_LABELS, left, right, strict=False)
        if left_part != right_part
    )
