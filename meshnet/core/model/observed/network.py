"""The simulator's model of a network namespace: interfaces, routes, policy rules, sockets and ipsets."""

from __future__ import annotations

from typing import Literal

from meshnet.core.model.cidr import Cidr, Family
from meshnet.core.model.plan import SetText
from meshnet.core.model.ports import Transport
from meshnet.core.model.ranges import Ranges, merge_ranges
from meshnet.core.model.routing import PolicyRule, Route
from meshnet.core.model.value import value

FORWARDING_SYSCTLS: dict[Family, str] = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}
SRC_VALID_MARK_ORIGINS = "Tailscale, wg-quick and some CNI plugins turn it on again at each start"
BRIDGE_SYSCTLS: dict[Family, str] = {4: "net.bridge.bridge-nf-call-iptables", 6: "net.bridge.bridge-nf-call-ip6tables"}


@value
class Address:
    """An interface address (``number``, as an integer) and its prefix length."""

    family: Family
    number: int
    prefix: int


@value
class Link:
    """A network interface.

    The sysctl fields hold effective values, which combine the ``all`` and per-interface settings (ip-sysctl.rst).
    """

    name: str
    addresses: tuple[Address, ...] = ()
    route_localnet: bool = False
    rp_filter: Literal[0, 1, 2] = 0
    src_valid_mark: bool = False
    accept_local: bool = False
    is_bridge: bool = False
    master: str = ""  # the bridge or bond that receives this interface's packets
    bridge_netfilter: tuple[Family, ...] = ()  # the families for which br_netfilter runs the IP hooks on this bridge
    hairpin: str = ""  # "off" or "promiscuous" for a bridge without a port in hairpin mode

    def primary_address(self, family: Family) -> int | None:
        """Return the first address of ``family`` as an integer, or None. REDIRECT and TPROXY use it by default."""
        return next((address.number for address in self.addresses if address.family == family), None)


LOOPBACK_LINK = Link("lo", (Address(4, 0x7F000001, 8), Address(6, 1, 128)))


@value
class Listener:
    """A listening socket. ``address`` is None for the wildcard address, and ``family`` is None for dual-stack."""

    name: str
    transport: Transport
    port: int
    family: Family | None = None
    address: int | None = None
    transparent: bool = False
    uid: int = 0
    gid: int = 0


@value
class SetMember:
    """An ipset entry: a CIDR, a port range, or both. ``ports`` is None to match all ports."""

    cidr: Cidr | None = None
    ports: tuple[int, int] | None = None
    protocol: int | None = None


@value
class IpSet:
    """An ipset. ``dimensions`` comes from the set type: ``("net", "port")`` for ``hash:net,port``."""

    name: str
    dimensions: tuple[str, ...]
    members: tuple[SetMember, ...]

    @property
    def address_ranges(self) -> Ranges:
        """The addresses of all members, as sorted ranges that don't overlap."""
        ranges = [(member.cidr.network, member.cidr.last) for member in self.members if member.cidr is not None]
        return merge_ranges(ranges)

    @property
    def port_ranges(self) -> Ranges:
        """The (first, last) port of each member that has ports."""
        return tuple(member.ports for member in self.members if member.ports is not None)


def to_simulated_ipset(ipset: SetText) -> IpSet:
    """Convert an ipset from a plan to the simulator's representation."""
    if ipset.type == "bitmap:port":
        return IpSet(ipset.name, dimensions=("port",), members=tuple(SetMember(ports=ports) for ports in ipset.members))
    family: Family = 6 if ipset.family == 6 else 4
    cidrs = (Cidr(family, network, prefix) for network, prefix in ipset.members)
    return IpSet(ipset.name, dimensions=("net",), members=tuple(SetMember(cidr) for cidr in cidrs))


@value
class NetworkConfig:
    """The state of a network namespace, apart from its netfilter rules.

    ``assume_listeners``: in addition to ``listeners``, assume that an application listens on every destination port and
    a transparent socket on every TPROXY port.
    ``assume_default_rules``: in addition to ``policy_rules``, assume those for the local, main and default tables.
    ``assume_subnet_routes``: in addition to ``routes``, assume a route to the subnet of each address.
    """

    links: tuple[Link, ...] = (LOOPBACK_LINK,)
    routes: tuple[Route, ...] = ()
    policy_rules: tuple[PolicyRule, ...] = ()
    listeners: tuple[Listener, ...] = ()
    sets: tuple[IpSet, ...] = ()
    forwarding_families: tuple[Family, ...] = ()
    assume_listeners: bool = True
    assume_default_rules: bool = True
    assume_subnet_routes: bool = True

    def link(self, name: str) -> Link | None:
        return next((link for link in self.links if link.name == name), None)


def is_tailscale(interface: str) -> bool:
    """Return whether an interface has the name that tailscaled gives its own."""
    return interface.startswith("tailscale")
