"""Check whether two rule sets do the same with every connection, whatever marks, zones and tables they use for it.

This is the search of ``same_packets.py`` for ordinary connections. Each is followed for two packets from its client:
the first decides where it goes, and the second shows whether it stays there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum
from itertools import product
from typing import Any, NamedTuple

from meshnet.core.model.cidr import LOCALHOST, Family, format_address, parse_cidr
from meshnet.core.model.flow import Direction
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.value import replace, value
from meshnet.core.rules.fields import RangeSet
from meshnet.core.rules.packet import ESTABLISHED, ICMP, PROTOCOLS_WITH_PORTS, TCP, UDP
from meshnet.core.rules.ruleset import RuleSet
from meshnet.simulate.results import to_trace
from meshnet.simulate.search import space
from meshnet.simulate.search.region import FIRST_PACKET_STATE, ConntrackState, Region
from meshnet.simulate.search.same_packets import (
    LEFT,
    RIGHT,
    ComparisonResult,
    Difference,
    Exploration,
    Side,
    egress_interfaces,
)
from meshnet.simulate.search.senders import UNMENTIONED_MAC, SenderPod, is_evaluated, sender_values
from meshnet.simulate.search.space import Dimension, MatchedValues
from meshnet.simulate.stack.routing import Routing
from meshnet.simulate.walk import PacketResult, SimulatedNamespace

SPECIAL_CIDRS = {
    4: ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3"),
    6: ("::/16", "fe80::/10", "ff00::/8"),
}
"""Unspecified, loopback, IPv4-mapped, link-local, multicast, reserved and broadcast addresses."""

PING = {4: 8, 6: 128}
MAX_UNKNOWN_MATCHES = 6
LATER_PACKET_STATE = ConntrackState(ESTABLISHED)

Sample = dict[str, Any]


@value
class Scope:
    """What to compare.

    ``host_addresses``: the host's addresses that connections go to. Its other addresses are placeholders.
    ``sender_marks``: the marks, other than 0, that local processes set.
    """

    host_addresses: tuple[int, ...]
    sender_marks: tuple[int, ...] = ()
    compares_source_nat: bool = True


class Fate(Enum):
    DIRECT = "goes directly to its destination"
    LOCAL = "reaches its port on this host"
    TPROXY = "goes to port {port} by TPROXY"
    REDIRECTED = "is redirected to port {port} of this host"
    TRANSLATED = "is sent to {address} port {port} instead"
    MISROUTED = "is routed to this host, but to no proxy"
    REJECTED = "is rejected"
    DROPPED = "is dropped"
    UNDECIDED = "is undecided"


class ConnectionResult(NamedTuple):
    """What happens to a connection. A field is None where it is unchanged or doesn't matter."""

    fate: Fate
    port: int | None = None
    address: int | None = None
    next_hop: tuple[str, int | None] | None = None  # the interface and the gateway
    source: int | None = None
    is_cut_off: bool = False  # later packets don't follow the first

    def describe(self, family: Family, shows_next_hop: bool) -> str:
        address = "" if self.address is None else format_address(family, self.address)
        text = self.fate.value.format(port=self.port, address=address)
        if self.fate is Fate.TPROXY and address:
            text += f", after its destination has changed to {address}"
        if self.next_hop and shows_next_hop:
            interface, gateway = self.next_hop
            text += f" via {interface}" + ("" if gateway is None else f" and {format_address(family, gateway)}")
        if self.source is not None:
            text += f", from {format_address(family, self.source)}"
        if self.is_cut_off:
            text += ", but only its first packet"
        return text


class OutcomeResult(NamedTuple):
    """The result of comparing what two rule sets do with every connection.

    ``is_about_host`` tells whether the example is a connection to the host's own address.
    """

    comparison: ComparisonResult
    is_about_host: bool = False
    translating_sides: frozenset[int] = frozenset()  # those that change a source address which the other side keeps


