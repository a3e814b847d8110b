"""The user's description of a packet, and its conversion to a flow that the simulator can follow."""

from __future__ import annotations

import re

from meshnet.core.model import arguments
from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.flow import Direction, Flow, FlowTransport, State
from meshnet.core.model.hostname import normalise_host_name
from meshnet.core.model.names import is_mac
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.value import value
from meshnet.core.rules.packet import ICMP, PROTOCOL_NUMBERS
from meshnet.simulate.stack.routing import Routing, TransportKey

DEFAULT_SERVER: dict[Family, str] = {4: "203.0.113.9", 6: "2001:db8:1::9"}
DEFAULT_CLIENT: dict[Family, str] = {4: "192.0.2.1", 6: "2001:db8::1"}
DEFAULT_POD: dict[Family, str] = {4: "192.0.2.2", 6: "2001:db8::2"}
"""Defaults for omitted addresses, from the ranges reserved for documentation (RFC 5737, RFC 3849)."""

DEFAULT_DPORT = 80
DEFAULT_SPORT = 40000
CGROUP_PREFIX = re.compile(r"^(?:0::|/sys/fs/cgroup(?:/unified)?(?=/|$))")
ECHO_REQUEST: dict[Family, int] = {4: 8, 6: 128}
"""The ICMP type of an echo request in each family (RFC 792, RFC 4443)."""


