"""A pod that notes what is asked of a packet on its way, so that all packets that answer alike are walked once."""

from __future__ import annotations

from meshnet.rules.packet import ICMP, PROTOCOLS_WITH_PORTS, TCP, Sock
from meshnet.simulate.routing import LIMITED_BROADCAST, LOCAL_MULTICAST_PREFIX, Routing
from meshnet.simulate.sockets import Sockets
from meshnet.simulate.space import NO_SOCKET, TRANSPARENT_SOCKET, opaque_match_name
from meshnet.simulate.walk import Pod
from meshnet.simulate.watch import FIRST, is_new
from meshnet.simulate.world import World, state_of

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
    from meshnet.simulate.walk import Arrival
    from meshnet.simulate.watch import Watch


class WatchedRouting(Routing):
    """Notes which addresses and marks were looked up."""

    def __init__(self, host: Host, family: Family, watch: Watch) -> None:
        super().__init__(host, family)
        self._watch = watch
        marks = [lookup.mark for lookup in host.lookups if lookup.family == family]
        self._marks = [mark for mark in marks if mark is not None]
        self._here: tuple[bool, ...] = ()

    def _leads_to(self, mark: int) -> bool:
        """Whether a mark is led to the same tables as the one that was looked up last."""
        return tuple(item.matches(mark) for item in self._marks) == self._here

    def _note(self, address: int, key: object, answer: Callable[[int], Any]) -> None:
        """Only of an address that the packet was sent with: what a translation wrote is the same for all."""
        for end in ("source", "destination"):
            if self._watch.chosen.get(end) == address:
                here = answer(address)
                self._watch.asked(end, (key, here), _same(answer, here))

    def find(
        self, destination: int, source: int, mark: int, in_link: str, out_link: str = "", uid: int = 0
    ) -> RouteResult | None:
        find = super().find
        if self._marks:
            self._here = tuple(item.matches(mark) for item in self._marks)
            self._watch.mark_asked(mark, ("route", self._here), self._leads_to)
        key = ("route", mark, in_link, out_link)
        self._note(destination, key, lambda value: find(value, 0, mark, in_link, out_link))
        return find(destination, source, mark, in_link, out_link, uid)

    def address_type(self, address: int, link: str = "") -> str:
        kind = super().address_type
        self._note(address, ("kind", link), lambda value: kind(value, link))
        return kind(address, link)

    def martian(self, source: int, destination: int) -> str:
        martian = super().martian
        # Named for all that the answer depends on, and not for each address: a node's rules know thousands.
        special = destination == LIMITED_BROADCAST or destination >> 8 == LOCAL_MULTICAST_PREFIX
        source_kind = super().address_type(source)
        self._note(source, ("martian source", not destination, special), lambda value: martian(value, destination))
        self._note(destination, ("martian destination", not source, source_kind), lambda value: martian(source, value))
        return martian(source, destination)

    def to_many(self, destination: int, link: str, assumes: bool) -> RouteResult | None:
        many = super().to_many
        self._note(destination, "many", lambda value: many(value, link, assumes))
        return many(destination, link, assumes)

    def is_group(self, address: int) -> bool:
        group = super().is_group
        self._note(address, "group", group)
        return group(address)

    def is_loopback(self, address: int) -> bool:
        loops = super().is_loopback
        self._note(address, "loopback", loops)
        return loops(address)


class WatchedSockets(Sockets):
    """Whether a connected socket waits for the packet is a question like any other."""

    def __init__(self, host: Host, watch: Watch) -> None:
        super().__init__(host)
        self._watch = watch

    def owner(self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int) -> Sock | None:
        self._watch.seen("socket")
        kind = self._watch.chosen.get("socket", NO_SOCKET)
        if kind == NO_SOCKET:
            return None
        transparent = kind == TRANSPARENT_SOCKET
        return Sock("", family, protocol, address, port, peer=peer, peer_port=peer_port, transparent=transparent)

    def receiver(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int
    ) -> Sock | None:
        del peer, peer_port, address
        return self.assumed(family, protocol, port)

    def for_tproxy(
        self, family: Family, protocol: int, peer: int, peer_port: int, address: int, port: int, on: tuple[int, int]
    ) -> Sock | None:
        found = self.owner(family, protocol, peer, peer_port, address, port)
        if found is not None:
            return found
        self._watch.seen("listener")
        listens = self._watch.chosen.get("listener", True)
        return Sock("", family, protocol, None, on[1], transparent=True) if listens else None


