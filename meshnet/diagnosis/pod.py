"""Build the simulated pod's interfaces, routes and sidecar.

A live namespace supplies its real network configuration. For a spec or saved rules, meshnet assumes a typical pod.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

from meshnet.core.model import arguments
from meshnet.core.model.cidr import ADDRESS_BITS, LOCALHOST, LOOPBACK, Cidr, Family, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import LOOPBACK_LINK, Address, Link, Listener, NetworkConfig
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import PortRange, parse_decimal
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route, unicast_route
from meshnet.core.model.spec import Passthrough
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace, value
from meshnet.core.rules.extensions.addresses import Address as AddressMatch
from meshnet.core.rules.extensions.interfaces import TO_LOOPBACK_INTERFACE
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Return
from meshnet.core.rules.ruleset import RuleSet
from meshnet.core.rules.trace import ProxyPorts
from meshnet.diagnosis.conversations.capture_rules import of_kind, required
from meshnet.diagnosis.packet import DEFAULT_POD, Packet, parse_address_field
from meshnet.diagnosis.subject import LoadedRules

SidecarMode = Literal["original-source", "passthrough", "loopback"]

FAMILIES: tuple[Family, ...] = (4, 6)
EXTRA_INTERFACE_ADDRESSES = ("198.18.0.1", "2001:db8:2::1")
"""The default addresses of an interface other than eth0."""
ANY_PACKET = Packet()


@value
class PodSettings:
    """Assumptions about a simulated pod and its sidecar. Fields set to None are inferred from the spec or the rules.

    ``addresses`` have the format ``10.0.0.9/24`` or ``net1=10.1.0.9/24``. If ``policy_route`` is true, a policy rule
    delivers marked packets locally.

    ``sidecar`` selects how the sidecar connects to the application: from the client's address ("original-source"), from
    the passthrough address ("passthrough"), or to localhost ("loopback").

    ``upstream`` is the ``ADDRESS:PORT`` that a front proxy connects to from its client's address.
    """

    addresses: tuple[str, ...] = ()
    route_localnet: bool | None = None
    src_valid_mark: bool = False
    forward: bool = True
    policy_route: bool = True
    inbound_port: int | None = None
    outbound_port: int | None = None
    dns_port: int | None = None
    sidecar: SidecarMode | None = None
    sidecar_uid: int | None = None
    sidecar_gid: int | None = None
    sidecar_mark: int | None = None
    upstream: str | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "addresses", arguments.as_tuple("addresses", self.addresses))
        for address in self.addresses:
            arguments.check_text("addresses", address)
            parse_interface_address(address)
        arguments.check_flags(
            route_localnet=self.route_localnet,
            src_valid_mark=self.src_valid_mark,
            forward=self.forward,
            policy_route=self.policy_route,
        )
        arguments.check_optional_numbers(
            arguments.PORTS, inbound_port=self.inbound_port, outbound_port=self.outbound_port, dns_port=self.dns_port
        )
        arguments.check_choice("sidecar", self.sidecar, ("original-source", "passthrough", "loopback", None))
        arguments.check_optional_numbers(arguments.IDS, sidecar_uid=self.sidecar_uid, sidecar_gid=self.sidecar_gid)
        arguments.check_optional_numbers(arguments.MARKS, sidecar_mark=self.sidecar_mark)
        if self.upstream is not None:
            arguments.check_text("upstream", self.upstream)
            parse_upstream(self.upstream)


def parse_upstream(text: str) -> tuple[Family, int, int]:
    host, _, port_text = text.rpartition(":")
    port = parse_decimal(port_text)
    if not host or not port or port > 0xFFFF or (":" in host and not host.startswith("[")):
        raise InvalidValue(f"invalid upstream {text}", "use the form 10.0.0.7:8080 or [fd00::7]:8080")
    return *parse_address_field(host.strip("[]"), "upstream"), port


def simulated_network(
    loaded_rules: LoadedRules, packet: Packet, settings: PodSettings, *, route_localnet: bool = False
) -> NetworkConfig:
    """Return the network configuration to simulate.

    For a live namespace, this is the real configuration. Otherwise it is the ``bare_network``, plus the policy routing
    that the rules need.
    """
    if loaded_rules.network is not None:  # the rules came from a live namespace
        return loaded_rules.network
    if packet.direction == "in" and loaded_rules.clients.build_test()(packet.iface):
        packet = Packet(iface=packet.iface)  # its destination is not the gateway's address
    network = replace(bare_network(settings, packet, route_localnet=route_localnet), sets=loaded_rules.sets)
    return _with_policy_routing(network, loaded_rules) if settings.policy_route else network


def bare_network(settings: PodSettings, packet: Packet = ANY_PACKET, *, route_localnet: bool = False) -> NetworkConfig:
    """Return a host with the addresses in ``settings`` and ``packet``, and default routes via eth0.

    ``route_localnet`` applies unless ``settings`` has a value for it.
    """
    localnet = route_localnet if settings.route_localnet is None else bool(settings.route_localnet)
    links = (
        Link(name, tuple(addresses), route_localnet=localnet, src_valid_mark=settings.src_valid_mark)
        for name, addresses in _assume_interface_addresses(packet, settings).items()
    )
    routes = tuple(unicast_route(Cidr(family, network=0, prefix=0), "eth0") for family in FAMILIES)
    return NetworkConfig((LOOPBACK_LINK, *links), routes, forwarding_families=FAMILIES if settings.forward else ())


def with_listeners(network: NetworkConfig, sockets: Iterable[ListeningSocket]) -> NetworkConfig:
    """Return the network with a namespace's real listeners, which take precedence over assumed ones."""
    listeners = tuple(
        Listener(
            printable(sock.process.name) if sock.process else "",
            sock.transport,
            sock.port,
            None if sock.dual_stack else sock.family,
            sock.address,
            sock.transparent,
            sock.process.uid if sock.process else sock.uid,
            sock.process.gid if sock.process else sock.uid,
        )
        for sock in sockets
    )
    return replace(network, listeners=listeners)


