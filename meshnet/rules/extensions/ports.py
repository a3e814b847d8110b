"""Ports: iptables `-m tcp`, `-m udp` and `-m multiport`, nft `tcp dport` and `th sport`."""

from __future__ import annotations

from meshnet.model.value import value
from meshnet.rules.extensions.protocol import Protocol
from meshnet.rules.fields import Spans
from meshnet.rules.match import Match, format_number_range, iptables_negation
from meshnet.rules.parsing import UnknownSyntax, parse_port_range, parses_iptables_match, parses_nft_match

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Family
    from meshnet.model.ports import PortRange
    from meshnet.model.ranges import Ranges
    from meshnet.rules.match import IptablesContext, NftContext, PacketTest, Simulator
    from meshnet.rules.nft_tokens import NftTokens
    from meshnet.rules.parsing import Option

    End = Literal["source", "destination", "either"]

MULTIPORT_SLOTS = 15
"""Of one ``-m multiport``; a range takes two (libxt_multiport)."""

WITH_PORTS = {"tcp": 6, "udp": 17, "sctp": 132, "dccp": 33, "udplite": 136}
OPTIONS = {"source": "--sport", "destination": "--dport", "either": "--port"}


@value
class Port(Match):
    """Packets from or to one of the ports; ``either`` asks about both ends."""

    side: End
    spans: Ranges
    negated: bool = False

    @property
    def sort_order(self) -> int:
        return 5 if self.side == "source" else 6

    def to_iptables(self, rule: IptablesContext) -> list[str]:
        """A single port or range by the protocol's own match, more of them by multiport."""
        option, negation = OPTIONS[self.side], iptables_negation(self.negated)
        if name := rule.ipset_name("bitmap:port", self.spans):
            return [f"-m set {negation}--match-set {name} {'src' if self.side == 'source' else 'dst'}"]
        if len(self.spans) == 1 and self.side != "either" and rule.protocol in WITH_PORTS:
            return [f"-m {rule.protocol} {negation}{option} {format_number_range(*self.spans[0], ':')}"]
        groups: list[list[str]] = [[]]
        used = 0
        for first, last in self.spans:
            slots = 1 if first == last else 2
            if used + slots > MULTIPORT_SLOTS:
                groups.append([])
                used = 0
            groups[-1].append(format_number_range(first, last, ":"))
            used += slots
        words = [f"-m multiport {negation}{option}s {','.join(group)}" for group in groups]
        return [" ".join(words)] if self.negated else words

    def to_nft(self, rule: NftContext) -> str:
        if self.side == "either":
            return Match.to_nft(self, rule)
        field = f"{rule.protocol or 'th'} {'sport' if self.side == 'source' else 'dport'}"
        return rule.format_comparison(field, "inet_service", self.spans, self.negated)

    def build_test(self, world: Simulator) -> PacketTest:
        spans = Spans(self.spans)
        if self.side != "either":
            return world.field_test("source_port" if self.side == "source" else "port", spans, self.negated)
        source, destination = world.field_test("source_port", spans), world.field_test("port", spans)
        if self.negated:
            has_ports = world.field_test("port", Spans(((0, 65535),)))
            return lambda p: has_ports(p) and not source(p) and not destination(p)
        return lambda p: source(p) or destination(p)


def source_ports(ranges: Iterable[PortRange], *, negated: bool = False) -> Port:
    return Port("source", tuple((item.first, item.last) for item in ranges), negated)


def destination_ports(ranges: Iterable[PortRange], *, negated: bool = False) -> Port:
    return Port("destination", tuple((item.first, item.last) for item in ranges), negated)


@parses_iptables_match(*WITH_PORTS, "6", "17")
def from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    from meshnet.rules.extensions.tcp_flags import flags_from_option

    del family
    for option in options:
        match option.name:
            case "--sport" | "--source-port":
                yield Port("source", (parse_port_range(option.value),), option.negated)
            case "--dport" | "--destination-port":
                yield Port("destination", (parse_port_range(option.value),), option.negated)
            case _:
                yield flags_from_option(option)


@parses_iptables_match("multiport")
def several_from_iptables(options: list[Option], family: Family) -> Iterable[Match]:
    del family
    ends: dict[str, End] = {"--sports": "source", "--dports": "destination", "--ports": "either"}
    ends |= {"--source-ports": "source", "--destination-ports": "destination"}
    if len(options) != 1 or options[0].name not in ends:
        raise UnknownSyntax
    (option,) = options
    return [Port(ends[option.name], tuple(map(parse_port_range, option.value.split(","))), option.negated)]


@parses_nft_match(*(f"{protocol} {field}" for protocol in (*WITH_PORTS, "th") for field in ("sport", "dport")))
def from_nft(words: NftTokens) -> Iterable[Match]:
    protocol, field = words.keywords
    negated = words.negated()
    made = Port("source" if field == "sport" else "destination", words.spans("inet_service"), negated)
    return [made] if protocol == "th" else [Protocol((WITH_PORTS[protocol],)), made]
