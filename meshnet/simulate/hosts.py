"""The namespaces that rules are judged in where one alone wouldn't do: more open, or with more addresses."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK
from meshnet.model.host import Address
from meshnet.model.value import replace
from meshnet.rules.extensions.addresses import Address as AddressMatch
from meshnet.rules.extensions.ipset import InSet

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from meshnet.model.host import Host
    from meshnet.rules.match import Match
    from meshnet.rules.ruleset import RuleSet

MAX_EXTRA_ADDRESSES = 16
"""That a pod is given besides its own; of a longer list, the rest is like these."""


def with_matching_addresses(held: RuleSet, host: Host) -> Host:
    """The same pod with an address in each block that a rule names: where nobody says which addresses a pod has, a rule
    about a block isn't useless because this pod's own address lies outside."""
    everything = (0, (1 << ADDRESS_BITS[held.family]) - 1)
    asked = (item for rule in held.rules() for item in rule.matches)
    spans = (span for item in asked for span in _first_span(item, host) if span != everything)
    numbers = dict.fromkeys(first + (first != last) for first, last in spans)
    link = next((link for link in host.links if link.name != "lo"), host.links[0])
    known = {address.number for each in host.links for address in each.addresses}
    more = tuple(
        Address(held.family, number, ADDRESS_BITS[held.family])
        for number in numbers
        if number not in known and not LOOPBACK[held.family].contains(held.family, number)
    )
    changed = replace(link, addresses=(*link.addresses, *more[:MAX_EXTRA_ADDRESSES]))
    return replace(host, links=tuple(changed if each is link else each for each in host.links))


def _first_span(item: Match, host: Host) -> Iterator[tuple[int, int]]:
    """A block that a match is about; the first of a list."""
    match item:
        case AddressMatch(spans=spans):
            yield from spans[:1]
        case InSet(name=name):
            yield from next((known.address_spans[:1] for known in host.sets if known.name == name), ())


def permissive_host(host: Host) -> Host:
    """Which packets pass is the rules' doing here, and not a sysctl's that may be another one tomorrow."""
    links = tuple(replace(link, route_localnet=True, rp_filter=0, accept_local=True) for link in host.links)
    return replace(host, links=links, forwards=(4, 6), listeners=(), assume_listeners=True)