class WatchedWorld(World):
    """Notes every question that a rule asks."""

    def __init__(
        self,
        host: Host,
        family: Family,
        routing: Routing,
        sockets: Sockets,
        connections: Connections,
        watch: Watch,
    ) -> None:
        self._counts: dict[str, int] = {}
        super().__init__(host, family, routing, sockets, connections)
        self._watch = watch

    def may_skip(self, p: Packet) -> bool:
        """Only if the packet stands for one destination: each rule that is asked may tell others apart."""
        region = self._watch.region.get("destination", 0)
        return not region & (region - 1) or p.destination != self._watch.chosen.get("destination")

    def field_test(self, field: Field, values: Values, negated: bool = False, absent: bool = False) -> PacketTest:
        test, note = super().field_test(field, values, negated, absent), self._note(field, values)

        def noted(p: Packet) -> Any:
            note(p)
            return test(p)

        return noted

    def _note(self, field: Field, values: Values) -> Callable[[Packet], object]:
        watch, fits = self._watch, values.build_test()
        match field:
            case "protocol":
                return lambda _: watch.asked("protocol", values, fits)
            case "mark":
                return lambda p: watch.mark_asked(p.mark, values, fits)
            case "connmark":
                return lambda _: watch.connection_mark_seen()
            case "groups":
                return lambda p: watch.seen("groups") if p.sender is not None else None
            case "uid" | "gid":
                return lambda p: watch.asked(field, values, fits) if p.sender is not None else None
            case "state":
                return self._note_state(values, fits)
            case "flags":
                return self._if_protocol((TCP,), lambda _: watch.asked("state", "first", lambda held: held == FIRST))
            case "icmp":
                return self._if_protocol((ICMP[self.family],), lambda _: watch.asked("port", values, fits))
            case "port" | "source_port":
                return self._if_protocol(PROTOCOLS_WITH_PORTS, self._as_sent(field, values, fits))
            case _:
                return self._as_sent(field, values, fits)

    def _as_sent(self, field: str, values: Values, fits: Callable[[Any], bool]) -> Callable[[Packet], object]:
        """A field counts only while it is as it was sent: what a translation wrote is the same for all."""
        watch = self._watch
        return lambda p: watch.asked(field, values, fits) if getattr(p, field) == watch.chosen.get(field) else None

    def _if_protocol(self, numbers: Iterable[int], note: Callable[[Packet], object]) -> Callable[[Packet], object]:
        watch, known = self._watch, frozenset(numbers)

        def noted(p: Packet) -> None:
            watch.asked("protocol", known, known.__contains__)
            if p.protocol in known:
                note(p)

        return noted

    def _note_state(self, values: Values, fits: Callable[[Any], bool]) -> Callable[[Packet], object]:
        watch = self._watch
        translations = {"DNAT", "SNAT"} & getattr(values, "states", frozenset())

        def note(p: Packet) -> None:
            if translations:
                watch.seen("state")
            elif (
                state_of(p)[:2] == watch.chosen["state"][:2]
            ):  # else a rule decided it, or conntrack hasn't been asked yet
                watch.asked("state", values, fits)

        return note

    def opaque_test(self, words: Sequence[str], negated: bool = False, test: PacketTest | None = None) -> PacketTest:
        """Whatever the answer is, it is the same for the same packet in either set."""
        del test
        watch, name = self._watch, opaque_match_name(words, self._counts)

        def answer(_: Packet) -> bool:
            watch.seen(name)
            return bool(watch.chosen[name]) != negated

        return answer

    def translate(self, packet: Packet, target: Translate) -> tuple[str, str]:
        """A range of ports keeps a port that lies in it."""
        ports = target.ports
        if ports is not None and ports[0] != ports[1] and packet.port == self._watch.chosen["port"]:
            first, last = ports
            self._watch.asked("port", ("range", first, last), lambda port: first <= port <= last)
        return super().translate(packet, target)


class WatchedPod(Pod):
    """A pod for one family whose every question is noted."""

    def __init__(self, rules: Iterable[RuleSet], host: Host, watch: Watch) -> None:
        self._watch = watch
        super().__init__(rules, host)

    def make_routing(self, host: Host, family: Family) -> Routing:
        return WatchedRouting(host, family, self._watch)

    def make_sockets(self, host: Host) -> Sockets:
        return WatchedSockets(host, self._watch)

    def make_world(self, host: Host, family: Family, routing: Routing) -> World:
        return WatchedWorld(host, family, routing, self.sockets, self.connections, self._watch)

    def translate(self, packet: Packet, rules: CompiledRules) -> Arrival | None:
        self._watch.asked("state", "nat", is_new)
        return super().translate(packet, rules)


def _same(answer: Callable[[int], Any], here: Any) -> Callable[[int], bool]:
    return lambda value: bool(answer(value) == here)
