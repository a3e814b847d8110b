"""The spec, which describes the traffic to intercept. ``core/spec/`` parses it and ``core/compiler/`` compiles it.

In list fields, ``"*"`` means all and an empty tuple means none. Attribute names are the YAML keys in snake case.
``docs/reference/spec.md`` describes every field.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

from meshnet.core.model import names
from meshnet.core.model.cidr import Cidr, Family, parse_cidr
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.marks import Mark
from meshnet.core.model.ports import PortRange, Transport, parse_decimal
from meshnet.core.model.value import rare_value

Ports = tuple[PortRange, ...] | Literal["*"]
Cidrs = tuple[Cidr, ...] | Literal["*"]
Clients = tuple[Cidr | Literal["node"], ...]
Groups = tuple[int, ...] | Literal["*"]
InboundMode = Literal["redirect", "tproxy", "none"]
OutboundMode = Literal["redirect", "tproxy", "none"]
ConnectTo = Literal["original", "loopback"]
Otherwise = Literal["direct", "reject"]
DnsCapture = Literal["off", "resolvers", "all"]
Families = tuple[Family, ...] | Literal["auto"]
Profile = Literal["meshnet", "istio"]
Transports = Literal["tcp", "udp", "all"]
Enrol = Literal["new-connections", "any-segment"]
ClientAddress = Literal["connection", "proxy-protocol", "x-forwarded-for"]

ALL: Literal["*"] = "*"
NODE: Literal["node"] = "node"
"""Keyword in ``inbound.excludeSources`` for the addresses that the node uses to connect to the pod."""


MAX_ID = 4294967294
"""The largest valid user or group id. The next value is (uid_t) -1, which means "no id"."""


def port(number: int) -> PortRange:
    """Return a range that contains a single port."""
    return PortRange(number, number)


@rare_value
class IdRange:
    """An inclusive range of user ids."""

    first: int
    last: int

    def __post_init__(self) -> None:
        if not 0 <= self.first <= self.last <= MAX_ID:
            raise InvalidValue(
                f"invalid id range ({self.first}-{self.last})", f"use 0 to {MAX_ID} with the smaller number first"
            )

    def covers(self, number: int) -> bool:
        return self.first <= number <= self.last

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"


def parse_id(text: str) -> int:
    """Parse a numeric user or group id."""
    number = parse_decimal(text)
    if number is None:
        raise InvalidValue(f"invalid id ({text})", "use a decimal number such as 1337, not a name")
    if number > MAX_ID:
        raise InvalidValue(f"id out of range ({text})", f"use 0 to {MAX_ID}")
    return number


@rare_value
class Sidecar:
    """Identifies the proxy's outbound traffic, which is never intercepted: by user id, group id or socket mark."""

    uids: tuple[int, ...] = (names.SIDECAR_ID,)
    gids: tuple[int, ...] = (names.SIDECAR_ID,)
    mark: int | None = None

    @property
    def has_identity(self) -> bool:
        return bool(self.uids or self.gids or self.mark is not None)

    known = has_identity  # deprecated


@rare_value
class Inbound:
    """Settings for traffic that enters the pod."""

    mode: InboundMode = "tproxy"
    port: PortRange = port(names.INBOUND_PORT)
    ports: Ports = ALL
    exclude_ports: tuple[PortRange, ...] = tuple(port(number) for number in names.SIDECAR_AGENT_PORTS)
    exclude_sources: Clients = ()
    tunnel_port: int | None = names.TUNNEL_PORT
    original_source: bool = True
    connect_to: ConnectTo = "original"
    own_pod: bool = True
    client_address: ClientAddress = "connection"
    trusted_peers: tuple[Cidr, ...] = ()
    udp_port: PortRange | None = None
    udp_ports: Ports = ALL
    validation_port: int | None = None
    refuse_closed_ports: bool = False

    @property
    def active(self) -> bool:
        """Whether inbound TCP is intercepted."""
        return self.mode != "none" and self.ports != ()

    @property
    def refuses_closed_ports(self) -> bool:
        """Whether ``refuse_closed_ports`` has an effect."""
        return self.refuse_closed_ports and self.active

    @property
    def has_istio_proxy(self) -> bool:
        """Whether the sidecar is Istio's, which shows in the port of its validation container."""
        return self.validation_port == names.VALIDATION_PORT

    @property
    def redirects_own_pod_like_istio(self) -> bool:
        """Whether own-pod connections are intercepted even on ports where other clients' connections aren't."""
        return self.has_istio_proxy and self.mode == "redirect" and self.own_pod

    @property
    def may_have_localhost_endpoints(self) -> bool:
        """Whether the proxy may connect to localhost as the client, although ``connect_to`` doesn't say so.

        A Sidecar resource can tell Istio's proxy to do that at any time, long after the rules were written.
        """
        return self.has_istio_proxy and self.active and self.original_source and self.connect_to == "original"

    @property
    def uses_passthrough(self) -> bool:
        """Whether any traffic can reach the inbound listener, and so go on from the passthrough address."""
        return self.active or self.udp_active or self.redirects_own_pod_like_istio

    @property
    def udp_active(self) -> bool:
        return self.mode != "none" and self.udp_port is not None and self.udp_ports != ()

    @property
    def udp_listeners(self) -> tuple[tuple[int, Ports], ...]:
        """Each UDP port of the proxy, with the application's ports that it receives.

        A range in ``udp_port`` has one listener for each port in ``udp_ports``, in order.
        """
        if self.udp_port is None or not self.udp_active:
            return ()
        if self.udp_port.is_single or self.udp_ports == "*":
            return ((self.udp_port.first, self.udp_ports),)
        numbers = (number for ports in self.udp_ports for number in range(ports.first, ports.last + 1))
        listeners = range(self.udp_port.first, self.udp_port.last + 1)
        return tuple((listener, (port(number),)) for listener, number in zip(listeners, numbers, strict=False))

    @property
    def excluded_cidrs(self) -> tuple[Cidr, ...]:
        """The entries of ``exclude_sources``, without the keyword "node"."""
        return tuple(source for source in self.exclude_sources if not isinstance(source, str))

    @property
    def excludes_node(self) -> bool:
        """Whether ``exclude_sources`` contains the keyword "node", meaning the addresses of the pod's node."""
        return NODE in self.exclude_sources


