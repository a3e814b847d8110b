"""Simulator classes that report every test on a packet to a RegionTracker.

The simulated packet is a sample that represents a region, which is a set of packets. ``tracker.split`` narrows the
region to the packets that give the same test result as the sample. ``tracker.pin`` narrows one field to exactly the
sample's value. This lets ``compare`` simulate only one packet for each group that behaves the same.
"""

from __future__ import annotations

from meshnet.rules.packet import ICMP, PROTOCOLS_WITH_PORTS, TCP, Sock
from meshnet.simulate.routing import LIMITED_BROADCAST, LOCAL_MULTICAST_PREFIX, Routing
from meshnet.simulate.sockets import Sockets
from meshnet.simulate.space import NO_SOCKET, TRANSPARENT_SOCKET, opaque_match_name
from meshnet.simulate.walk import Pod
from meshnet.simulate.watch import FIRST_PACKET_STATE, is_new
from meshnet.simulate.world import World, conntrack_state

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Any

    from meshnet.model.cidr import Family
    from meshnet.model.host import Host
    from meshnet.rules.extensions.nat import Translate
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import PacketTest
    from meshnet.rules.packet import Packet
    from meshnet.rules.ruleset import RuleSet
    from meshnet.simulate.chains import CompiledRules
    from meshnet.simulate.conntrack import Connections
    from meshnet.simulate.routing import RouteResult
    from meshnet.simulate.walk import PacketResult
    from meshnet.simulate.watch import RegionTracker


class WatchedRouting(Routing):
    """Routing that splits the region on every address and mark that it looks up."""

    def __init__(self, host: Host, family: Family, tracker: RegionTracker) -> None:
        super().__init__(host, family)
        self._tracker = tracker
        marks = [lookup.mark for lookup in host.policy_rules if lookup.family == family]
        self._rule_marks = [mark for mark in marks if mark is not None]
        self._last_mark_results: tuple[bool, ...] = ()

    def _matches_same_rules(self, mark: int) -> bool:
        """Return whether ``mark`` matches the same policy rules as the mark in the most recent lookup."""
        return tuple(rule_mark.matches(mark) for rule_mark in self._rule_marks) == self._last_mark_results

    def _split_on_address(self, address: int, key: object, lookup: Callable[[int], Any]) -> None:
        """Split the region by the result of ``lookup``, if ``address`` is the sample's source or destination.

        Any other address was written by NAT and is the same for the whole region. ``key`` identifies the lookup for
        caching.
        """
        for field in ("source", "destination"):
            if self._tracker.sample.get(field) == address:
                result = lookup(address)
                self._tracker.split(field, (key, result), _has_result(lookup, result))

    def find(
        self, destination: int, source: int, mark: int, in_link: str, out_link: str = "", uid: int = 0
    ) -> RouteResult | None:
        find = super().find
        if self._rule_marks:
            self._last_mark_results = tuple(rule_mark.matches(mark) for rule_mark in self._rule_marks)
            self._tracker.split_on_mark(mark, ("route", self._last_mark_results), self._matches_same_rules)
        key = ("route", mark, in_link, out_link)
        self._split_on_address(destination, key, lambda value: find(value, 0, mark, in_link, out_link))
        return find(destination, source, mark, in_link, out_link, uid)

    def address_type(self, address: int, link: str = "") -> str:
        address_type = super().address_type
        self._split_on_address(address, ("kind", link), lambda value: address_type(value, link))
        return address_type(address, link)

    def martian_reason(self, source: int, destination: int) -> str:
        check = super().martian_reason
        # The cache keys contain only the properties that affect the result, because a node has thousands of addresses.
        allows_zero_source = destination == LIMITED_BROADCAST or destination >> 8 == LOCAL_MULTICAST_PREFIX
        source_type = super().address_type(source)
        self._split_on_address(
            source, ("martian source", destination == 0, allows_zero_source), lambda value: check(value, destination)
        )
        self._split_on_address(
            destination, ("martian destination", source == 0, source_type), lambda value: check(source, value)
        )
        return check(source, destination)

    def multicast_route(self, destination: int, link: str, assume_joined: bool) -> RouteResult | None:
        multicast_route = super().multicast_route
        self._split_on_address(
            destination, "multicast route", lambda value: multicast_route(value, link, assume_joined)
        )
        return multicast_route(destination, link, assume_joined)

    def is_multicast(self, address: int) -> bool:
        is_multicast = super().is_multicast
        self._split_on_address(address, "multicast", is_multicast)
        return is_multicast(address)

    def is_loopback(self, address: int) -> bool:
        is_loopback = super().is_loopback
        self._split_on_address(address, "loopback", is_loopback)
        return is_loopback(address)


