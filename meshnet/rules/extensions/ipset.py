"""Whether a packet's addresses or ports are in an ipset: iptables `-m set`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, check_safe_name, iptables_negation
from meshnet.rules.parsing import UnknownSyntax, parses_iptables_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.host import AddressSet
    from meshnet.rules.fields import Field
    from meshnet.rules.match import IptablesContext, PacketTest, Simulator
    from meshnet.rules.packet import Packet
    from meshnet.rules.parsing import Option


@value
class InSet(Match):
    """Packets that a set has an entry for; ``sides`` are ``src`` or ``dst`` for each of the set's dimensions."""

    name: str
    sides: tuple[str, ...]
    negated: bool = False

    may_be_undecided = True

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        del rule
        return [
            f"-m set {iptables_negation(self.negated)}--match-set {check_safe_name(self.name)} {','.join(self.sides)}"
        ]

    def build_test(self, world: Simulator) -> PacketTest:
        known = world.sets.get(self.name)
        words = ("set", self.name, *self.sides)
        if (
            known is None
            or not set(known.dimensions) <= {"ip", "net", "port"}
            or len(self.sides) < len(known.dimensions)
        ):
            return world.opaque_test(words, self.negated)
        is_source = self.sides[0] == "src"
        if known.dimensions in (("net",), ("ip",)):
            return world.field_test("source" if is_source else "destination", Spans(known.address_spans), self.negated)
        if known.dimensions == ("port",):
            field: Field = "source_port" if is_source else "port"
            return world.field_test(field, Spans(known.port_spans), self.negated, absent=self.negated)
        return world.opaque_test(words, self.negated, lambda p: _has_entry(known, self.sides, p) != self.negated)


def _has_entry(known: AddressSet, sides: tuple[str, ...], p: Packet) -> bool:
    """Whether a member of a set of several dimensions fits in each of them."""
    for member in known.members:
        for dimension, side in zip(known.dimensions, sides, strict=False):
            if dimension == "port":
                port = p.source_port if side == "src" else p.port
                fits = member.ports is None or (
                    p.has_ports and member.protocol in (None, p.protocol) and member.ports[0] <= port <= member.ports[1]
                )
            else:
                address = p.source if side == "src" else p.destination
                fits = member.cidr is None or member.cidr.contains(p.family, address)
            if not fits:
                break
        else:
            return True
    return False


@parses_iptables_match("set")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    if len(options) != 1 or options[0].name != "--match-set" or len(options[0].values) != 2:
        raise UnknownSyntax
    name, sides = options[0].values
    return [InSet(name, tuple(sides.split(",")), options[0].negated)]