def _assume_interface_addresses(packet: Packet, settings: PodSettings) -> dict[str, list[Address]]:
    """Return the addresses of each interface, as given in ``settings``.

    If none is given for eth0, use the pod's address from the packet, or else a default address.
    """
    addresses: dict[str, list[Address]] = {}
    for interface, address in map(parse_interface_address, settings.addresses):
        addresses.setdefault(interface, []).append(address)
    eth0 = addresses.setdefault("eth0", [])
    pod_address = packet.dst if packet.direction == "in" else packet.src
    uses_eth0 = packet.direction == "out" or packet.iface == "eth0"
    if not eth0 and pod_address and uses_eth0 and not _belongs_on_lo(pod_address):
        eth0.append(in_usual_subnet(pod_address))
    families = {address.family for address in eth0}
    eth0 += (in_usual_subnet(text) for family, text in DEFAULT_POD.items() if family not in families)
    if packet.iface != "lo":
        addresses.setdefault(packet.iface, list(map(in_usual_subnet, EXTRA_INTERFACE_ADDRESSES)))
    return addresses


def in_usual_subnet(text: str) -> Address:
    """Return an interface address with the prefix length 24, or 64 for IPv6."""
    family, number = parse_address(text)
    return Address(family, number, 24 if family == 4 else 64)


def proxy_ports(loaded_rules: LoadedRules, settings: PodSettings) -> ProxyPorts:
    """Return the sidecar's listening ports, with the overrides from ``settings`` applied."""
    proxies = loaded_rules.proxies
    inbound = settings.inbound_port
    return replace(
        proxies,
        inbound=proxies.inbound if inbound is None else PortRange(inbound, inbound),
        outbound=proxies.outbound if settings.outbound_port is None else settings.outbound_port,
        dns=proxies.dns if settings.dns_port is None else settings.dns_port,
    )