class WatchedSockets(Sockets):
    """Socket lookup whose results are dictated by the sample's "socket" and "listener" fields."""

    def __init__(self, host: Host, tracker: RegionTracker) -> None:
        super().__init__(host)
        self._tracker = tracker

    def find(self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int) -> Sock | None:
        self._tracker.pin("socket")
        kind = self._tracker.sample.get("socket", NO_SOCKET)
        if kind == NO_SOCKET:
            return None
        transparent = kind == TRANSPARENT_SOCKET
        return Sock("", family, protocol, address, port, peer=peer, peer_port=peer_port, transparent=transparent)

    def find_receiver(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int
    ) -> Sock | None:
        del peer, peer_port, address
        return self.assumed_listener(family, protocol, port)

    def find_for_tproxy(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int, proxy: tuple[int, int]
    ) -> Sock | None:
        connected = self.find(family, protocol, peer, peer_port, address, port)
        if connected is not None:
            return connected
        self._tracker.pin("listener")
        _, proxy_port = proxy
        has_listener = self._tracker.sample.get("listener", True)
        return Sock("", family, protocol, None, proxy_port, transparent=True) if has_listener else None


class WatchedWorld(World):
    """A World that splits the region on every match that a rule evaluates."""

    def __init__(
        self,
        host: Host,
        family: Family,
        routing: Routing,
        sockets: Sockets,
        connections: Connections,
        tracker: RegionTracker,
    ) -> None:
        self._counts: dict[str, int] = {}
        super().__init__(host, family, routing, sockets, connections)
        self._tracker = tracker

    def can_use_index(self, packet: Packet) -> bool:
        """Return whether a chain may use its destination index to skip rules.

        Skipped rules cannot split the region. That is only safe if the region has a single destination class, or if NAT
        has already replaced the destination.
        """
        classes = self._tracker.region.get("destination", 0)
        return classes.bit_count() <= 1 or packet.destination != self._tracker.sample.get("destination")

    def field_test(self, field: Field, values: Values, negated: bool = False, absent: bool = False) -> PacketTest:
        """Return the usual field test, wrapped so that it also splits the region."""
        test, split = super().field_test(field, values, negated, absent), self._field_splitter(field, values)

        def wrapper(packet: Packet) -> Any:
            split(packet)
            return test(packet)

        return wrapper

    def _field_splitter(self, field: Field, values: Values) -> Callable[[Packet], object]:
        """Return a function that splits the region when a packet's ``field`` is tested for ``values``."""
        tracker, matches = self._tracker, values.build_test()
        match field:
            case "protocol":
                return lambda _: tracker.split("protocol", values, matches)
            case "mark":
                return lambda packet: tracker.split_on_mark(packet.mark, values, matches)
            case "connmark":
                return lambda _: tracker.split_on_connection_mark()
            case "groups":
                return lambda packet: tracker.pin("groups") if packet.sender is not None else None
            case "uid" | "gid":
                return lambda packet: tracker.split(field, values, matches) if packet.sender is not None else None
            case "state":
                return self._state_splitter(values, matches)
            case "flags":
                return self._only_for_protocols(
                    (TCP,), lambda _: tracker.split("state", "first", lambda state: state == FIRST_PACKET_STATE)
                )
            case "icmp":
                return self._only_for_protocols((ICMP[self.family],), lambda _: tracker.split("port", values, matches))
            case "port" | "source_port":
                return self._only_for_protocols(
                    PROTOCOLS_WITH_PORTS, self._unmodified_field_splitter(field, values, matches)
                )
            case _:
                return self._unmodified_field_splitter(field, values, matches)

    def _unmodified_field_splitter(
        self, field: str, values: Values, matches: Callable[[Any], bool]
    ) -> Callable[[Packet], object]:
        """Return a function that splits the region on ``field``, unless the field has been rewritten.

        A value written by NAT is the same for the whole region, so there is nothing to split.
        """
        tracker = self._tracker
        return lambda packet: (
            tracker.split(field, values, matches) if getattr(packet, field) == tracker.sample.get(field) else None
        )

    def _only_for_protocols(
        self, numbers: Iterable[int], split: Callable[[Packet], object]
    ) -> Callable[[Packet], object]:
        """Wrap ``split`` so that it splits on the protocol first, and runs only for the given protocol numbers."""
        tracker, protocols = self._tracker, frozenset(numbers)

        def wrapper(packet: Packet) -> None:
            tracker.split("protocol", protocols, protocols.__contains__)
            if packet.protocol in protocols:
                split(packet)

        return wrapper

    def _state_splitter(self, values: Values, matches: Callable[[Any], bool]) -> Callable[[Packet], object]:
        """Return a function that splits the region for a conntrack state match."""
        tracker = self._tracker
        nat_states = {"DNAT", "SNAT"} & getattr(values, "states", frozenset())

        def split(packet: Packet) -> None:
            if nat_states:
                tracker.pin("state")
                return
            state, is_reply, _ = conntrack_state(packet)
            sample_state, sample_is_reply, _ = tracker.sample["state"]
            # The sample's state is irrelevant if conntrack hasn't run yet or a rule such as NOTRACK overrode it.
            if (state, is_reply) == (sample_state, sample_is_reply):
                tracker.split("state", values, matches)

        return split

    def opaque_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Return a test for a match that cannot be simulated, taking its result from the sample.

        Both results are explored, and both rule sets get the same result for the same packet.
        """
        del test
        tracker, name = self._tracker, opaque_match_name(tokens, self._counts)

        def test_from_sample(_: Packet) -> bool:
            tracker.pin(name)
            return bool(tracker.sample[name]) != negated

        return test_from_sample

    def translate(self, packet: Packet, target: Translate) -> tuple[str, str]:
        """Apply a NAT target. For a port range, split the region first, because NAT keeps ports that are in range."""
        ports = target.ports
        if ports is not None and ports[0] != ports[1] and packet.port == self._tracker.sample["port"]:
            first, last = ports
            self._tracker.split("port", ("range", first, last), lambda port: first <= port <= last)
        return super().translate(packet, target)


class WatchedPod(Pod):
    """A single-family Pod that reports all rule, route and socket lookups to a RegionTracker."""

    def __init__(self, rules: Iterable[RuleSet], host: Host, tracker: RegionTracker) -> None:
        self._tracker = tracker
        super().__init__(rules, host)

    def make_routing(self, host: Host, family: Family) -> Routing:
        return WatchedRouting(host, family, self._tracker)

    def make_sockets(self, host: Host) -> Sockets:
        return WatchedSockets(host, self._tracker)

    def make_world(self, host: Host, family: Family, routing: Routing) -> World:
        return WatchedWorld(host, family, routing, self.sockets, self.connections, self._tracker)

    def translate(self, packet: Packet, rules: CompiledRules) -> PacketResult | None:
        self._tracker.split("state", "nat", is_new)
        return super().translate(packet, rules)


def _has_result(lookup: Callable[[int], Any], expected: Any) -> Callable[[int], bool]:
    """Return a predicate that tests whether ``lookup`` returns ``expected`` for an address."""
    return lambda address: bool(lookup(address) == expected)