def compare_outcomes(left: Side, right: Side, scope: Scope) -> OutcomeResult:
    """Compare two sides for all ordinary connections, and return the most ordinary one that differs."""
    directions: tuple[Direction, ...] = ("in", "out")
    searches = [
        _Search(left, right, direction, interface, scope)
        for direction in directions
        for interface in egress_interfaces(left, right)
    ]
    examples = [(*example, search) for search in searches if (example := search.simplest_example())]
    region_count = sum(search.region_count for search in searches)
    translating_sides = frozenset(side for search in searches for side in search.translating_sides)
    if not examples:
        undecided = next((search.undecided for search in searches if search.undecided), "")
        return OutcomeResult(ComparisonResult(None, region_count, undecided), translating_sides=translating_sides)
    _, sample, search = min(examples, key=lambda example: example[0])
    comparison = ComparisonResult(search.describe_difference(sample), region_count)
    is_about_host = sample["destination"] in scope.host_addresses
    return OutcomeResult(comparison, is_about_host, translating_sides)


class _Search(Exploration):
    def __init__(self, left: Side, right: Side, direction: Direction, egress_interface: str, scope: Scope) -> None:
        self._scope = scope
        self.translating_sides: set[int] = set()
        self._special_cidrs = [parse_cidr(text) for text in SPECIAL_CIDRS[left.rules.family]]
        super().__init__(left, right, direction, egress_interface)
        self._opaque_matches = [name for name in self._opaque_matches if name in self._dimensions]
        self._routing = Routing(self._networks[LEFT], self.family)

    def _watch(self, rules: RuleSet, network: NetworkConfig) -> SimulatedNamespace:
        return SenderPod([rules], network, self._tracker)

    def _build_dimensions(self, rule_values: MatchedValues) -> dict[str, Dimension]:
        for bounds in self._address_classes():
            rule_values.field_test("source", RangeSet((bounds,)))
            rule_values.field_test("destination", RangeSet((bounds,)))
        for number in (0, PING[self.family]):
            rule_values.field_test("port", RangeSet(((number, number),)))
        rule_values.field_test("source_port", RangeSet(((0, 0),)))
        dimensions = super()._build_dimensions(rule_values)
        self.undecided = ""  # only the senders' marks are tried, however many the rules distinguish
        evaluated = {name: tokens for name, tokens in rule_values.opaque_matches.items() if is_evaluated(tokens)}
        macs, cgroups = sender_values(evaluated.values())
        fields: dict[str, list[Any]] = {
            "mark": [0],
            "connmark": [0],
            "state": [FIRST_PACKET_STATE],
            "socket": [space.NO_SOCKET],
            "listener": [True],
        }
        if self.direction == "in":
            fields["mac"] = macs
        else:
            fields |= {"mark": [0, *self._scope.sender_marks], "cgroup": cgroups}
        dimensions = {name: dimension for name, dimension in dimensions.items() if name not in evaluated}
        return dimensions | {name: Dimension(name, values) for name, values in fields.items()}

    def _address_classes(self) -> Iterator[tuple[int, int]]:
        """Yield the ranges that decide whether an address is compared, so that no class lies on both sides."""
        yield from ((cidr.network, cidr.last) for cidr in self._special_cidrs)
        yield LOCALHOST[self.family].network, LOCALHOST[self.family].network
        for link in self._networks[LEFT].links:
            for address in link.addresses:
                if address.family == self.family == 4:
                    broadcast = address.number | 0xFFFFFFFF >> address.prefix
                    yield broadcast, broadcast

    def _is_remote(self, address: int) -> bool:
        is_special = any(cidr.contains(self.family, address) for cidr in self._special_cidrs)
        return not is_special and self._routing.address_type(address) == "UNICAST"

    def _initial_regions(self) -> list[Region]:
        def select(**predicates: Callable[[Any], bool]) -> Region:
            return {name: self._dimensions[name].matching_mask(test, test) for name, test in predicates.items()}

        is_host = self._scope.host_addresses.__contains__
        is_localhost = LOCALHOST[self.family].network.__eq__
        is_inbound = self.direction == "in"
        endpoints = [
            select(source=self._is_remote if is_inbound else is_host, destination=is_destination)
            for is_destination in (self._is_remote, is_host)
        ]
        if not is_inbound:
            endpoints.append(select(source=is_localhost, destination=is_localhost))
        icmp = ICMP[self.family]
        protocols = [
            select(protocol=lambda number: number != icmp, port=bool, source_port=bool),
            select(protocol=icmp.__eq__, port=PING[self.family].__eq__),
        ]
        (everything,) = super()._initial_regions()
        regions = (everything | first | second for first, second in product(endpoints, protocols))
        return [region for region in regions if all(region.values())]

    def simplest_example(self) -> tuple[tuple[int, ...], Sample] | None:
        """Return the most ordinary connection that the sides treat differently, after its rank."""
        differing = []
        for sample in self.samples():
            outcomes = self._outcomes(sample)
            if outcomes[LEFT] != outcomes[RIGHT]:
                differing.append((self._rank(sample, outcomes), sample))
        for rank, sample in sorted(differing, key=lambda example: example[0]):
            if self._always_differs(sample):
                return rank, sample
        return None

    def _outcomes(self, sample: Sample) -> list[ConnectionResult]:
        """Return both outcomes as far as they are compared. They are equal if either is unknown."""
        followed = [self._follow(pod, sample) for pod in self._watched_pods]
        for outcome, result in followed:
            if outcome.fate is Fate.UNDECIDED:
                self.undecided = self.undecided or f"{self._to_flow(sample)} {result.reason}"
                return [outcome, outcome]
        outcomes = [outcome for outcome, _ in followed]
        if self._scope.compares_source_nat:
            return outcomes
        untranslated = [outcome._replace(source=None) for outcome in outcomes]
        if untranslated[LEFT] == untranslated[RIGHT] and outcomes[LEFT] != outcomes[RIGHT]:
            self.translating_sides |= {side for side in (LEFT, RIGHT) if outcomes[side].source is not None}
        return untranslated

    def _always_differs(self, sample: Sample) -> bool:
        """Return whether a difference holds whatever the matches that can't be simulated do. If not, say so."""
        self._tracker.pending = [self._region_of(sample) | dict.fromkeys(self._opaque_matches, 0b11)]
        for _ in range(1 << MAX_UNKNOWN_MATCHES):
            outcomes = self._outcomes(self._tracker.start_region(self._tracker.pending.pop()))
            if outcomes[LEFT] == outcomes[RIGHT]:
                break
            if not self._tracker.pending:
                return True
        if not self.undecided:
            name = next(name for name in self._opaque_matches if not self._tracker.has_choice(name))
            self.undecided = f"{self._to_flow(sample)} depends on a match that meshnet cannot simulate: {name}"
        return False

    def _follow(self, pod: SimulatedNamespace, sample: Sample) -> tuple[ConnectionResult, PacketResult]:
        """Return a connection's outcome, and the result of the packet that shows it."""
        pod.source_mac = sample.get("mac")
        first = self._simulate(pod, sample)
        outcome = self._classify(first, sample)
        if first.end not in ("delivered", "left", "forwarded") or sample["protocol"] not in (TCP, UDP):
            return outcome, first
        later = self._send_later_packet(pod, sample, first)
        if later.end == "undecided":
            return ConnectionResult(Fate.UNDECIDED), later
        sock = later.packet.tproxy_socket
        if sample["protocol"] == TCP and first.end == later.end == "delivered" and not (sock and sock.peer is None):
            follows = first.packet.five_tuple() == later.packet.five_tuple()  # so it finds the accepted socket
        else:
            follows = self._classify(later, sample) == outcome
        return (outcome, first) if follows else (outcome._replace(is_cut_off=True), later)

    def _send_later_packet(self, pod: SimulatedNamespace, sample: Sample, first: PacketResult) -> PacketResult:
        """Send the client's next packet, once the server or the proxy has answered."""
        if first.packet.connection is not None:
            first.packet.connection.seen_reply = True
        if sample["protocol"] == TCP and first.end == "delivered":
            sample["socket"] = space.TRANSPARENT_SOCKET if first.packet.tproxy_socket else space.PLAIN_SOCKET
        try:
            return self._inject(pod, sample | {"state": LATER_PACKET_STATE}, is_tracked=True)
        finally:
            sample["socket"] = space.NO_SOCKET

    def _classify(self, result: PacketResult, sample: Sample) -> ConnectionResult:
        packet = result.packet
        ends = {"undecided": Fate.UNDECIDED, "rejected": Fate.REJECTED, "dropped": Fate.DROPPED, "unsent": Fate.DROPPED}
        if result.end in ends:
            return ConnectionResult(ends[result.end])
        source = None if packet.source == sample["source"] else packet.source
        address = None if packet.destination == sample["destination"] else packet.destination
        is_unchanged = address is None and packet.port == sample["port"]
        if result.end != "delivered":
            next_hop = packet.out_interface, packet.route.gateway if packet.route else None
            if is_unchanged:
                return ConnectionResult(Fate.DIRECT, next_hop=next_hop, source=source)
            return ConnectionResult(Fate.TRANSLATED, packet.port, packet.destination, next_hop, source)
        port = packet.tproxy_socket.port if packet.tproxy_socket else packet.port
        if self._watched_pods[LEFT].routing(self.family).is_local(sample["destination"]) and port == sample["port"]:
            if packet.redirected and packet.protocol in PROTOCOLS_WITH_PORTS:
                self._tracker.pin("port")  # the other ports of the region do change
            return ConnectionResult(Fate.LOCAL, source=source)
        if packet.tproxy_socket is not None:
            if port == sample["port"]:
                self._tracker.pin("port")  # --on-port 0 gives each port a different outcome
            return ConnectionResult(Fate.TPROXY, port, None if is_unchanged else packet.destination, source=source)
        return (
            ConnectionResult(Fate.MISROUTED) if is_unchanged else ConnectionResult(Fate.REDIRECTED, port, source=source)
        )

    def _rank(self, sample: Sample, outcomes: list[ConnectionResult]) -> tuple[int, ...]:
        """Put first what a user would look at first: where TCP and UDP to other hosts go."""
        is_about_source = outcomes[LEFT]._replace(source=None) == outcomes[RIGHT]._replace(source=None)
        return (
            is_about_source,
            sample["protocol"] not in (TCP, UDP),
            not self._is_remote(sample["destination"]),
            self.direction == "out",
            *self._complexity(sample),
        )

    def describe_difference(self, sample: Sample) -> Difference:
        self._select(sample)
        sample = self._tracker.sample
        outcomes = self._outcomes(sample)
        left, right = (  # the rules aren't merged here, so that the traces have the user's rule numbers
            to_trace(self._follow(self._watch(side.rules, network), sample)[1], side.proxies)
            for side, network in zip(self._sides, self._networks, strict=True)
        )
        hops = {outcome.next_hop for outcome in outcomes} - {None}
        texts = tuple(outcome.describe(self.family, shows_next_hop=len(hops) > 1) for outcome in outcomes)
        is_forwarded = self.direction == "in" and self._is_remote(sample["destination"])
        flow = replace(self._to_flow(sample), forwarded=is_forwarded, transparent=False)
        conditions = self._extra_conditions(sample)
        if sample.get("mac", UNMENTIONED_MAC) != UNMENTIONED_MAC:
            flow = replace(flow, mac=sample["mac"])
            conditions += (f"from MAC address {flow.mac}",)
        if flow.groups:
            conditions += (f"supplementary group {flow.groups[0]}",)
        return Difference(flow, conditions, left, right, "outcome", texts)


Outcome = ConnectionResult  # deprecated