@rare_value
class UserExclusion:
    """Excludes some users' outbound traffic from interception, optionally limited by port and transport."""

    uids: tuple[IdRange, ...]
    ports: Ports = ALL
    transport: Transports = "all"


@rare_value
class Outbound:
    """Settings for traffic that the pod's processes send."""

    mode: OutboundMode = "redirect"
    port: int = names.OUTBOUND_PORT
    udp_port: int | None = None
    cidrs: Cidrs = ALL
    exclude_cidrs: tuple[Cidr, ...] = ()
    ports: tuple[PortRange, ...] = ()
    exclude_ports: tuple[PortRange, ...] = ()
    groups: Groups = ALL
    exclude_groups: tuple[int, ...] = ()
    exclude_users: tuple[UserExclusion, ...] = ()
    loopback_cidr: Cidr = parse_cidr("127.0.0.1/32")
    loopback_ports: tuple[PortRange, ...] = ()
    otherwise: Otherwise = "direct"
    users: tuple[IdRange | str, ...] | Literal["*"] = ALL
    cgroups: tuple[str, ...] | Literal["*"] = ALL
    original_source: bool = False
    original_port: bool = False

    @property
    def user_names(self) -> tuple[str, ...]:
        return () if self.users == "*" else tuple(user for user in self.users if isinstance(user, str))

    @property
    def active(self) -> bool:
        """Whether any outbound traffic is intercepted."""
        return self.mode != "none" and bool(self.cidrs or self.ports or self.loopback_ports)

    @property
    def listeners(self) -> tuple[tuple[Transport, int], ...]:
        """The (protocol, port) of each outbound listener of the proxy, such as ``("tcp", 15001)``."""
        if not self.active:
            return ()
        if self.udp_port is None:
            return (("tcp", self.port),)
        return ("tcp", self.port), ("udp", self.udp_port)


@rare_value
class Dns:
    capture: DnsCapture = "off"
    port: int = names.DNS_PROXY_PORT
    resolvers: tuple[Cidr, ...] = ()


@rare_value
class InterfaceNetwork:
    """An interface and its attached network, with at most one CIDR per family."""

    interface: str
    cidrs: tuple[Cidr, ...]


@rare_value
class Interfaces:
    """Interfaces that need special handling. A trailing ``+`` in a name is a wildcard, as in iptables."""

    exclude: tuple[str, ...] = ()
    guest: tuple[str, ...] = ()
    networks: tuple[InterfaceNetwork, ...] = ()

    @property
    def all_guests(self) -> tuple[str, ...]:
        """All interfaces that lead to guests (VMs or nested containers), whose traffic is treated as outbound."""
        return (*self.guest, *(network.interface for network in self.networks))

    capturing = all_guests  # deprecated


@rare_value
class Passthrough:
    """The sidecar's source addresses for connections to the application, unless it uses the client's address."""

    ipv4: Cidr = parse_cidr(names.PASSTHROUGH4)
    ipv6: Cidr = parse_cidr(names.PASSTHROUGH6)

    def for_family(self, family: Family) -> Cidr:
        return self.ipv4 if family == 4 else self.ipv6

    of = for_family  # deprecated


