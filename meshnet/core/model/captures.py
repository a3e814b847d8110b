"""The parts of an ``Intent`` that an ordinary pod lacks: captures and return paths.

In a Selector, None accepts every value and an empty tuple none.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Literal

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.marks import Mark
from meshnet.core.model.ports import Transport
from meshnet.core.model.ranges import Ranges, merge_ranges, subtract_ranges
from meshnet.core.model.spec import Routing
from meshnet.core.model.value import rare_value, value

Action = Literal["tproxy", "redirect", "reject", "direct", "forward", "proxy"]
Direction = Literal["in", "out"]
Role = Literal["outbound-proxy", "inbound-proxy", "dns-proxy"]

NAMES_ORIGIN = "proxy.names"
"""The origin of the captures for synthetic addresses."""


@value
class Addresses:
    """A set of addresses, as sorted ranges that don't touch."""

    ipv4: Ranges = ()
    ipv6: Ranges = ()

    def ranges(self, family: Family) -> Ranges:
        return self.ipv4 if family == 4 else self.ipv6

    def __or__(self, other: Addresses) -> Addresses:
        if Addresses() in (self, other):  # a list may be long
            return self if other == Addresses() else other
        return Addresses(merge_ranges((*self.ipv4, *other.ipv4)), merge_ranges((*self.ipv6, *other.ipv6)))

    def __sub__(self, other: Addresses) -> Addresses:
        return Addresses(subtract_ranges(self.ipv4, other.ipv4), subtract_ranges(self.ipv6, other.ipv6))

    @staticmethod
    def union(sets: Iterable[Addresses]) -> Addresses:
        # A list may be long, and shared by many rules.
        distinct = list({id(address_set): address_set for address_set in sets}.values())
        if len(distinct) == 1:
            return distinct[0]
        ipv4 = (pair for address_set in distinct for pair in address_set.ipv4)
        ipv6 = (pair for address_set in distinct for pair in address_set.ipv6)
        return Addresses(merge_ranges(ipv4), merge_ranges(ipv6))

    @staticmethod
    def of(cidrs: Iterable[Cidr]) -> Addresses:
        ranges: dict[Family, list[tuple[int, int]]] = {4: [], 6: []}
        for cidr in cidrs:
            ranges[cidr.family].append((cidr.network, cidr.last))
        return Addresses(merge_ranges(ranges[4]), merge_ranges(ranges[6]))


@value
class Destinations:
    """The union of these destinations.

    ``remote``: in these families, all but the host's own addresses, link-local, multicast and broadcast addresses.
    ``own``: the host's addresses, including loopback.
    ``admitted``: the key of the kernel sets that meshnet's proxy fills. They start empty, and predictions assume that.
    """

    listed: Addresses = Addresses()
    remote: tuple[Family, ...] = ()
    own: bool = False
    broadcast: bool = False
    admitted: str = ""


@value
class Selector:
    """New connections that arrive on an interface other than ``lo`` ("in"), or that local processes open ("out").

    ``interfaces`` is where they arrive or would leave, and a trailing ``+`` is a wildcard. ``transports`` is None for
    every IP protocol, but never together with ``ports``. A packet without a socket has no user, group or cgroup.
    ``macs`` may name a container that has no address now (``containers.ABSENT``). ``exits`` is where arriving ones
    would leave, which the kernel knows only once it forwards them.

    ``among`` narrows the senders further. ``unless`` excludes some, each by one field, and is never compiled.
    """

    direction: Direction
    interfaces: tuple[str, ...] | None = None
    sources: Addresses | None = None
    macs: tuple[str, ...] | None = None
    users: Ranges | None = None
    groups: Ranges | None = None
    cgroups: tuple[str, ...] | None = None
    marks: tuple[Mark, ...] | None = None
    transports: tuple[Transport, ...] | None = None
    destinations: Destinations | None = None
    ports: Ranges | None = None
    exits: tuple[str, ...] | None = None
    among: Among | None = None
    unless: tuple[Selector, ...] | None = None


@rare_value
class Fork:
    """A test of one field of a sender. The first branch that matches counts. Forks are compared by identity."""

    branches: tuple[tuple[Selector, SenderTree], ...]
    otherwise: SenderTree

    __eq__, __hash__ = object.__eq__, object.__hash__

    @cached_property
    def leaves(self) -> frozenset[int]:
        leaves: set[int] = set()
        for subtree in (*(subtree for _, subtree in self.branches), self.otherwise):
            leaves |= subtree.leaves if isinstance(subtree, Fork) else {subtree}
        return frozenset(leaves)


