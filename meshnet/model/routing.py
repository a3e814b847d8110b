"""Policy rules, routes and addresses of ``lo``, planned or read from a namespace. Their text is what ``ip`` takes."""

from __future__ import annotations

from meshnet.model.cidr import ADDRESS_BITS, LOOPBACK
from meshnet.model.names import ROUTE_PROTOCOL, RULE_PRIORITY
from meshnet.model.text import printable
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Literal

    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.marks import Mark

LOCAL = 2
TYPES = {
    1: "unicast",
    LOCAL: "local",
    3: "broadcast",
    4: "anycast",
    5: "multicast",
    6: "blackhole",
    7: "unreachable",
    8: "prohibit",
    9: "throw",
}
"""The types of routes, as linux/rtnetlink.h numbers them (RTN_UNICAST and so on)."""


@value
class PolicyRule:
    """Packets with these properties look up ``table`` first. An empty field selects nothing.

    ``message`` is the kernel's own message about a rule that was read and has more than a mark. It is sent back as it
    is to delete the rule or to add it again, so selectors that have no field here are kept, and names are never text.
    """

    family: Family
    mark: Mark | None
    table: int
    priority: int = RULE_PRIORITY
    protocol: int = ROUTE_PROTOCOL
    source: Cidr | None = None
    destination: Cidr | None = None
    incoming: str = ""
    outgoing: str = ""
    inverted: bool = False
    message: bytes = b""

    noun = "rule"

    def __str__(self) -> str:
        selectors = (
            ("from", self.source),
            ("to", self.destination),
            ("fwmark", self.mark),
            ("iif", printable(self.incoming)),
            ("oif", printable(self.outgoing)),
            ("lookup", self.table or None),  # a rule may also drop packets or skip other rules
            ("pref", self.priority),
            ("protocol", self.protocol),
        )
        return ("not " if self.inverted else "") + _words(selectors)


@value
class Route:
    """Packets to ``destination`` are delivered here, or as ``kind`` says.

    ``metric`` is 0 for the family's default. ``message`` is there for every route that is more than local, as for a
    policy rule.
    """

    destination: Cidr
    table: int
    protocol: int = ROUTE_PROTOCOL
    kind: int = LOCAL
    device: str = "lo"
    gateway: str = ""
    metric: int = 0
    message: bytes = b""

    noun = "route"

    @property
    def family(self) -> Family:
        return self.destination.family

    def __str__(self) -> str:
        block = self.destination
        destination = "default" if block.covers_all else block.address if block.single else str(block)
        selectors = (
            ("via", self.gateway),
            ("dev", printable(self.device)),
            ("table", self.table),
            ("proto", self.protocol),
            ("metric", self.metric or None),
        )
        return f"{TYPES.get(self.kind, self.kind)} {destination} {_words(selectors)}"


def is_localnet_marker(entry: PolicyRule | Route | LocalAddress) -> bool:
    """Whether this is the route that stands beside route_localnet while the setting is meshnet's.

    A sysctl has no field for who has set it. Such a route is only added if the setting was off before, so remove knows
    the value to go back to.
    """
    return isinstance(entry, Route) and entry.kind == LOCAL and entry.destination == LOOPBACK[4]


@value
class LocalAddress:
    """An address on ``lo``."""

    address: Cidr

    noun = "addr"

    @property
    def family(self) -> Family:
        return self.address.family

    def __str__(self) -> str:
        return f"{self.address.address}/{ADDRESS_BITS[self.family]} dev lo"


@value
class RoutingChange:
    """One entry to add, to delete, or to put in the place of the same route of somebody else's."""

    verb: Literal["add", "replace", "del"]
    entry: PolicyRule | Route | LocalAddress

    @property
    def line(self) -> str:
        """The line of ``ip -batch`` that would do it."""
        entry = self.entry
        tail = " nodad" if isinstance(entry, LocalAddress) and (self.verb, entry.family) == ("add", 6) else ""
        return f"{entry.noun} {self.verb} {entry}{tail}"

    def __str__(self) -> str:
        return f"ip -{self.entry.family} {self.line}"


def _words(selectors: Iterable[tuple[str, object]]) -> str:
    return " ".join(f"{name} {selected}" for name, selected in selectors if selected not in (None, ""))