def _belongs_on_lo(text: str) -> bool:
    """Return whether an address is in 127.0.0.0/8 or ::/112. The IPv6 range covers ::1 and the sidecar's ::6."""
    family, address = parse_address(text)
    return LOOPBACK[family].contains(family, address) or (family == 6 and address <= 0xFFFF)


def parse_interface_address(entry: str) -> tuple[str, Address]:
    """Parse ``[INTERFACE=]CIDR``."""
    interface, _, cidr = entry.rpartition("=")
    text, slash, prefix = cidr.partition("/")
    family, address = parse_address_field(text, "address")
    bits = parse_decimal(prefix) if slash else ADDRESS_BITS[family]
    if bits is None or bits > ADDRESS_BITS[family]:
        raise InvalidValue(f"invalid prefix length in address {entry}", f"use a value from 0 to {ADDRESS_BITS[family]}")
    return interface or "eth0", Address(family, address, bits)


def _with_policy_routing(network: NetworkConfig, loaded_rules: LoadedRules) -> NetworkConfig:
    """Add the policy rules, local routes and extra loopback addresses of the simulated pod.

    A spec defines all three. Saved rules include no routes, so assume the usual setup, in which packets marked by
    TPROXY are delivered locally.
    """
    if (program := loaded_rules.program) is not None:
        routes = (
            replace(route, device=route.device or "eth0") if route.gateway else route for route in program.local_routes
        )
        network = replace(network, routes=(*network.routes, *routes), policy_rules=program.policy_rules)
        return with_loopback_addresses(network, (entry.address for entry in program.loopback_addresses))
    for rules in loaded_rules.rules:
        passthrough = Cidr(rules.family, passthrough_address(rules), ADDRESS_BITS[rules.family])
        network = with_local_delivery(network, rules.family, tproxy_marks(rules))
        if LocalAddress(passthrough).is_routable:
            network = with_loopback_addresses(network, [passthrough])
    return network


def with_loopback_addresses(network: NetworkConfig, cidrs: Iterable[Cidr]) -> NetworkConfig:
    loopback, *others = network.links
    addresses = (Address(cidr.family, cidr.network, ADDRESS_BITS[cidr.family]) for cidr in cidrs)
    return replace(network, links=(replace(loopback, addresses=(*loopback.addresses, *addresses)), *others))


def with_local_delivery(
    network: NetworkConfig, family: Family, marks: Sequence[Mark], table: int = 133
) -> NetworkConfig:
    """Add policy rules and a route that deliver packets with these marks to this host."""
    if not marks:
        return network
    policy_rules = dict.fromkeys((*network.policy_rules, *(PolicyRule(family, mark, table) for mark in marks)))
    routes = (*network.routes, Route(Cidr(family, 0, 0), table))
    return replace(network, policy_rules=tuple(policy_rules), routes=routes)


def tproxy_marks(ruleset: RuleSet) -> list[Mark]:
    """Return the distinct marks that TPROXY targets set, in rule order."""
    targets = of_kind((part for rule in ruleset.rules() for part in rule.target.parts()), Tproxy)
    return list(dict.fromkeys(Mark(target.mark & target.mask, target.mask) for target in targets if target.mask))


def passthrough_address(ruleset: RuleSet) -> int:
    """Return the sidecar's source address towards the application: the one that the rules exempt, or the default."""
    default = Passthrough().for_family(ruleset.family).network
    localhost = LOCALHOST[ruleset.family].network
    exempted = [  # by rules like ``-s ADDRESS -o lo -j RETURN``, because some listings hide the comments
        first
        for rule in ruleset.rules()
        if isinstance(rule.target, Return) and TO_LOOPBACK_INTERFACE in rule.matches
        for match in required(rule.matches, AddressMatch)
        for first, last in match.ranges
        if match.side == "source" and first == last != localhost
    ]
    return exempted[0] if exempted and default not in exempted else default