@rare_value
class Marks:
    """The marks, and the bits that they may use. A default that the rules don't use may lie outside ``mask``."""

    inbound: int = names.INBOUND_MARK
    outbound: int = names.OUTBOUND_MARK
    mask: int = names.MARK_MASK
    connection: int = names.CONNECTION_MARK

    @property
    def connection_mark(self) -> Mark:
        return Mark(self.connection & self.mask, self.mask)

    @property
    def inbound_mark(self) -> Mark:
        return Mark(self.inbound & self.mask, self.mask)

    @property
    def outbound_mark(self) -> Mark:
        return Mark(self.outbound & self.mask, self.mask)

    def spare_numbers(self) -> Iterator[int]:
        """Yield the numbers within the mask that none of the marks has, smallest first."""
        number = 0
        while number := (number - self.mask) & self.mask:  # counts up in the mask's bits only
            if number not in (self.inbound, self.outbound, self.connection):
                yield number


@rare_value
class Routing:
    table: int = names.ROUTE_TABLE
    return_path: bool = False
    reply_via: tuple[Cidr, ...] = ()
    reply_ports: tuple[PortRange, ...] = ()
    reply_macs: tuple[str, ...] = ()
    reply_table: int = names.REPLY_TABLE
    reply_interfaces: tuple[str, ...] = ()  # only in a Host


@rare_value
class Nftables:
    """Settings for the nftables backend."""

    table: str = names.NFT_TABLE


@rare_value
class SpecSource:
    """The file that a spec was loaded from, and the line number of each key and list item, by field path.

    If ``meshnet up`` built the spec, ``flags`` has the flag behind each rule, as in ``{"rules[0]": "--deny"}``.
    All instances compare equal, so that source locations do not affect the equality of specs.
    """

    file: str = ""
    key_lines: Mapping[str, int] = {}
    item_lines: Mapping[str, Sequence[int]] = {}
    flags: Mapping[str, str] = {}

    def line_number(self, path: str) -> int:
        """Return the 1-based line of a path such as ``inbound.excludePorts[1]``.

        Falls back to the closest parent if the path does not appear in the file.
        """
        while path and path not in self.key_lines:
            list_path, bracket, subscript = path.rpartition("[")
            index = subscript.removesuffix("]")
            if not bracket or not path.endswith("]"):
                path, _, _ = path.rpartition(".")  # inbound.ports -> inbound
            elif index.isdecimal() and int(index) < len(self.item_lines.get(list_path, ())):
                return self.item_lines[list_path][int(index)]
            else:
                path = list_path  # inbound.ports[1] -> inbound.ports
        return self.key_lines.get(path, 1)

    def location(self, path: str) -> str:
        """Return ``file:line`` for a field path, or "" if the spec was not loaded from a file."""
        return f"{self.file}:{self.line_number(path)}" if self.file else ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SpecSource)

    def __hash__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return f"SpecSource({self.file!r})"


@rare_value
class Spec:
    """The complete interception settings for one pod. ``spec/check`` validates that the fields are consistent."""

    name: str = "default"
    profile: Profile = "meshnet"
    families: Families = "auto"
    sidecar: Sidecar = Sidecar()
    inbound: Inbound = Inbound()
    outbound: Outbound = Outbound()
    dns: Dns = Dns()
    interfaces: Interfaces = Interfaces()
    passthrough: Passthrough = Passthrough()
    marks: Marks = Marks()
    routing: Routing = Routing()
    drop_invalid: bool = False
    enrol: Enrol = "new-connections"
    nftables: Nftables = Nftables()
    source: SpecSource = SpecSource()

    @property
    def intercepts_anything(self) -> bool:
        return self.inbound.active or self.inbound.udp_active or self.outbound.active or self.dns.capture != "off"

    @property
    def has_guests_before_exclusions(self) -> bool:
        """Whether a guest is intercepted even on an excluded interface, as under Istio's rules."""
        return self.profile == "istio" or (self.inbound.has_istio_proxy and self.outbound.mode != "tproxy")

    @property
    def is_only_a_sidecar(self) -> bool:
        """Whether the spec has nothing of a host's. Its rules then don't depend on its name."""
        return not (self.selects_like_a_host or self.has_return_path or self.routing.reply_via)

    @property
    def user_names(self) -> tuple[str, ...]:
        return self.outbound.user_names

    @property
    def group_names(self) -> tuple[str, ...]:
        return ()

    @property
    def container_names(self) -> tuple[str, ...]:
        return ()

    @property
    def cgroup_paths(self) -> tuple[str, ...]:
        return () if self.outbound.cgroups == "*" else self.outbound.cgroups

    @property
    def selects_like_a_host(self) -> bool:
        """Whether the outbound settings need more than a pod's redirects."""
        return self.outbound.mode == "tproxy" or (self.outbound.users, self.outbound.cgroups) != (ALL, ALL)

    @property
    def needs_host_facts(self) -> bool:
        return bool(self.selects_like_a_host or self.routing.return_path or self.routing.reply_via)

    @property
    def has_return_path(self) -> bool:
        """Whether replies to connections from a client's address are delivered to the proxy on this host."""
        return self.routing.return_path or (self.outbound.active and self.outbound.original_source)


Source = SpecSource  # deprecated
