"""Find a connection that one namespace intercepts and another doesn't, or intercepts in another way.

``same_interception.py`` tries every packet, whatever its mark and state. This search tries only those that a pod
really sees, and cares only about interception. So a pod may translate or mark the traffic that stays direct.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from meshnet.core.model.cidr import LOOPBACK
from meshnet.core.model.flow import Direction, Flow
from meshnet.core.model.names import matches_interface
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.core.rules.fields import RangeSet
from meshnet.core.rules.packet import ESTABLISHED, TCP, UDP
from meshnet.core.rules.ruleset import Rule
from meshnet.core.rules.stops import Stop
from meshnet.core.rules.trace import Hop
from meshnet.simulate.search.region import FIRST_PACKET_STATE, ConntrackState, Region
from meshnet.simulate.search.same_packets import Exploration, Side, egress_interfaces
from meshnet.simulate.search.space import NO_SOCKET, Dimension, MatchedValues
from meshnet.simulate.walk import PacketResult, SimulatedNamespace

MAX_PACKET_CLASSES = 20_000
"""A pod can write rules that double the number of classes with each line."""

FIRST_CLIENT_PORT = 32768
CLIENT_PORTS = RangeSet(((FIRST_CLIENT_PORT, 65535),))
REPLY_STATE = ConntrackState(ESTABLISHED, is_reply=True)

Sample = dict[str, Any]


class Undecided(Exception):
    """No difference is certain, but some packets can't be simulated. The message says why."""


class Diversion(NamedTuple):
    """A packet that the second side treats differently, what happens to it there, and the rules that it matches.

    ``is_cured_by`` tells whether another version of that side treats the packet like the first side.
    """

    flow: Flow
    symptom: str
    hops: tuple[Hop, ...]
    is_cured_by: Callable[[Side], bool]


def find_diversion(spec: Spec, expected: Side, actual: Side, *, tries_own_pod: bool = True) -> Diversion | None:
    """Return the first difference, or None. Raises Undecided. The proxy's ports are those of ``expected``.

    Without ``tries_own_pod``, connections between the pod's own processes are left out.
    """
    directions: tuple[Direction, ...] = ("out", "in")
    doubt = ""
    count = 0
    for interface in egress_interfaces(expected, actual):
        for direction in directions:
            search = _Search(spec, (expected, actual), direction, interface, tries_own_pod)
            for sample in search.samples():
                count += 1
                if count > MAX_PACKET_CLASSES:
                    raise Undecided(f"the rules distinguish more than {MAX_PACKET_CLASSES:,} kinds of packet")
                try:
                    if diversion := search.compare(sample):
                        return diversion
                except Undecided as error:
                    doubt = doubt or str(error)
    if doubt:
        raise Undecided(doubt)
    return None


