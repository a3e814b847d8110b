"""Make one spec's captures for DNS queries and for synthetic addresses.

They precede the spec's rules, because a rule that leaves the LAN alone would also hide the queries to its router. What
they do depends on the sender's ``Role``. There are only a few roles, and a tree finds each sender's.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshnet.core.compiler.intent.own_proxy import DNS_ORIGIN, DNS_PORTS, NAMES_ORIGIN, RESOLVERS, TCP_AND_UDP
from meshnet.core.compiler.intent.sender_overlap import spelled_out
from meshnet.core.compiler.intent.sender_table import SenderTable
from meshnet.core.model.captures import Addresses, Among, Capture, CaptureList, Destinations, Selector
from meshnet.core.model.host_spec import HostSpec, Senders
from meshnet.core.model.ranges import subtract_ranges
from meshnet.core.model.rule_table import name_server, rows_of
from meshnet.core.model.sender_tree import Path, enclosing, paths, sender_fields
from meshnet.core.model.value import replace

MAX_PLAIN_SENDERS = 4
"""Up to this many senders are written into each capture, which is shorter than a tree."""


class Role(NamedTuple):
    """What a sender's names mean to one spec.

    ``server`` is the spec whose proxy answers the sender's DNS, or empty.
    ``is_client``: a rule that needs this spec's proxy selects the sender.
    ``uses_names``: its rules in this spec depend on names.
    ``rejection`` is the field of this spec that would reject the server's synthetic addresses.
    """

    server: str = ""
    is_client: bool = False
    uses_names: bool = False
    rejection: str = ""


UNAFFECTED = Role()


def name_captures(
    spec: CaptureList, lists: Sequence[CaptureList], hosts: Mapping[str, HostSpec], tables: Sequence[SenderTable]
) -> list[Capture]:
    """Return the captures, of which the redirects still lack their port. There are none if no sender uses names.

    ``spec`` has the captures of the spec's rules, and ``lists`` those of all specs.
    """
    sides = [_Roles(spec, lists, hosts, table) for table in tables]
    if not any(side.has_name_server for side in sides):
        return []
    return [capture for side in sides for capture in side.captures()]


class _Roles:
    """The roles of the senders in one direction."""

    def __init__(
        self, spec: CaptureList, lists: Sequence[CaptureList], hosts: Mapping[str, HostSpec], table: SenderTable
    ) -> None:
        self._spec = spec
        self._lists = lists
        self._table = table
        self._specs = tuple(table.specs.values())
        self._own = table.specs[spec.name]
        self._synthetic = {name: Destinations(Addresses.of(host.names.cidrs)) for name, host in hosts.items()}
        served = set(_senders_to_serve(hosts[spec.name])) if spec.is_host else set()
        self._serving = self._own.all & table.where(lambda row: row.key in served)
        self._rejecting = self._own.where(lambda rule: rule.action == "reject")
        self._meeting = {name: self._acting_on(synthetic.listed) for name, synthetic in self._synthetic.items()}
        self._leaves = {UNAFFECTED: 0}
        self._tree = table.tree(lambda mask: self._leaves.setdefault(self._role(mask), len(self._leaves)))

    @property
    def has_name_server(self) -> bool:
        return any(role.server for role in self._leaves)

    def captures(self) -> list[Capture]:
        tree = self._tree
        affected = [path for path in paths(tree, self._table.everyone) if path.leaf]
        captures = []
        for role, leaf in self._leaves.items():
            if role != UNAFFECTED:
                among = Among(tree, leaf, enclosing([path.senders for path in affected if path.leaf == leaf]))
                captures += [_limited(capture, among) for capture in self._captures_of(role)]
        return list(spelled_out(captures)) if _are_few(affected) else captures

    def _role(self, mask: int) -> Role:
        server = name_server(self._specs, mask)
        if mask & self._serving:
            uses_names = server is self._own or self._own.uses_names(mask)
            return Role(server.name if server else "", is_client=True, uses_names=uses_names)
        if server is None:
            return UNAFFECTED
        meeting = mask & self._meeting[server.name]
        # Another program's proxy for the same addresses stays an overlap, which ``apply`` reports.
        if not meeting or meeting & ~self._rejecting:
            return UNAFFECTED
        first = self._table.rows[next(rows_of(meeting))].rule
        return Role(server.name, rejection=NAMES_ORIGIN if self._spec.is_host else first.origin)

    def _acting_on(self, addresses: Addresses) -> int:
        """Return the spec's rules that act on some of these remote addresses."""
        for_any = self._own.where(lambda rule: rule.destinations.remote)
        listing = self._own.where(lambda rule: addresses - rule.destinations.listed != addresses)
        return self._own.acting & (for_any | listing)

    def _captures_of(self, role: Role) -> Iterator[Capture]:
        everyone = self._table.everyone
        queries = replace(everyone, transports=TCP_AND_UDP, destinations=RESOLVERS, ports=DNS_PORTS)
        if role.rejection:
            yield from self._passing_names(role)
            return
        if role.server == self._spec.name:
            yield Capture(queries, "redirect", DNS_ORIGIN, is_own_proxy=True)
            yield Capture(self._to_names(everyone, role), "redirect", NAMES_ORIGIN, is_own_proxy=True)
        elif role.server:
            if role.uses_names:  # the server's proxy applies this spec's rules too
                yield Capture(queries, "direct", DNS_ORIGIN)
            else:
                yield from self._queries_without_own_proxy()
            yield Capture(self._to_names(everyone, role), "direct", NAMES_ORIGIN)
        yield Capture(replace(everyone, destinations=self._synthetic[self._spec.name]), "reject", NAMES_ORIGIN)

    def _passing_names(self, role: Role) -> Iterator[Capture]:
        """Let a ``reject`` pass the synthetic addresses that another spec's proxy takes. That judges the real ones."""
        everyone = self._table.everyone
        never_redirected = (capture.selector for spec in self._lists for capture in spec.proxy)
        for exempt in dict.fromkeys(never_redirected):
            if exempt.direction == everyone.direction:
                yield Capture(self._to_names(exempt, role), "reject", role.rejection)
        yield Capture(self._to_names(everyone, role), "direct", role.rejection)

    def _queries_without_own_proxy(self) -> Iterator[Capture]:
        """Yield the spec's rules for port 53, except that ``action: proxy`` leaves the queries to the server."""
        direction = self._table.everyone.direction
        captures = [capture for capture in self._spec.captures if _has_queries(capture.selector, direction)]
        while captures and not captures[-1].is_own_proxy:
            captures.pop()
        for capture in captures:
            queries = replace(capture.selector, transports=capture.selector.transports or TCP_AND_UDP, ports=DNS_PORTS)
            yield Capture(queries, "direct", DNS_ORIGIN) if capture.is_own_proxy else replace(capture, selector=queries)

    def _to_names(self, senders: Selector, role: Role) -> Selector:
        return replace(senders, transports=TCP_AND_UDP, destinations=self._synthetic[role.server], ports=None)


