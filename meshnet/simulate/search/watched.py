"""Simulator classes that report every test on a packet to a RegionTracker.

The simulated packet is a sample that represents a region, which is a set of packets. ``tracker.split`` narrows the
region to the packets that give the same test result as the sample. ``tracker.pin`` narrows one field to exactly the
sample's value. The packets that are split off get their own sample later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.sockets import HasSocket
from meshnet.core.rules.fields import Field, Values
from meshnet.core.rules.match import Match, PacketTest, Target, Unsure, tests_in_order
from meshnet.core.rules.packet import ICMP, PROTOCOLS_WITH_PORTS, TCP, Connection, Packet, Sock
from meshnet.core.rules.ruleset import Rule, RuleSet
from meshnet.simulate.chains import CompiledRules
from meshnet.simulate.search.region import RegionTracker, is_new, tcp_flags
from meshnet.simulate.search.space import NO_SOCKET, TRANSPARENT_SOCKET, field_name_for_match
from meshnet.simulate.search.watched_routing import WatchedRouting
from meshnet.simulate.stack.conntrack import Connections
from meshnet.simulate.stack.nat import invert_tuple
from meshnet.simulate.stack.routing import Routing
from meshnet.simulate.stack.sockets import UNKNOWN_PROCESS, Sockets
from meshnet.simulate.walk import PacketResult, SimulatedNamespace
from meshnet.simulate.world import SimulatedKernel, conntrack_state


class WatchedSockets(Sockets):
    """Socket lookup that takes its results from the sample.

    The sample's "socket" field is the type of socket that the packet belongs to, if any. Its "listener" field is true
    if a process listens on the TPROXY port.
    """

    def __init__(self, network: NetworkConfig, tracker: RegionTracker) -> None:
        super().__init__(network)
        self._tracker = tracker

    def find(self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int) -> Sock | None:
        self._tracker.pin("socket")
        socket_type = self._tracker.sample.get("socket", NO_SOCKET)
        if socket_type == NO_SOCKET:
            return None
        transparent = socket_type == TRANSPARENT_SOCKET
        return Sock(
            UNKNOWN_PROCESS, family, protocol, address, port, peer=peer, peer_port=peer_port, transparent=transparent
        )

    def find_receiver(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int
    ) -> Sock | None:
        """Return a placeholder listener on ``port``. The addresses are ignored, so the region is not split."""
        del peer, peer_port, address
        return self.assumed_listener(family, protocol, port)

    def find_for_tproxy(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int, proxy: tuple[int, int]
    ) -> Sock | None:
        """Return the socket that TPROXY selects: the connection's socket, else the proxy's listener, else None.

        ``proxy`` is the (address, port) that the TPROXY rule redirects to.
        """
        connected = self.find(family, protocol, peer, peer_port, address, port)
        if connected is not None:
            return connected
        self._tracker.pin("listener")  # the result depends on whether the proxy is listening
        proxy_address, proxy_port = proxy
        if not self._tracker.sample.get("listener", True):
            return None
        return Sock(UNKNOWN_PROCESS, family, protocol, address=proxy_address or None, port=proxy_port, transparent=True)


class WatchedKernel(SimulatedKernel):
    """Builds the packet tests for rules. Each test also splits the current region when it runs."""

    def __init__(
        self,
        network: NetworkConfig,
        family: Family,
        routing: Routing,
        sockets: Sockets,
        connections: Connections,
        tracker: RegionTracker,
    ) -> None:
        self._stateful_match_counts: dict[str, int] = {}  # used to number repeated matches, such as two "-m limit"
        super().__init__(network, family, routing, sockets, connections)
        self._tracker = tracker
        self.is_exhaustive = True
        self.follows_logging = tracker.follows_logging

    def can_use_index(self, packet: Packet) -> bool:
        """Return whether the simulator may save time by skipping the rules for other destination addresses.

        A skipped rule cannot split the region, so all of the region's packets must have the same destination. That is
        the case if they started with one destination, or if DNAT has rewritten them to the same address.
        """
        destination_bits = self._tracker.region.get("destination", 0)  # one bit for each destination in the region
        has_one_destination = destination_bits.bit_count() <= 1
        was_translated = packet.destination != self._tracker.sample.get("destination")
        return has_one_destination or was_translated

    def rule_test(self, rule: Rule) -> PacketTest | None:
        """Return a test that splits the region only on the matches that decide whether the rule applies."""
        test = super().rule_test(rule) if any(map(_has_effect, rule.matches)) else self._all_of(rule.matches)
        if not any(map(_uses_connection_mark, rule.target.parts())):
            return test

        def test_and_split(packet: Packet) -> Any:
            if matched := test is None or test(packet):
                self._tracker.split_on_connection()
            return matched

        return test_and_split

    def _all_of(self, matches: Sequence[Match]) -> PacketTest | None:
        tracker = self._tracker
        tests = tests_in_order(matches, self)
        if len(tests) < 2:
            return tests[0] if tests else None

        def test_all(packet: Packet) -> Any:
            pending_count = len(tracker.pending)
            result: Any = True
            for test in tests:
                matched = test(packet)
                if not matched:
                    if len(tracker.pending) > pending_count:
                        tracker.undo_splits(pending_count)
                        tracker.split_on_failure(tests, packet)
                    return False
                if matched is not True and isinstance(matched, Unsure):
                    result = matched
            return result

        return test_all

    def field_test(self, field: Field, values: Values, negated: bool = False, if_missing: bool = False) -> PacketTest:
        """Return the usual field test, wrapped so that it also splits the region."""
        test = super().field_test(field, values, negated, if_missing)
        if field == "mark":
            return test  # a traced mark splits the region itself
        split = self._field_splitter(field, values)

        def wrapper(packet: Packet) -> Any:
            split(packet)
            return test(packet)

        return wrapper

    def _field_splitter(self, field: Field, values: Values) -> Callable[[Packet], object]:
        """Return a function that splits the region when a packet's ``field`` is tested for ``values``."""
        tracker = self._tracker
        predicate = values.build_test()
        match field:
            case "protocol":
                return tracker.splitter("protocol", values, predicate)
            case "connmark" | "labels":
                return lambda _: tracker.split_on_connection()
            case "groups":
                return lambda packet: tracker.pin("groups") if packet.sender is not None else None
            case "uid" | "gid":
                split = tracker.splitter(field, values, predicate)
                return lambda packet: split(packet) if packet.sender is not None else None
            case "state":
                return self._state_splitter(values, predicate)
            case "flags":  # the TCP flags follow from the state: the first packet is a SYN, and all others are ACKs
                return self._only_for_protocols(
                    (TCP,), tracker.splitter("state", ("flags", values), lambda state: predicate(tcp_flags(state)))
                )
            case "icmp":  # the ICMP type is stored in the port field
                return self._only_for_protocols((ICMP[self.family],), tracker.splitter("port", values, predicate))
            case "port" | "source_port":
                return self._only_for_protocols(
                    PROTOCOLS_WITH_PORTS, self._splitter_unless_rewritten(field, values, predicate)
                )
            case _:
                return self._splitter_unless_rewritten(field, values, predicate)

    def _splitter_unless_rewritten(
        self, field: str, values: Values, predicate: Callable[[Any], bool]
    ) -> Callable[[Packet], object]:
        """Return a function that splits the region on ``field``, unless the field has been rewritten.

        A value written by NAT is the same for the whole region, so there is nothing to split.
        """
        tracker = self._tracker
        split_field = tracker.splitter(field, values, predicate)

        def split(packet: Packet) -> None:
            has_original_value = getattr(packet, field) == tracker.sample.get(field)
            if has_original_value:
                split_field(packet)

        return split

    def _only_for_protocols(
        self, protocol_numbers: Iterable[int], split_field: Callable[[Packet], object]
    ) -> Callable[[Packet], object]:
        """Wrap ``split_field`` so that it runs only for these protocols. The wrapper first splits on the protocol."""
        tracker = self._tracker
        protocols = frozenset(protocol_numbers)
        split_protocol = tracker.splitter("protocol", protocols, protocols.__contains__)

        def wrapper(packet: Packet) -> None:
            split_protocol(packet)
            if packet.protocol in protocols:
                split_field(packet)

        return wrapper

    def _state_splitter(self, values: Values, predicate: Callable[[Any], bool]) -> Callable[[Packet], object]:
        """Return a function that splits the region for a conntrack state match."""
        tracker = self._tracker
        matches_on_nat = bool({"DNAT", "SNAT"} & getattr(values, "states", frozenset()))
        split_state = tracker.splitter("state", values, predicate)

        def split(packet: Packet) -> None:
            if matches_on_nat:  # a rule can change the NAT status, so try each state separately
                tracker.pin("state")
                return
            state, is_reply, _ = conntrack_state(packet)
            sample_state = tracker.sample["state"]
            # Split only once conntrack has given the packet the sample's state. Before that, or after NOTRACK, the
            # match has the same result for the whole region.
            if state == sample_state.name and is_reply == sample_state.is_reply:
                split_state(packet)

        return split

    def custom_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Return the packet test for a match that cannot be simulated, such as ``-m limit``.

        The sample has a boolean field for each such match, so the match is tried once as true and once as false.
        """
        del test
        tracker = self._tracker
        field = field_name_for_match(tokens, self._stateful_match_counts)

        def test_from_sample(_: Packet) -> bool:
            tracker.pin(field)
            return bool(tracker.sample[field]) != negated

        return test_from_sample

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        """Keep ``--on-ip`` as the rule has it, because different addresses can select different listeners."""
        return self.sockets.find_for_tproxy(packet.family, *packet.five_tuple(), (address, port))

    def translate(self, packet: Packet, target: Translate) -> tuple[str, str]:
        """Apply a NAT target.

        If the target has a port range, ports inside it stay unchanged while others are rewritten. Split the region
        between those two cases.
        """
        has_original_port = packet.port == self._tracker.sample["port"]
        if target.base_port is not None:
            self._tracker.pin("port")
        elif target.ports is not None and has_original_port:
            first, last = target.ports
            if first != last:
                cache_key = ("range", first, last)
                self._tracker.split("port", cache_key, lambda port: first <= port <= last)
        result = super().translate(packet, target)
        if packet.connection is not None:
            self._pin_unchanged_fields(packet.connection, target)
        return result

    def _pin_unchanged_fields(self, connection: Connection, target: Translate) -> None:
        """If NAT writes the value that the sample already has, it still changes the rest of the region."""
        _, source, source_port, destination, port = invert_tuple(connection.reply)
        address_field, port_field = ("source", "source_port") if target.changes_source else ("destination", "port")
        written = {"source": source, "source_port": source_port, "destination": destination, "port": port}
        sample = self._tracker.sample
        writes_address = target.addresses or target.kind in ("REDIRECT", "MASQUERADE")
        if writes_address and written[address_field] == sample.get(address_field):
            self._tracker.pin(address_field)
        if target.ports and written[port_field] == sample.get(port_field):
            first, last = target.ports
            self._tracker.split(port_field, ("range", first, last), lambda number: first <= number <= last)


class WatchedPod(SimulatedNamespace):
    """A single-family namespace that reports all rule, route and socket lookups to a RegionTracker."""

    def __init__(self, rules: Iterable[RuleSet], network: NetworkConfig, tracker: RegionTracker) -> None:
        self._tracker = tracker
        super().__init__(rules, network)

    def make_routing(self, network: NetworkConfig, family: Family) -> Routing:
        return WatchedRouting(network, family, self._tracker)

    def make_sockets(self, network: NetworkConfig) -> Sockets:
        return WatchedSockets(network, self._tracker)

    def make_kernel(self, network: NetworkConfig, family: Family, routing: Routing) -> SimulatedKernel:
        return WatchedKernel(network, family, routing, self.sockets, self.connections, self._tracker)

    def translate(self, packet: Packet, rules: CompiledRules) -> PacketResult | None:
        """Apply NAT to the packet."""
        # Only NEW packets go through the nat chains, so they cannot share a region with packets in other states.
        self._tracker.split("state", cache_key="new", predicate=is_new)
        return super().translate(packet, rules)


def _has_effect(match: Match) -> bool:
    return match.has_effect or (isinstance(match, HasSocket) and match.restore_mark)


def _uses_connection_mark(part: Match | Target) -> bool:
    return isinstance(part, Target) and any(field in ("connmark", "labels") for field, _ in part.relevant_values())
