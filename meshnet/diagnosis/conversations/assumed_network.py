"""Surround the rules of a file or a spec with the network and the proxy that they are written for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from meshnet.core.compiler.intent.roles import acting_captures
from meshnet.core.model import names, value
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family, format_address
from meshnet.core.model.marks import Mark
from meshnet.core.model.observed.network import Address, Link, NetworkConfig
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.core.model.ports import Transport
from meshnet.core.model.routing import MAIN_TABLE, unicast_route
from meshnet.core.rules.extensions.addresses import Address as AddressMatch
from meshnet.core.rules.extensions.interfaces import Interface
from meshnet.core.rules.extensions.mark import HasMark
from meshnet.core.rules.extensions.owner import Owner
from meshnet.core.rules.extensions.tproxy import Tproxy
from meshnet.core.rules.extensions.verdicts import Accept, Return
from meshnet.core.rules.walk import final_target
from meshnet.diagnosis.conversations.capture_rules import has_target, of_kind, required
from meshnet.diagnosis.conversations.system import LOCALHOST, System
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.mesh import detect_mesh
from meshnet.diagnosis.packet import Packet
from meshnet.diagnosis.pod import (
    PodSettings,
    in_usual_subnet,
    parse_upstream,
    simulated_network,
    with_local_delivery,
    with_loopback_addresses,
)
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.diagnosis.subject import LoadedRules
from meshnet.simulate.classes import contains

PRIVATE_ADDRESSES = {4: ("192.168.1.2", "10.0.0.2", "172.16.0.2"), 6: ("fd00::2",)}
CLIENT_LINK_ADDRESS = {4: "198.18.{}.2", 6: "2001:db8:2:{}::2"}
UPLINK_ADDRESS = {4: "198.19.0.2", 6: "2001:db8:3::2"}


def localnet_values(loaded: LoadedRules, settings: PodSettings, family: Family) -> tuple[bool, ...]:
    """Return the values that route_localnet may have. It exists only in IPv4."""
    is_unknown = settings.route_localnet is None and loaded.network is None
    return (False, True) if is_unknown and family == 4 else (bool(settings.route_localnet),)


def assume_systems(
    loaded: LoadedRules, settings: PodSettings, family: Family, localnet: bool, packet: Packet | None = None
) -> Iterator[System]:
    """Yield a system for each user and group that the proxy may run as. ``packet`` is the only one of interest."""
    network = simulated_network(loaded, packet or Packet(), settings, route_localnet=localnet)
    bare = System(Snapshot(loaded), loaded.ruleset(family), network, settings, detect_mesh(loaded), is_live=False)
    if loaded.network is None:
        network = _with_policy_routing(bare, network if packet else _with_interfaces(bare))
        network = network if packet and packet.direction == "out" else _with_clients(bare, _with_uplink(bare, network))
    for uid, gid in dict.fromkeys(_identities(bare)):
        proxy = Process(0, "the sidecar", uid, gid, net_admin=True)
        mark = bare.return_marks[0] if bare.return_marks and bare.mesh and bare.mesh.is_ambient else 0
        sockets = tuple(
            ListeningSocket(transport, family, None, port, uid, mark, transparent=True, process=proxy)
            for port in sorted(bare.proxy_ports)
            for transport in ("tcp", "udp")
        )
        system = replace(bare, snapshot=Snapshot(loaded, sockets), network=network)
        is_front = loaded.stated_proxy and loaded.stated_proxy.is_front
        yield _with_front_proxy(system, proxy, packet or Packet()) if is_front or settings.upstream else system


def _with_front_proxy(system: System, proxy: Process, packet: Packet) -> System:
    """Add a listener whose backends are on another host, on this host's address and on loopback."""
    family = system.family
    proxy = replace(proxy, name="the proxy")
    transport: Transport = "udp" if packet.proto == "udp" else "tcp"
    servers = [system.remote, *(own.number for own in list(system.addresses.values())[:1]), LOCALHOST[family]]
    backend_port = 8081 if packet.port == 8080 else 8080
    upstreams = [(format_address(family, server), backend_port) for server in servers]
    if system.settings.upstream:
        _, server, port = parse_upstream(system.settings.upstream)
        upstreams = [(format_address(family, server), port)]
    stated = system.snapshot.loaded_rules.stated_proxy
    mark = system.settings.sidecar_mark or (stated.mark if stated else 0)
    listener = EnvoyListener("", "", packet.port, original_source=True, mark=mark, upstreams=tuple(upstreams))
    snapshot = replace(
        system.snapshot,
        sockets=(*system.snapshot.sockets, ListeningSocket(transport, family, None, packet.port, process=proxy)),
        envoy_listeners=(replace(listener, program="assumed", transport=transport),),
    )
    return replace(system, snapshot=snapshot)