@value
class Packet:
    """A packet that enters a pod (``direction="in"``) or is sent by a process in the pod (``"out"``).

    By default, an inbound packet goes to port 80 of the pod, and an outbound packet to port 80 of a remote server. For
    ICMP, ``dport`` is the message type and defaults to an echo request.

    For an outbound packet, ``uid``, ``gid`` and ``groups`` identify the sender. For an inbound packet, they identify
    the sidecar. ``mark`` is the packet mark, and ``state`` is the conntrack state.
    ``cgroup`` is the sender's cgroup v2 path, and ``source_mac`` the MAC address of the previous hop.
    For ``explain``, ``dst`` may be a host name, which then moves to ``name``.
    """

    direction: Direction = "in"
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
    cgroup: str | None = None
    source_mac: str | None = None
    name: str = ""

    def __post_init__(self) -> None:
        if isinstance(self.dst, str) and (name := normalise_host_name(self.dst)):
            object.__setattr__(self, "name", name)
            object.__setattr__(self, "dst", "")
        arguments.check_choice("direction", self.direction, ("in", "out"))
        arguments.check_choice("proto", self.proto, ("tcp", "udp", "icmp"))
        arguments.check_choice("state", self.state, ("NEW", "ESTABLISHED", "RELATED", "INVALID", "UNTRACKED"))
        arguments.check_optional_numbers(arguments.PORTS_OR_ZERO, dport=self.dport, sport=self.sport)
        arguments.check_optional_numbers(arguments.IDS, uid=self.uid, gid=self.gid)
        arguments.check_number("mark", self.mark, arguments.MARKS)
        arguments.check_text("iface", self.iface)
        object.__setattr__(self, "groups", arguments.as_tuple("groups", self.groups))
        for group in self.groups:
            arguments.check_number("groups", group, arguments.IDS)
        self._normalise_sender()
        families = set()
        for field, address in (("src", self.src), ("dst", self.dst)):
            if address not in ("", None):
                arguments.check_text(field, address)
                family, _ = parse_address_field(address, field)
                families.add(family)
        if len(families) > 1:
            raise UsageError(
                f"source {self.src} and destination {self.dst} have different address families",
                hint="use two IPv4 or two IPv6 addresses",
            )
        if self.proto == "icmp" and (self.dport or 0) > 255:
            raise InvalidValue(f"invalid ICMP type {self.dport}", "for ICMP, --dport is the message type; use 0 to 255")
        if not 0 < len(self.iface.encode(errors="replace")) <= 15:
            raise InvalidValue(f"invalid interface name {self.iface!r}", "use a name of 1 to 15 bytes, such as eth0")

    def _normalise_sender(self) -> None:
        if self.cgroup is not None:
            arguments.check_text("cgroup", self.cgroup)
            if self.direction == "in":
                raise UsageError("an inbound packet has no sending cgroup", hint="add --out, or omit --cgroup")
            object.__setattr__(self, "cgroup", CGROUP_PREFIX.sub("", self.cgroup).strip("/"))
        if self.source_mac is not None:
            arguments.check_text("source_mac", self.source_mac)
            if not is_mac(self.source_mac.lower()):
                raise InvalidValue(f"invalid MAC address {self.source_mac!r}", "use the form 02:00:00:00:00:01")
            if self.direction == "out":
                raise UsageError("an outbound packet has no source MAC address yet", hint="use --in, or omit --src-mac")
            object.__setattr__(self, "source_mac", self.source_mac.lower())

    @property
    def family(self) -> Family:
        """The family of the addresses; IPv4 if there are none."""
        family, _ = parse_address(self.src or self.dst or DEFAULT_POD[4])
        return family

    @property
    def port(self) -> int:
        """The destination port or ICMP type, with the default applied."""
        if self.dport is not None:
            return self.dport
        return ECHO_REQUEST[self.family] if self.proto == "icmp" else DEFAULT_DPORT

    def _transport_key(self) -> TransportKey:
        if self.proto == "icmp":
            return ICMP[self.family], 0, 0
        return PROTOCOL_NUMBERS[self.proto], self.sport, self.port

    def _arrival_interface(self, routing: Routing) -> str:
        """Return ``iface``. On a host without eth0, the default is the interface that leads to the source."""
        if self.iface != "eth0" or self.iface in routing.links:
            return self.iface
        route = routing.find(address_to_int(self.src or DEFAULT_CLIENT[self.family]), 0, 0, "lo")
        return route.link if route is not None and route.link else self.iface

    def lacks_source(self, network: NetworkConfig) -> bool:
        """Return whether a route such as ``local default`` leaves this unbound sender without a local address."""
        if self.direction == "in" or self.src:
            return False
        routing = Routing(network, self.family)
        destination = address_to_int(self.dst or DEFAULT_SERVER[self.family])
        source = routing.default_source(destination, self.mark, self.uid or 0, self._transport_key())
        return source == destination and not routing.is_local(destination)

    def flow(self, network: NetworkConfig) -> Flow:
        """Return this packet as a flow, filling in omitted addresses and the output interface from ``network``."""
        if self.name:
            raise InvalidValue(f"invalid address ({self.name})", "use an IP address; only explain takes a name")
        family = self.family
        direction = self.direction
        uid = self.uid or 0
        routing = Routing(network, family)
        iface = self._arrival_interface(routing) if direction == "in" else self.iface
        link = network.link(iface)
        interface_address = link.primary_address(family) if link is not None else None
        pod_address = interface_address or address_to_int(DEFAULT_POD[family])
        transport = self._transport_key()
        if direction == "in":
            source = address_to_int(self.src or DEFAULT_CLIENT[family])
            destination = address_to_int(self.dst) if self.dst else pod_address
        else:
            destination = address_to_int(self.dst or DEFAULT_SERVER[family])
            preferred_source = (
                address_to_int(self.src) if self.src else routing.default_source(destination, self.mark, uid, transport)
            )
            if self.lacks_source(network):
                preferred_source = routing.select_source("lo", destination)
            source = pod_address if preferred_source is None else preferred_source
        # For policy routing, a locally sent packet has the input interface lo.
        route = routing.find(destination, source, self.mark, in_interface="lo", uid=uid, transport=transport)
        output_interface = "lo" if route is None or route.kind == "local" else route.link
        return Flow(
            direction,
            family,
            self.proto,
            source,
            destination,
            port=self.port,
            interface=iface if direction == "in" else output_interface,
            uid=uid if direction == "out" else None,
            gid=(self.gid or 0) if direction == "out" else None,
            mark=self.mark,
            source_port=self.sport or DEFAULT_SPORT,
            groups=self.groups,
            state=self.state,
            cgroup=self.cgroup,
            mac=self.source_mac,
        )


def address_to_int(text: str) -> int:
    _, address = parse_address(text)
    return address


def parse_address_field(text: str, field: str) -> tuple[Family, int]:
    """Return the family and integer value of an IP address. Raises InvalidValue with ``field`` in its message."""
    try:
        return parse_address(text)
    except InvalidValue as error:
        raise InvalidValue(f"{field}: {error.message}", error.hint) from None
