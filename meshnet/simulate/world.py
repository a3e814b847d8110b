"""Give matches and targets access to packet fields and to the simulated namespace."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.rules.extensions.conntrack import in_state
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.recent import ListAccess
from meshnet.core.rules.fields import Field, Values
from meshnet.core.rules.match import ACCEPTED, DROPPED, UNDECIDED, Match, PacketTest, Unsure, all_of
from meshnet.core.rules.packet import ESTABLISHED, ICMP, INVALID, PROTOCOLS_WITH_PORTS, SYN, TCP, Packet, Sock
from meshnet.core.rules.ruleset import Rule
from meshnet.simulate import choices
from meshnet.simulate.client_lists import ClientLists
from meshnet.simulate.stack import nat
from meshnet.simulate.stack.conntrack import Connections
from meshnet.simulate.stack.routing import LINK_LOCAL6, Routing, allows_zero_source
from meshnet.simulate.stack.sockets import Sockets

UNSURE = Unsure()
ALL_PORTS = (1, 65535)
QUEUE_ACCEPTS = "the program behind the queue accepts the packet unchanged"

REQUIRED_FIELDS = frozenset(("protocol", "source", "destination", "in_interface", "out_interface", "mark"))
"""Fields that every packet has. A missing interface is compared as an empty name (ip_packet_match)."""


def conntrack_state(packet: Packet) -> tuple[str, bool, str]:
    """Return the packet's (conntrack state, is_reply, NAT type).

    The NAT type is "DNAT", "SNAT", "DNATSNAT" if both apply, or "" if neither does.
    """
    connection = packet.connection
    nat_type = ""
    if connection is not None:
        nat_type = "DNAT" if connection.destination_translated else ""
        nat_type += "SNAT" if connection.source_translated else ""
    return packet.state or INVALID, packet.reply, nat_type


def _owner_socket(packet: Packet) -> Sock | None:
    """Return the socket that ``-m owner`` checks: the sending socket, or the one that TPROXY assigned."""
    return packet.sender or packet.tproxy_socket


OPTIONAL_FIELD_GETTERS: dict[str, Callable[[Packet], Any]] = {
    "source_port": lambda packet: packet.source_port if packet.protocol in PROTOCOLS_WITH_PORTS else None,
    "port": lambda packet: packet.port if packet.protocol in PROTOCOLS_WITH_PORTS else None,
    "connmark": lambda packet: None if packet.connection is None else packet.connection.mark,
    "labels": lambda packet: None if packet.connection is None else packet.connection.labels,
    "state": conntrack_state,
    "uid": lambda packet: None if (sock := _owner_socket(packet)) is None else sock.uid,
    "gid": lambda packet: None if (sock := _owner_socket(packet)) is None else sock.gid,
    "groups": lambda packet: None if (sock := _owner_socket(packet)) is None else sock.groups,
    "flags": lambda packet: packet.flags if packet.protocol == TCP else None,
    "icmp": lambda packet: packet.port if packet.protocol == ICMP[packet.family] else None,
}
"""Each getter returns None if the packet lacks the field. ICMP packets store their type in the port field."""


class SimulatedKernel:
    """The namespace state that the rules of one address family can query: routing, sockets, conntrack and ipsets."""

    is_exhaustive = False
    follows_logging = False
    """Whether to evaluate rate limits and similar matches even if they only decide what is logged."""
    passes_queues = False
    """Whether a queued packet counts as accepted, with a note in its trace."""

    def __init__(
        self, network: NetworkConfig, family: Family, routing: Routing, sockets: Sockets, connections: Connections
    ) -> None:
        self.family = family
        self.routing = routing
        self.sockets = sockets
        self.connections = connections
        self.client_lists = ClientLists()
        self.sets = {ipset.name: ipset for ipset in network.sets}
        # An assumed network says nothing about interfaces other than a pod's own.
        self.plain_interfaces = tuple(
            link.name
            for link in network.links
            if not (link.is_bridge or link.master) and (link.name in ("lo", "eth0") or not network.assume_default_rules)
        )

    def can_use_index(self, packet: Packet) -> bool:
        """Return whether the simulator may save time by skipping the rules for other destination addresses.

        This is always allowed by default. Subclasses can restrict it.
        """
        del packet
        return True

    def rule_test(self, rule: Rule) -> PacketTest | None:
        """Return a function that tests all of a rule's matches, or None if every packet matches."""
        return all_of(rule.matches, self)

    def field_test(self, field: Field, values: Values, negated: bool = False, if_missing: bool = False) -> PacketTest:
        """Return a function that tests whether a packet's ``field`` is in ``values``.

        If a packet has no such field (ICMP has no ports, for example), the function returns ``if_missing``.
        """
        in_values = values.build_test()
        if field in REQUIRED_FIELDS:
            get_field = attrgetter(field)
            if negated:
                return lambda packet: not in_values(get_field(packet))
            return lambda packet: in_values(get_field(packet))
        get_optional_field = OPTIONAL_FIELD_GETTERS[field]
        if field == "groups":  # a process can have several supplementary groups, and one match is enough
            return lambda packet: any(map(in_values, get_optional_field(packet) or ())) != negated

        def test(packet: Packet) -> bool:
            field_value = get_optional_field(packet)
            return if_missing if field_value is None else in_values(field_value) != negated

        return self._unless_demultiplexed(test) if field in ("uid", "gid") else test

    def _unless_demultiplexed(self, owner_test: PacketTest) -> PacketTest:
        """In INPUT, an established packet has its receiver's owner if early demux found the socket."""
        is_established = in_state(ESTABLISHED).build_test(self)
        unsure = Unsure("the rule may see the owner of the receiving socket")
        return lambda packet: unsure if packet.hook == "INPUT" and is_established(packet) else owner_test(packet)

    def custom_test(self, tokens: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Return a test function for a match that is more than a simple field comparison, such as ``-m limit``.

        Returns ``test`` if given, and otherwise a function that always returns UNSURE.
        """
        del tokens, negated  # only subclasses need these
        return test or (lambda _: UNSURE)

    def chance_test(self, count: int, total: int, round_robin: bool) -> PacketTest:
        if self.is_exhaustive:
            return self.custom_test(choices.chance_tokens(count, total, round_robin))
        share = choices.share_of(count, total)
        unsure = Unsure(f"the rule chooses {'in turn' if round_robin else 'at random'}")

        def test(packet: Packet) -> bool | Unsure:
            matches = choices.draw(packet, test, share, round_robin)
            return unsure if matches is None else matches

        return test

    def history_test(self, tokens: Sequence[str], when_idle: bool) -> PacketTest:
        if self.is_exhaustive:
            return self.custom_test(tokens)
        text = " ".join(tokens)
        unsure = Unsure(f"'{text}' depends on earlier traffic")
        assumption = f"'{text}' {'matches' if when_idle else 'does not match'}"
        return lambda _: when_idle if choices.assume_idle(assumption) else unsure

    def list_test(self, access: ListAccess) -> PacketTest:
        if not self.is_exhaustive:
            return lambda packet: self.client_lists.evaluate(access, packet)
        # compare must cover busy hosts too, so a list may hold anything.
        is_listed = self.custom_test(access.identity, access.negated) if access.reads else lambda _: not access.negated

        def test(packet: Packet) -> Any:
            packet.unsimulated_effects += (" ".join(access.identity),) if access.has_effect else ()
            return is_listed(packet)

        return test

    def has_reverse_path(self, packet: Packet, strict: bool, uses_mark: bool, is_nft: bool = False) -> bool | None:
        link, source = packet.in_interface, packet.source
        # Newer kernels don't exempt lo once the packet has a socket (nft_fib_can_skip).
        checks_loopback = is_nft and packet.tproxy_socket is not None
        if link == "lo" and not checks_loopback:
            return True
        if self.family == 4 and source == 0 and allows_zero_source(packet.destination):
            return True
        if self.family == 6 and LINK_LOCAL6.contains(6, source):
            return True
        mark = packet.mark if uses_mark else 0
        route = self.routing.find(source, packet.destination, mark, "lo")
        if route is None:
            return False
        if route.is_multipath and not strict:
            return True
        if route.kind == "undecided":
            return None
        kinds = ("unicast", "broadcast", "multicast", "anycast") if is_nft and self.family == 4 else ("unicast",)
        return route.kind in kinds and (not strict or route.link == link)

    def find_socket(self, packet: Packet) -> Sock | None:
        """Return the local socket that an incoming packet belongs to, or None, as ``-m socket`` does."""
        if packet.tproxy_socket is not None:
            return packet.tproxy_socket
        address, port = packet.destination, packet.port
        connection = packet.connection
        if connection is not None and packet.state == ESTABLISHED and packet.reply and connection.snat_decided:
            # With SNAT, the socket is bound to the original source, not to the reply's destination.
            _, address, port, _, _ = connection.original
        sock = self.sockets.find(self.family, packet.protocol, packet.source, packet.source_port, address, port)
        if sock is None and (packet.protocol, packet.flags) == (TCP, SYN):
            return self.sockets.assumed_listener(self.family, TCP, port)
        return sock

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        """Evaluate ``-m addrtype`` for ``types`` such as LOCAL. ``link`` is an interface name, or "" for any."""
        if self.family == 6:
            return self.routing.has_address_type6(address, types, link)
        return self.routing.has_address_type(address, types, link)

    def translate(self, packet: Packet, target: Translate) -> tuple[str, str]:
        """Apply a NAT target and return (verdict, description for the trace)."""
        error = nat.translate(packet, target, self.routing, self.connections)
        if error == nat.NO_INTERFACE_ADDRESS:
            return DROPPED, f"DROP: {error}"
        if error:
            return UNDECIDED, f"undecided: {error}"
        if target.changes_source and packet.has_ports:
            packet.unsimulated_effects += _source_port_choice(target)
        if target.kind != "REDIRECT" or not packet.has_ports:
            return ACCEPTED, target.kind
        translated_tuple = nat.invert_tuple(packet.connection.reply) if packet.connection else packet.five_tuple()
        *_, destination_port = translated_tuple
        return ACCEPTED, f"REDIRECT to port {destination_port}"

    def queue(self, packet: Packet) -> tuple[str, str]:
        """Return (verdict, description for the trace). An accepted packet goes on at the next base chain."""
        if self.passes_queues or choices.assume_idle(QUEUE_ACCEPTS):
            packet.assume(f"assuming that {QUEUE_ACCEPTS}")
            return ACCEPTED, "queued, and assumed to be accepted"
        return UNDECIDED, "undecided: the program behind the queue decides"

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        """Return the socket that TPROXY selects, or None.

        ``address`` and ``port`` are the target's ``--on-ip`` and ``--on-port``. Address 0 stands for the primary
        address of the incoming interface.
        """
        if not address:
            link = self.routing.links.get(packet.in_interface)
            primary = link.primary_address(packet.family) if link is not None else None
            address = packet.destination if primary is None else primary
        endpoints = (packet.source, packet.source_port, packet.destination, packet.port)
        return self.sockets.find_for_tproxy(packet.family, packet.protocol, *endpoints, (address, port))


def _source_port_choice(target: Translate) -> tuple[str, ...]:
    """Describe how the kernel picks a source port, if the simulator's own choice is only an example."""
    first, last = target.ports or ALL_PORTS
    if first == last or ((first, last) == ALL_PORTS and not target.is_random):
        return ()
    return (f"{'a random' if target.is_random else 'a'} source port from {first}-{last}",)


def compile_matches(matches: Iterable[Match], kernel: SimulatedKernel) -> PacketTest | None:
    return all_of(matches, kernel)
