"""Turn a Selector into the matches of one or more rules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import product
from math import prod
from typing import Literal

from meshnet.core.compiler.common import TO_THIS_HOST
from meshnet.core.compiler.draft import Draft
from meshnet.core.model import labels
from meshnet.core.model.captures import Addresses, Destinations, Selector
from meshnet.core.model.cidr import Family
from meshnet.core.model.facts import Facts
from meshnet.core.model.names import admitted_set_name, is_mac
from meshnet.core.model.plan import MIN_SET_ENTRIES
from meshnet.core.model.rule_id import cgroup_part
from meshnet.core.model.value import replace
from meshnet.core.rules.extensions.addresses import Address
from meshnet.core.rules.extensions.addrtype import AddressType
from meshnet.core.rules.extensions.admitted import Admitted
from meshnet.core.rules.extensions.cgroup import InCgroup
from meshnet.core.rules.extensions.connlabel import HasLabel
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mac import FromMac
from meshnet.core.rules.extensions.mark import has_mark
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.ports import Port
from meshnet.core.rules.extensions.protocol import TRANSPORTS
from meshnet.core.rules.match import Match

Scope = Literal["everywhere", "remote", "near"]
"""The destinations that reach a chain. "near" are those that aren't ``Destinations.remote``."""

Alternative = tuple[Family | None, tuple[Match, ...]]
ANYTHING: Alternative = (None, ())
TO_BROADCAST = AddressType("destination", ("BROADCAST",))
MIN_COPIES = 4
"""A list that iptables would need this many times is worth an ipset, even if it is short."""


def alternatives(selector: Selector, facts: Facts, scope: Scope = "everywhere") -> Iterator[Alternative]:
    """Yield (family, matches) for each rule. There are none if the selector can't match."""
    if selector.among or selector.unless:  # leaving them out would select too much
        raise ValueError("a selector with among or unless needs chains of its own")
    for parts in product(*_conditions(selector, facts), _destinations(selector.destinations, scope)):
        families = {family for family, _ in parts if family is not None}
        if len(families) < 2:
            yield next(iter(families), None), tuple(match for _, matches in parts for match in matches)


def repeats_lists(selector: Selector) -> bool:
    """Return whether iptables would need many rules for each entry of one of the selector's lists."""
    lengths = _list_lengths(selector)
    return prod(lengths) >= MIN_COPIES * max(lengths)


def weight(selector: Selector) -> int:
    """Return about how many rules iptables needs for one family and transport. A long list is one set."""
    lengths = _list_lengths(replace(selector, macs=None, ports=None))
    return max(1, len(selector.macs or ())) * prod(length for length in lengths if length < MIN_SET_ENTRIES)


def _list_lengths(selector: Selector) -> list[int]:
    sources = selector.sources or Addresses()
    destinations = selector.destinations.listed if selector.destinations else Addresses()
    lists = (selector.macs, selector.interfaces, selector.users, selector.groups, selector.cgroups, selector.ports)
    lengths = [len(values) for values in lists if values]
    return lengths + [max(1, len(addresses.ipv4), len(addresses.ipv6)) for addresses in (sources, destinations)]


def generation(draft: Draft, matches: Iterable[Match]) -> str:
    """A rule refers to a cgroup by its id, but is listed with its path. The id in its comment shows a new cgroup."""
    ids = dict(draft.facts.cgroup_ids)
    return "".join(cgroup_part(ids.get(match.path, 0)) for match in matches if isinstance(match, InCgroup))


def _conditions(selector: Selector, facts: Facts) -> Iterator[list[Alternative]]:
    """Yield the alternatives for each field that narrows."""
    lists: list[tuple[object, Match]] = [
        (selector.interfaces, Interface(selector.direction, selector.interfaces or ())),
        (selector.exits, Interface("out", selector.exits or ())),
        (selector.users, Owner("uid", selector.users or ())),
        (selector.groups, Owner("gid", selector.groups or ())),
        (selector.ports, Port("destination", selector.ports or ())),
    ]
    for values, match in lists:
        if values is not None:
            yield [(None, (match,))] if values else []
    if selector.sources is not None:
        by_family: dict[Family, Address] = {
            4: Address("source", selector.sources.ipv4),
            6: Address("source", selector.sources.ipv6),
        }
        yield [(family, (match,)) for family, match in by_family.items() if match.ranges]
    if selector.transports is not None:
        yield [(None, (TRANSPORTS[name],)) for name in selector.transports]
    if selector.macs is not None:
        yield [(None, (FromMac(address),)) for address in selector.macs if is_mac(address)]
    if selector.marks is not None:
        yield [(None, (has_mark(mark),)) for mark in selector.marks]
    if selector.cgroups is not None:
        yield [(None, (InCgroup(path),)) for path in selector.cgroups if path not in facts.missing_cgroups]


def _destinations(destinations: Destinations | None, scope: Scope) -> list[Alternative]:
    if destinations is None:
        return [ANYTHING]
    remote = destinations.remote if scope == "remote" else ()
    if len(remote) == 2:
        return [ANYTHING]
    found: list[Alternative] = [(family, ()) for family in remote]
    families: tuple[Family, ...] = (4, 6)
    for family in families:
        if family not in remote and (ranges := destinations.listed.ranges(family)):
            found.append((family, (Address("destination", ranges),)))
    if destinations.admitted and scope != "near":
        found += ((family, (Admitted(admitted_set_name(destinations.admitted, family)),)) for family in families)
        found.append((None, (HasLabel(labels.STAYS_ADMITTED),)))
    if destinations.own and scope != "remote":
        found.append((None, (TO_THIS_HOST,)))
    if destinations.broadcast and scope != "remote":
        found.append((4, (TO_BROADCAST,)))
    return found