SenderTree = Fork | int
"""Gives each sender a number, such as its port. The leaf 0 stands for none."""


@value
class Among:
    """The senders that a tree leads to one leaf. ``bounds`` includes them all."""

    tree: SenderTree
    leaf: int
    bounds: Selector


@value
class Capture:
    """One decision. ``origin`` is its field in the spec, such as ``rules[2]``, and ``port`` is the proxy's.

    ``forward`` has one of ``addresses`` for each family that it selects, and keeps the port if ``port`` is 0.
    ``hairpin`` has the clients that get this host's address, or is None if the rule doesn't ask for that.
    The action ``proxy`` is never compiled. It becomes ``redirect`` with ``is_own_proxy``. If its senders have
    different ports, ``listeners`` chooses among them, and ``port`` is only an example.
    ``is_bound``: a ``direct`` connection may leave only through the selector's one interface or exit, even later.
    """

    selector: Selector
    action: Action
    origin: str
    port: int = 0
    role: Role = "outbound-proxy"
    addresses: tuple[Cidr, ...] = ()
    hairpin: Addresses | None = None
    is_own_proxy: bool = False
    is_bound: bool = False
    listeners: Fork | None = None

    @property
    def ports(self) -> frozenset[int]:
        """The ports that it may lead to."""
        return self.listeners.leaves - {0} if self.listeners else frozenset((self.port,))

    @property
    def diverts(self) -> bool:
        """Whether the connection goes somewhere else than it was sent. Only one spec can decide that."""
        return self.is_proxied or self.action == "forward"

    @property
    def target(self) -> str:
        """Where it goes then, such as "port 1053" or "10.9.0.2 port 25"."""
        addresses = " or ".join(cidr.address for cidr in self.addresses)
        return f"{addresses} port {self.port}".strip() if self.port else addresses

    @property
    def is_proxied(self) -> bool:
        return self.action in ("tproxy", "redirect")


@value
class CaptureList:
    """One spec's decisions, of which the first that matches counts. ``reject`` overrules the other specs.

    ``proxy``: ``direct`` captures for the proxy's own traffic, which come first. Other specs don't proxy it either.
    ``takes_open_connections``: also select a TCP connection whose first segment isn't a SYN.
    ``tproxy_mark``: the connection mark for ``tproxy``, if the spec chooses it. A ``Host`` uses labels instead.
    ``is_sealed``: what the spec proxies or rejects never leaves directly. See ``core/compiler/passes/seal.py``.
    """

    name: str
    families: tuple[Family, ...]
    proxy: tuple[Capture, ...] = ()
    captures: tuple[Capture, ...] = ()
    takes_open_connections: bool = False
    tproxy_mark: Mark | None = None
    is_sealed: bool = False

    @property
    def is_host(self) -> bool:
        return self.tproxy_mark is None


@value
class ReturnPath:
    """Replies to a proxy that connects from its client's address to a server anywhere.

    ``for_anyone``: serve every process with a transparent socket, not only the sidecar.
    ``from_localhost``: the server may be on 127.0.0.1.
    ``is_gateway``: the clients' own connections to the same servers pass through TPROXY.
    ``clients``: their interfaces, or None if they may be behind any.
    ``keeps_port``: the proxy uses the client's port too.
    ``uses_mark``, ``uses_label``: how its connections are remembered, for an ``Interception`` and for a ``Host``.
    """

    origin: str
    families: tuple[Family, ...]
    transports: tuple[Transport, ...]
    for_anyone: bool
    from_localhost: bool = False
    is_gateway: bool = False
    clients: tuple[str, ...] | None = None
    keeps_port: bool = False
    uses_mark: bool = True
    uses_label: bool = False


@value
class Backend:
    """Replies that go to a front proxy on another host. ``mark`` routes them.

    It also remembers the connections that came from the proxy, unless the spec ``uses_label`` for that.
    ``is_beside_tproxy``: a transparent proxy answers other hosts from any port, so a port doesn't identify the replies.
    """

    routing: Routing
    mark: Mark
    families: tuple[Family, ...]
    uses_label: bool = False
    is_beside_tproxy: bool = False

    @property
    def routes_by_mark(self) -> bool:
        return bool(self.routing.reply_macs) or self.is_beside_tproxy
