"""Select a pod's rules by their ids, and collect the values that they match or set."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv6Address, summarize_address_range
from typing import NamedTuple, TypeVar

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.observed.network import IpSet
from meshnet.core.model.ports import PortRange
from meshnet.core.model.ranges import Ranges
from meshnet.core.model.rule_id import RuleId
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.ipset import InSet
from meshnet.core.rules.extensions.nat import Translate
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import Protocol
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.ruleset import Rule

T = TypeVar("T")


class PodRule(NamedTuple):
    """A rule of one family, with its id and the names of its table and chain. It ``is_hooked`` in a base chain."""

    family: Family
    table: str
    chain: str
    id: RuleId
    rule: Rule
    is_hooked: bool


@dataclass(frozen=True)
class Selection:
    """Some of a pod's rules, with its ipsets. Values are returned once each, in the order of the rules."""

    rules: tuple[PodRule, ...]
    sets: Mapping[str, IpSet]

    def __bool__(self) -> bool:
        return bool(self.rules)

    def select(self, *patterns: str) -> Selection:
        """Return the rules whose id matches one of the shell patterns."""
        ids = {entry.id for entry in self.rules}
        matching = {rule_id for rule_id in ids for pattern in patterns if fnmatchcase(rule_id, pattern)}
        return replace(self, rules=tuple(entry for entry in self.rules if entry.id in matching))

    def each(self) -> Iterator[Selection]:
        """Yield a selection for each rule."""
        for entry in self.rules:
            yield replace(self, rules=(entry,))

    def parts(self, kind: type[T]) -> Iterator[T]:
        """Yield the matches and targets of one class."""
        for entry in self.rules:
            for part in (*entry.rule.matches, *entry.rule.target.parts()):
                if isinstance(part, kind):
                    yield part

    def ports(self, side: str = "destination") -> tuple[PortRange, ...]:
        """Return the destination or source ports."""
        ranges = [pair for match in self.parts(Port) if match.side == side for pair in match.ranges]
        ranges += [pair for ipset in self._used_sets() for pair in ipset.port_ranges]
        return unique(PortRange(first, last) for first, last in ranges)

    def cidrs(self) -> tuple[Cidr, ...]:
        """Return the source and destination addresses."""
        cidrs: list[Cidr] = []
        for single in self.each():
            for match in single.parts(Address):
                cidrs += _as_cidrs(single.rules[0].family, match.ranges)
        cidrs += [member.cidr for ipset in self._used_sets() for member in ipset.members if member.cidr]
        return unique(cidrs)

    def matched_cidrs(self) -> tuple[Cidr, ...]:
        """Return the same for the rules of a list of CIDRs. The rule for 0.0.0.0/0 has no match."""
        cidrs: list[Cidr] = []
        for single in self.each():
            cidrs += single.cidrs() or [Cidr(single.rules[0].family, 0, 0)]
        return unique(cidrs)

    def over(self, transport: str) -> Selection:
        """Return the rules for "tcp" or "udp"."""
        chosen = [single for single in self.each() if transport in {match.name for match in single.parts(Protocol)}]
        return replace(self, rules=tuple(single.rules[0] for single in chosen))

    def owners(self, field: str) -> Ranges:
        """Return the ranges of the field "uid" or "gid"."""
        return unique(pair for match in self.parts(Owner) if match.field == field for pair in match.ranges)

    def interfaces(self) -> tuple[str, ...]:
        """Return the names of the interfaces, except those in negated matches."""
        return unique(name for match in self.parts(Interface) if not match.negated for name in match.names)

    def listeners(self) -> tuple[PortRange, ...]:
        """Return the ports to which TPROXY and REDIRECT send packets."""
        ports = [PortRange(target.port, target.port) for target in self.parts(Tproxy)]
        ports += [PortRange(*target.ports) for target in self.parts(Translate) if target.ports]
        return unique(ports)

    def _used_sets(self) -> list[IpSet]:
        return [self.sets[name] for name in unique(match.name for match in self.parts(InSet)) if name in self.sets]


def unique(values: Iterable[T]) -> tuple[T, ...]:
    return tuple(dict.fromkeys(values))


def _as_cidrs(family: Family, ranges: Ranges) -> Iterator[Cidr]:
    address = IPv4Address if family == 4 else IPv6Address
    for first, last in ranges:
        for network in summarize_address_range(address(first), address(last)):
            yield Cidr(family, int(network.network_address), network.prefixlen)
