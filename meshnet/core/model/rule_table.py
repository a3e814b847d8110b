"""The rules of all specs in one table, so that a set of rules is a bit mask. Bit N stands for row N.

A router with 50 devices by MAC address, 50 by IP address and five VLANs has over 10,000 combinations of rules. So a
``SenderGroup`` is only built for a mask when it is needed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from meshnet.core.model.captures import Addresses, Selector
from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.name_policy import FAMILIES, NameRule, Rules, SenderGroup
from meshnet.core.model.value import rare_value, replace

MAX_REMEMBERED = 1024


def rows_of(mask: int) -> Iterator[int]:
    """Yield the rows of a mask, in order."""
    while mask:
        first = _first_row(mask)
        yield first.bit_length() - 1
        mask ^= first


def _first_row(mask: int) -> int:
    return mask & -mask


class SpecRows:
    """The rows of one spec, by the kind of their rules. Each method takes the mask of the rules that select a sender.

    ``has_private_password``: only the spec's own supervisor knows an upstream's password.
    """

    def __init__(self, name: str, rules: Sequence[NameRule], start: int, *, has_private_password: bool) -> None:
        self.name = name
        self._rules = rules
        self._start = start
        self._has_private_password = has_private_password
        self.all = self.where(lambda _: True)
        self.acting = self.where(lambda rule: rule.action != "direct")
        self._proxying = self.where(lambda rule: rule.action == "proxy")
        self._final = self.where(lambda rule: rule.takes_every_name)
        self._for_addresses = self.where(lambda rule: rule.lists_addresses or rule.destinations.own)
        for_domains = self.where(lambda rule: rule.domains)
        for_any = self.where(lambda rule: rule.destinations.remote)
        self._exempting_names = for_domains & ~self.acting
        self._acting_on_names = (for_domains & self.acting) | (for_any & self._proxying)
        # Confinement and real addresses look past the first rule that matches.
        looks_further = self.where(lambda rule: rule.interfaces or rule.admits)
        self._hideable = 0 if looks_further else self.all & ~for_domains & ~self._for_addresses

    def where(self, holds: Callable[[NameRule], object]) -> int:
        """Return the mask of the spec's rules for which a condition holds."""
        return sum(1 << row for row, rule in enumerate(self._rules, self._start) if holds(rule))

    def reached(self, mask: int) -> int:
        """Return the rules up to the first that matches every name and remote address."""
        final = _first_row(mask & self._final)
        return mask & self.all & (2 * final - 1) if final else mask & self.all

    def hidden(self, mask: int) -> int:
        """Return the rules that can't affect any decision, because an earlier one matches all that they do."""
        for_rank = _first_row(mask & self._proxying)
        return mask & self._hideable & ~self.reached(mask) & ~for_rank

    def uses_names(self, mask: int) -> bool:
        """Like ``name_policy.uses_names``: a rule acts on names, or acts after one that exempts names."""
        reached = self.reached(mask)
        if reached & self._acting_on_names:
            return True
        exemption = _first_row(reached & self._exempting_names)
        return bool(exemption) and (reached & self.acting) > exemption

    def relays(self, mask: int) -> bool:
        """Return whether a rule with ``action: proxy`` can match. ``any`` doesn't hide this host's addresses."""
        return bool(self._proxying & (self.reached(mask) | (mask & self._for_addresses)))

    def rank(self, mask: int) -> ServerRank:
        return ServerRank(not self._has_private_password, not mask & self._proxying, self.name)


class ServerRank(NamedTuple):
    """Of the specs with rules for a sender's names, the lowest one answers its DNS."""

    others_can_log_in: bool
    relays_nothing: bool
    name: str


def name_server(specs: Sequence[SpecRows], mask: int) -> SpecRows | None:
    """Return the spec whose proxy answers a sender's DNS, or None if its rules use no names."""
    server = None
    for spec in specs:
        if spec.uses_names(mask) and (server is None or spec.rank(mask) < server.rank(mask)):
            server = spec
    return server


class SourceClass(NamedTuple):
    """Source addresses that the same rules accept. ``addresses`` is None for those that no rule lists."""

    addresses: Addresses | None
    mask: int


@rare_value
class ProxyRules:
    """The table as the proxy of the spec ``own`` sees it. ``sources`` starts with the unlisted addresses."""

    rules: Rules
    specs: tuple[SpecRows, ...]
    own: SpecRows
    sources: tuple[SourceClass, ...]

    def serves(self, mask: int) -> bool:
        """Return whether any traffic of a sender with these rules is sent to this proxy."""
        return self.own.relays(mask) or name_server(self.specs, mask) is self.own

    def group(self, port: int, mask: int, selectors: tuple[Selector, ...]) -> SenderGroup:
        others = (self._rules_in(mask & spec.all) for spec in self.specs if spec is not self.own)
        return SenderGroup(
            port,
            is_local=selectors[0].direction == "out",
            rules=self._rules_in(mask & self.own.all),
            others=tuple(filter(None, others)),
            selectors=selectors,
            names_elsewhere=name_server(self.specs, mask) not in (None, self.own),
        )

    def source_class(self, family: Family, address: int) -> SourceClass:
        spans = self._spans[family]
        position = bisect_right(spans, (address + 1,))
        if position:
            _, last, index = spans[position - 1]
            if address <= last:
                return self.sources[index]
        return self.sources[0]

    def _rules_in(self, mask: int) -> Rules:
        return tuple(self.rules[row] for row in rows_of(mask))

    @cached_property
    def _spans(self) -> dict[Family, list[tuple[int, int, int]]]:
        """The first and last address of each listed range, and its index in ``sources``."""
        spans: dict[Family, list[tuple[int, int, int]]] = {family: [] for family in FAMILIES}
        for index, (addresses, _) in enumerate(self.sources):
            for family in FAMILIES:
                spans[family] += [(first, last, index) for first, last in (addresses or Addresses()).ranges(family)]
        return {family: sorted(ranges) for family, ranges in spans.items()}


class SharedPort:
    """A port whose senders have different rules for different source addresses, which the proxy can see.

    ``mask`` has the rules that accept their interface and MAC address.
    """

    def __init__(self, port: int, table: ProxyRules, mask: int, selectors: tuple[Selector, ...]) -> None:
        self.port = port
        self.table = table
        self.mask = mask
        self._selectors = selectors
        self._groups: dict[int, SenderGroup] = {}
        self._by_client: dict[str, SenderGroup | None] = {}

    @property
    def is_local(self) -> bool:
        return self._selectors[0].direction == "out"

    def group_of_client(self, host: str) -> SenderGroup | None:
        """Like ``group_at``, for a socket's address. The result is kept, because every connection asks."""
        if host not in self._by_client:
            if len(self._by_client) >= MAX_REMEMBERED:
                self._by_client.clear()
            self._by_client[host] = self.group_at(*parse_address(host.partition("%")[0]))
        return self._by_client[host]

    def group_at(self, family: Family, address: int) -> SenderGroup | None:
        """Return the group of the sender with this address, or None if no rule sends it to the proxy."""
        return self.group_of(self.table.source_class(family, address))

    def group_of(self, source: SourceClass) -> SenderGroup | None:
        if group := self._groups.get(source.mask):
            return group
        mask = self.mask & source.mask
        if not self.table.serves(mask):
            return None
        if len(self._groups) >= MAX_REMEMBERED:
            self._groups.clear()
        selectors = tuple(replace(selector, sources=source.addresses) for selector in self._selectors)
        group = replace(self.table.group(self.port, mask, selectors), sources=source.addresses)
        self._groups[source.mask] = group
        return group