def _senders_to_serve(spec: HostSpec) -> Iterator[Senders]:
    """Yield the ``from`` of each rule that may need the proxy. A ``direct`` name does if a later rule acts."""
    has_exception = False
    for rule in spec.rules:
        if rule.action == "direct":
            has_exception = has_exception or rule.to.has_domains
        elif has_exception or rule.uses_own_proxy:
            yield rule.senders


def _has_queries(selector: Selector, direction: str) -> bool:
    excludes_dns = selector.ports and subtract_ranges(DNS_PORTS, selector.ports)
    return selector.direction == direction and not excludes_dns


def _limited(capture: Capture, among: Among) -> Capture:
    fields = sender_fields(among.bounds) | sender_fields(capture.selector)
    return replace(capture, selector=replace(capture.selector, among=among, **fields))


def _are_few(affected: Sequence[Path]) -> bool:
    """Return whether a few plain selectors can replace the tree."""
    count = 0
    for senders, _ in affected:
        if senders.unless:
            return False
        sources = senders.sources or Addresses()
        lists = (senders.macs, senders.interfaces, senders.users, senders.groups, senders.cgroups)
        count += max(1, len(sources.ipv4), len(sources.ipv6), *map(len, filter(None, lists)))
    return count <= MAX_PLAIN_SENDERS