class _Search(Exploration):
    def __init__(
        self, spec: Spec, sides: tuple[Side, Side], direction: Direction, interface: str, tries_own_pod: bool
    ) -> None:
        super().__init__(*sides, direction, interface)
        self._spec = spec
        self._tries_own_pod = tries_own_pod

    def states(self, states_in_rules: set[str]) -> list[ConntrackState]:
        del states_in_rules
        return [FIRST_PACKET_STATE, REPLY_STATE]

    def _build_dimensions(self, rule_values: MatchedValues) -> dict[str, Dimension]:
        """One port stands for all that the rules treat alike. Without this split, none might be a client's."""
        rule_values.field_test("source_port", CLIENT_PORTS)
        rule_values.field_test("port", CLIENT_PORTS)
        return super()._build_dimensions(rule_values)

    def _initial_regions(self) -> list[Region]:
        """Return the kinds of packet to try. The last comes first."""
        return [region for region in self._regions() if all(region.values())][::-1]

    def _regions(self) -> Iterator[Region]:
        spec = self._spec

        def is_client(address: int) -> bool:
            return self._is_unicast(address) and not self._is_local(address)

        def is_served_address(address: int) -> bool:
            return self._is_local(address) and not LOOPBACK[self.family].contains(self.family, address)

        def is_proxy_mark(mark: int) -> bool:
            return mark == spec.marks.inbound_mark.number

        def is_socket_mark(mark: int) -> bool:
            return mark == spec.sidecar.mark or not mark & spec.marks.mask

        def is_served(port: int) -> bool:
            """A rule for a port that is excluded outbound is meant for that traffic, and not for a local server."""
            return not any(ports.covers(port) for ports in spec.outbound.exclude_ports)

        def is_client_port(port: int) -> bool:
            return port >= FIRST_CLIENT_PORT

        first = {"state": FIRST_PACKET_STATE.__eq__, "connmark": _is_zero}
        if self.direction == "in":
            yield self._region(**first, mark=_is_zero, source=is_client, destination=is_served_address)
            yield self._region(**first, mark=_is_zero, source=is_client, destination=is_client)
            return
        destination = self._is_unicast if self._tries_own_pod else is_client
        yield self._region(**first, mark=is_socket_mark, source=self._is_local, destination=destination)
        if not (spec.inbound.active and spec.inbound.original_source):
            return
        # The proxy connects to the application from its client's address, and the replies must come back to it.
        yield self._region(
            **first,
            protocol=TCP.__eq__,
            mark=is_proxy_mark,
            uid=lambda uid: uid in spec.sidecar.uids or not spec.sidecar.uids,
            source=is_client,
            source_port=is_client_port,
            destination=self._is_own_address,
            port=is_served,
        )
        yield self._region(
            state=REPLY_STATE.__eq__,
            protocol=TCP.__eq__,
            mark=_is_zero,
            connmark=is_proxy_mark,
            source=self._is_own_address,
            source_port=is_served,
            destination=is_client,
            port=is_client_port,
        )

    def _region(self, **predicates: Callable[[Any], bool]) -> Region:
        """Return the TCP and UDP packets that meet the conditions, while the proxy listens."""
        usual = {"protocol": (TCP, UDP).__contains__, "socket": NO_SOCKET.__eq__, "listener": bool}
        (region,) = super()._initial_regions()
        for name, predicate in (usual | predicates).items():
            if name in region:
                region[name] = self._dimensions[name].matching_mask(predicate, predicate)
        return region

    def _is_local(self, address: int) -> bool:
        return self._original_pods[0].routing(self.family).is_local(address)

    def _is_unicast(self, address: int) -> bool:
        return address != 0 and not self._original_pods[0].routing(self.family).is_multicast(address)

    def _is_own_address(self, address: int) -> bool:
        addresses = (own for link in self._networks[0].links if link.name != "lo" for own in link.addresses)
        return (self.family, address) in {(own.family, own.number) for own in addresses}

    def compare(self, sample: Sample) -> Diversion | None:
        """Return how the sides differ for a sample and its region, or None. Raises Undecided."""
        expected, actual = (self._simulate(pod, sample) for pod in self._watched_pods)
        for result in (expected, actual):
            if result.end == "undecided":
                raise Undecided(f"{self._to_flow(sample)} {result.reason}")
        symptom = self._describe_difference(sample, expected, actual)
        if not symptom:
            return None
        if assumed := [name for name in self._opaque_matches if self._tracker.region[name].bit_count() == 1]:
            raise Undecided(f"cannot simulate the match {assumed[0]}")

        def is_cured_by(side: Side) -> bool:
            network = replace(side.network, links=self._networks[1].links)
            result = self._simulate(SimulatedNamespace([side.rules], network), sample)
            return not self._describe_difference(sample, expected, result)

        hops = self._simulate(self._original_pods[1], sample).packet.hops  # the watched pods have merged rules
        return Diversion(self._to_flow(sample), symptom, tuple(Hop(*hop) for hop in hops), is_cured_by)

    def _describe_difference(self, sample: Sample, expected: PacketResult, actual: PacketResult) -> str:
        """Return what goes wrong with a packet, as the end of a sentence, or "" if nothing does."""
        stopper = _stopping_rule(actual)
        if stopper and not stopper.id:
            return ""  # a firewall's rule, which has stayed because it has other statements too
        is_from_guest = matches_interface(self._spec.interfaces.all_guests, sample.get("in_interface", ""))
        is_own_call = (self.direction == "out" or is_from_guest) and self._is_local(sample["destination"])
        if is_own_call and actual.packet.redirected and not self._is_local(actual.packet.destination):
            return ""  # the pod's NAT passes it on, as to a virtual machine
        expected_port = self._proxy_port(expected)
        actual_port = self._proxy_port(actual)
        if actual_port is None and self._is_stray(sample):
            return ""
        if expected_port is not None and actual_port is None:
            return "bypasses the proxy" if _arrives(actual) else "does not reach the proxy"
        if expected_port is not None:
            return "" if expected_port == actual_port else "reaches the wrong port of the proxy"
        if actual_port is not None:
            return "is intercepted against the spec"
        if _stopping_rule(expected):
            return "is let through against the spec" if _arrives(actual) else ""
        if sample["state"] == REPLY_STATE:
            is_lost = expected.end == "delivered" and actual.end != "delivered"
            return "does not get back to the proxy" if is_lost else ""
        if stopper and _arrives(expected):
            return "is blocked against the spec"
        if expected.end in ("left", "forwarded") and actual.end == "delivered":
            is_covered = sample["protocol"] == TCP or self._spec.outbound.udp_port is not None
            return "is kept in the pod against the spec" if is_covered else ""
        if sample["mark"] == self._spec.marks.inbound_mark.number and expected.end == "delivered":
            has_lost_mark = self._connection_mark(expected) != self._connection_mark(actual)
            return "loses the mark that brings its replies back to the proxy" if has_lost_mark else ""
        return ""

    def _is_stray(self, sample: Sample) -> bool:
        """Return whether a packet arrives for another host. Only a spec with guests asks to intercept such packets."""
        is_for_other_host = self.direction == "in" and not self._is_local(sample["destination"])
        return is_for_other_host and not self._spec.interfaces.all_guests

    def _proxy_port(self, result: PacketResult) -> int | None:
        """Return the proxy's port to which TPROXY or NAT has sent a packet, or None."""
        packet = result.packet
        if result.end != "delivered" or not packet.redirected:
            return None
        port = packet.port if packet.tproxy_socket is None else packet.tproxy_socket.port
        is_proxy = self._sides[0].proxies.classify(port, is_udp=packet.protocol == UDP) != "redirected"
        return port if is_proxy else None

    def _connection_mark(self, result: PacketResult) -> int:
        connection = result.packet.connection
        return int(connection.mark) & self._spec.marks.mask if connection else 0


def _is_zero(number: int) -> bool:
    return number == 0


def _arrives(result: PacketResult) -> bool:
    return result.end in ("delivered", "left", "forwarded")


def _stopping_rule(result: PacketResult) -> Rule | None:
    if result.stop not in (Stop.RULE, Stop.SEAL):
        return None
    return Hop(*result.packet.hops[-1]).rule
