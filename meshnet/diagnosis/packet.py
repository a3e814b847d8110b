"""A packet to ask about, as a user describes it, and what it is in a namespace."""

from __future__ import annotations

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue, UsageError
from meshnet.model.flow import Flow
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.flow import Direction, FlowTransport, State
    from meshnet.model.host import Host

REMOTE: dict[Family, str] = {4: "203.0.113.9", 6: "2001:db8:1::9"}
CLIENT: dict[Family, str] = {4: "192.0.2.1", 6: "2001:db8::1"}
POD: dict[Family, str] = {4: "192.0.2.2", 6: "2001:db8::2"}
"""The addresses of documentation (RFC 5737, RFC 3849) stand for ends that aren't named."""

DPORT, SPORT = 80, 40000
ECHO: dict[Family, int] = {4: 8, 6: 128}
"""RFC 792, RFC 4443."""


@value
class Packet:
    """A packet that enters a pod (``way="in"``), or that a process of the pod sends (``"out"``).

    By default a client sends it to port 80 of the pod, or the pod to port 80 of a remote server. ``dport`` is the type
    for ICMP, by default an echo request. ``uid``, ``gid`` and ``groups`` are the sender's; with ``way="in"`` they are
    the sidecar's. ``mark`` is on the packet, and ``state`` is what conntrack makes of it.
    """

    way: Direction = "in"
    src: str = ""
    dst: str = ""
    dport: int | None = None
    sport: int = 0
    proto: FlowTransport = "tcp"
    iface: str = "eth0"
    uid: int | None = None
    gid: int | None = None
    groups: tuple[int, ...] = ()
    mark: int = 0
    state: State = "NEW"

    def __post_init__(self) -> None:
        families = {end: address_of(text, end)[0] for end, text in (("src", self.src), ("dst", self.dst)) if text}
        if len(set(families.values())) > 1:
            raise UsageError("src and dst are of different families", hint="both IPv4 or both IPv6")
        if self.proto == "icmp" and (self.dport or 0) > 255:
            raise InvalidValue(f"dport {self.dport} is not a type of ICMP", "0 to 255")
        if not 0 < len(self.iface.encode()) <= 15:
            raise InvalidValue(f"iface {self.iface!r} is not an interface name", "1 to 15 bytes, such as eth0")

    @property
    def family(self) -> Family:
        """The family of the addresses; IPv4 if there are none."""
        return parse_address(self.src or self.dst)[0] if self.src or self.dst else 4

    @property
    def port(self) -> int:
        if self.dport is not None:
            return self.dport
        return ECHO[self.family] if self.proto == "icmp" else DPORT

    def flow(self, host: Host) -> Flow:
        """Return the flow that this packet begins in a namespace."""
        from meshnet.simulate.routing import Routing

        family, way, uid = self.family, self.way, self.uid or 0
        link = host.link(self.iface)
        mine = (link.primary_address(family) if link is not None else None) or parse_address(POD[family])[1]
        other = parse_address((self.src if way == "in" else self.dst) or (CLIENT if way == "in" else REMOTE)[family])[1]
        routing = Routing(host, family)
        if way == "in":
            source, destination = other, parse_address(self.dst)[1] if self.dst else mine
        else:
            chosen = parse_address(self.src)[1] if self.src else routing.default_source(other, self.mark, uid)
            source, destination = mine if chosen is None else chosen, other
        found = routing.find(destination, source, self.mark, "lo", uid=uid)
        leaves = "lo" if found is None or found.kind == "local" else found.link
        return Flow(
            way,
            family,
            self.proto,
            source,
            destination,
            self.port,
            self.iface if way == "in" else leaves,
            uid if way == "out" else None,
            (self.gid or 0) if way == "out" else None,
            self.mark,
            self.sport or SPORT,
            self.groups,
            self.state,
        )


def address_of(text: str, name: str) -> tuple[Family, int]:
    """Return the family and number of an address. InvalidValue says which field it is in."""
    try:
        return parse_address(text)
    except InvalidValue as error:
        raise InvalidValue(f"{name}: {error.message}", error.hint) from None