def _exempt_identity(system: System) -> tuple[list[int], list[int]]:
    """Return the first user and the first group that the rules name, but don't select for capture."""
    owners = required(system.capture_matches, Owner)
    selected = set() if system.mesh else {first for owner in owners for first, _ in owner.ranges}
    if not system.mesh or system.mesh.on_host:
        selected |= {number for _, number in system.selected_owners}
    exempt = {field: number for field, number in reversed(system.owner_ids) if number not in selected}
    uid = exempt.get("uid", names.SIDECAR_ID)
    # Istio's injector runs the proxy as root for TPROXY.
    is_root = system.mesh and system.mesh.name.startswith("Istio") and system.delivery_marks and "gid" in exempt
    return [0 if is_root else uid], [exempt.get("gid", uid)]


def _identities(system: System) -> Iterator[tuple[int, int]]:
    stated = system.snapshot.loaded_rules.stated_proxy
    settings = system.settings
    uids, gids = (list(stated.uids), list(stated.gids)) if stated else _exempt_identity(system)
    uids = uids if settings.sidecar_uid is None else [settings.sidecar_uid]
    gids = gids if settings.sidecar_gid is None else [settings.sidecar_gid]
    yield from ((uid, gids[0]) for uid in uids)
    yield from ((uids[0], gid) for gid in gids)


def _excluded_addresses(system: System) -> list[Address]:
    """Return those of some typical private addresses that the rules exclude."""
    excluded = tuple(
        span
        for rule in system.general_rules
        for match in of_kind(rule.matches, AddressMatch)
        if match.negated != isinstance(final_target(rule), Accept | Return)
        for span in match.ranges
    )
    candidates = map(in_usual_subnet, PRIVATE_ADDRESSES[system.family])
    return [address for address in candidates if contains(excluded, address.number)]


def _with_interfaces(system: System) -> NetworkConfig:
    """Add the interfaces that capture rules name, and move a gateway into a private range that it excludes."""
    family, network = system.family, system.network
    if family == 6:  # meshes add it along with their rules
        network = with_loopback_addresses(network, [Cidr(6, system.passthrough, 128)])
    links = {link.name: link for link in network.links}
    if not system.mesh and not system.settings.addresses and (excluded := _excluded_addresses(system)):
        links["eth0"] = value.replace(links["eth0"], addresses=(excluded[-1],))
    arriving = (match for match in required(system.capture_matches, Interface) if match.direction == "in")
    named = dict.fromkeys(name.replace("+", "0") for match in arriving for name in match.names)
    for index, name in enumerate(list(named)[:8]):
        address = in_usual_subnet(CLIENT_LINK_ADDRESS[family].format(index))
        links.setdefault(name, value.replace(links["eth0"], name=name, addresses=(address,)))
    return value.replace(network, links=tuple(links.values()))


def _with_uplink(system: System, network: NetworkConfig) -> NetworkConfig:
    """Move a gateway's default route to another interface if its clients are on eth0."""
    if not system.snapshot.loaded_rules.clients.build_test()("eth0"):
        return network
    uplink = Link("uplink0", (in_usual_subnet(UPLINK_ADDRESS[system.family]),))
    routes = (
        value.replace(route, device=uplink.name) if route.table == MAIN_TABLE else route for route in network.routes
    )
    return value.replace(network, links=(*network.links, uplink), routes=tuple(routes))


def _with_clients(system: System, network: NetworkConfig) -> NetworkConfig:
    """Add a route to a client for each rule that selects clients by address."""
    intent = system.snapshot.loaded_rules.intent
    if not intent:
        return network
    family = system.family
    routes = []
    for capture in acting_captures(intent):
        selector = capture.selector
        link = (selector.interfaces or ("eth0",))[0].replace("+", "0")
        if not selector.sources or not network.link(link):
            continue
        for first, last in selector.sources.ranges(family)[:1]:
            routes.append(unicast_route(Cidr(family, min(first + 7, last), ADDRESS_BITS[family]), link))
    return value.replace(network, routes=(*network.routes, *routes))


def _with_policy_routing(system: System, network: NetworkConfig) -> NetworkConfig:
    if system.snapshot.loaded_rules.spec is not None or not system.settings.policy_route:
        return network
    marks = [*system.delivery_marks, *system.restored_marks]
    marks = marks or [
        Mark(match.numbers[0] & match.mask, match.mask)
        for capture in system.captures
        if has_target(capture.last.rule, Tproxy)
        for match in required(capture.matches, HasMark)
    ]
    return with_local_delivery(network, system.family, [mark for mark in marks if mark.number])
