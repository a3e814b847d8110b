"""What rules are told of a packet and of the namespace around it (``rules.match.World``)."""

from __future__ import annotations

from operator import attrgetter

from meshnet.rules.match import ACCEPTED, DROPPED, UNDECIDED
from meshnet.rules.packet import ESTABLISHED, ICMP, INVALID, PROTOCOLS_WITH_PORTS, TCP
from meshnet.simulate import nat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Any

    from meshnet.model.cidr import Family
    from meshnet.model.host import Host
    from meshnet.rules.extensions.nat import Translate
    from meshnet.rules.fields import Field, Values
    from meshnet.rules.match import Match, PacketTest
    from meshnet.rules.packet import Packet, Sock
    from meshnet.simulate.conntrack import Connections
    from meshnet.simulate.routing import Routing
    from meshnet.simulate.sockets import Sockets


class Unsure:
    """An answer that only the kernel knows. It is true, so that the rule is looked at."""


UNSURE = Unsure()

ALWAYS_THERE = frozenset(("protocol", "source", "destination", "in_link", "out_link", "mark"))
"""Fields that every packet has. A hook without an interface compares with an empty name (ip_packet_match)."""


def state_of(p: Packet) -> tuple[str, bool, str]:
    connection, translated = p.connection, ""
    if connection is not None:
        translated = "DNAT" if connection.destination_translated else ""
        translated += "SNAT" if connection.source_translated else ""
    return p.state or INVALID, p.reply, translated


def _owner(p: Packet) -> Sock | None:
    """What TPROXY gave to a socket has that one's owner."""
    return p.sender or p.tproxy_socket


READERS: dict[str, Callable[[Packet], Any]] = {
    "source_port": lambda p: p.source_port if p.protocol in PROTOCOLS_WITH_PORTS else None,
    "port": lambda p: p.port if p.protocol in PROTOCOLS_WITH_PORTS else None,
    "connmark": lambda p: None if p.connection is None else p.connection.mark,
    "state": state_of,
    "uid": lambda p: None if (sock := _owner(p)) is None else sock.uid,
    "gid": lambda p: None if (sock := _owner(p)) is None else sock.gid,
    "groups": lambda p: None if (sock := _owner(p)) is None else sock.groups,
    "flags": lambda p: p.flags if p.protocol == TCP else None,
    "icmp": lambda p: p.port if p.protocol == ICMP[p.family] else None,
}
"""The other fields; None for a packet that lacks one. A flow's ICMP type is its port."""


class World:
    """One family of one namespace. ``connections`` changes from walk to walk."""

    def __init__(
        self, host: Host, family: Family, routing: Routing, sockets: Sockets, connections: Connections
    ) -> None:
        self.family = family
        self.routing = routing
        self.sockets = sockets
        self.connections = connections
        self.sets = {item.name: item for item in host.sets}

    def may_skip(self, p: Packet) -> bool:
        """Whether rules for other destinations than the packet's needn't be asked."""
        del p
        return True

    def field_test(self, field: Field, values: Values, negated: bool = False, absent: bool = False) -> PacketTest:
        fits = values.build_test()
        if field in ALWAYS_THERE:
            get = attrgetter(field)
            return (lambda p: not fits(get(p))) if negated else (lambda p: fits(get(p)))
        read = READERS[field]
        if field == "groups":
            return lambda p: any(map(fits, read(p) or ())) != negated

        def test(p: Packet) -> bool:
            found = read(p)
            return absent if found is None else fits(found) != negated

        return test

    def opaque_test(self, words: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        del words, negated
        return test or (lambda _: UNSURE)

    def find_socket(self, packet: Packet) -> Sock | None:
        """The socket of a reply to a connection with a translated source is known under the original one."""
        if packet.tproxy_socket is not None:
            return packet.tproxy_socket
        address, port = packet.destination, packet.port
        known = packet.connection
        if known is not None and packet.state == ESTABLISHED and packet.reply and known.source_done:
            address, port = known.original[1], known.original[2]
        return self.sockets.owner(self.family, packet.protocol, packet.source, packet.source_port, address, port)

    def has_address_type(self, address: int, types: tuple[str, ...], link: str) -> bool:
        if self.family == 6:
            return self.routing.is_of_types6(address, types, link)
        return self.routing.has_address_type(address, types, link)

    def translate(self, packet: Packet, target: Translate) -> tuple[str, str]:
        problem = nat.translate(packet, target, self.routing, self.connections)
        if problem == "drop":
            return DROPPED, "DROP: the interface has no address"
        if problem:
            return UNDECIDED, f"undecided: {problem}"
        if target.kind != "REDIRECT":
            return ACCEPTED, target.kind
        *_, port = nat.inverted(packet.connection.reply) if packet.connection else packet.five_tuple()
        return ACCEPTED, f"REDIRECT to port {port}"

    def socket_for_tproxy(self, packet: Packet, address: int, port: int) -> Sock | None:
        if not address:
            link = self.routing.links.get(packet.in_link)
            first = link.primary_address(packet.family) if link is not None else None
            address = packet.destination if first is None else first
        ends = (packet.source, packet.source_port, packet.destination, packet.port)
        return self.sockets.for_tproxy(packet.family, packet.protocol, *ends, (address, port))


def test_of(matches: Iterable[Match], world: World) -> PacketTest | None:
    """One function for a whole rule; None if it fits every packet. A doubtful match is asked after all others."""
    tests = [
        test
        for item in sorted(matches, key=lambda item: item.may_be_undecided)
        if (test := item.build_test(world)) is not None
    ]
    return _all_of(tests)


def _all_of(tests: list[PacketTest]) -> PacketTest | None:
    match tests:
        case []:
            return None
        case [one]:
            return one
        case [one, two]:
            return lambda p: one(p) and two(p)
        case [one, two, three]:
            return lambda p: one(p) and two(p) and three(p)
        case [one, two, three, *rest]:
            other = _all_of(rest)
            return lambda p: one(p) and two(p) and three(p) and other(p)  # type: ignore[misc]
    return None
