"""Read what real requests in a namespace use: its links, its programs' sockets and ids, and its recent peers."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from meshnet.core.kernel.netlink import conntrack, rtnetlink
from meshnet.core.kernel.netlink.interfaces import connected_interfaces, read_interfaces
from meshnet.core.kernel.netlink.rtnetlink import InterfaceAddress
from meshnet.core.kernel.netlink.sockets import listening_sockets, processes_in, read_connections
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Cidr, Family, parse_cidr
from meshnet.core.model.flow import Flow
from meshnet.core.model.names import PROBE_NETWORKS
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.routing import MAIN_TABLE, Route
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import replace
from meshnet.probe.cases.layout import UNROUTABLE_CIDRS
from meshnet.probe.cases.samples import FIRST_APP_ID, sample
from meshnet.probe.listen import listener_configs
from meshnet.probe.pod_ids import current_ids
from meshnet.probe.traffic.veths import first_outside_address

FAMILIES: tuple[Family, ...] = (4, 6)
MAX_ENTRIES = 200
"""How many conntrack entries of each family are searched for recent peers."""

NOT_PEERS = (*UNROUTABLE_CIDRS, *map(parse_cidr, PROBE_NETWORKS.values()))


class Identity(NamedTuple):
    """What the rules can tell about the owner of a socket."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    mark: int = 0

    def sending(self, flow: Flow) -> Flow:
        """Return the flow as this owner sends it."""
        return replace(flow, uid=self.uid, gid=self.gid, groups=self.groups, mark=self.mark)


@dataclass(frozen=True, slots=True)
class Attachment:
    """An interface's address in one family, and made-up hosts that it reaches.

    ``neighbour`` is in its subnet and ``remote`` is beyond it. Either is None if the interface has no such peers.
    ``twins`` are the interfaces in the same subnet, including this one.
    """

    interface: str
    family: Family
    address: int
    neighbour: int | None
    remote: int | None
    twins: tuple[str, ...]
    is_temporary: bool = False

    @property
    def peers(self) -> tuple[int, ...]:
        return tuple(peer for peer in (self.remote, self.neighbour) if peer is not None)


@dataclass(frozen=True, slots=True)
class Scene:
    """A namespace as ``verify`` finds it.

    ``proxy_sockets`` are the ``listeners`` on the sidecar's ports.
    ``borrowed`` are the open connections to a local server that come from another host's address.
    ``called_ports`` are those of recent outbound TCP connections.
    """

    attachments: tuple[Attachment, ...]
    listeners: tuple[ListeningSocket, ...]
    proxy_sockets: tuple[ListeningSocket, ...]
    proxy: Identity
    borrowed: tuple[Connection, ...] = ()
    called_ports: tuple[int, ...] = ()
    is_loopback_down: bool = False

    @property
    def families_in_use(self) -> set[Family]:
        """The families in which the namespace has an address. If there are none, those in which the proxy listens."""
        families = {attachment.family for attachment in self.attachments}
        return families or {family for listener in self.proxy_sockets for family in listener.families}


def owner_of(listener: ListeningSocket) -> Identity:
    """Return the ids of a listener's program. The kernel reports no group for the socket itself."""
    process = listener.process
    if process is None:
        return Identity(listener.uid, FIRST_APP_ID, mark=listener.mark)
    return Identity(process.uid, process.gid, process.groups, listener.mark)


def read_scene(namespace: Namespace, spec: Spec, routes: Sequence[Route]) -> Scene:
    """Return the scene around a sidecar's spec. Call this before the probes add interfaces and listeners."""
    ids = current_ids()
    listeners = tuple(map(ids.socket_in_pod, listening_sockets(namespace)))
    processes = [ids.process_in_pod(process) for process in processes_in(os.fstat(namespace.fd))]
    proxy_ports = {(config.transport, config.port) for config in listener_configs(spec, 4, ())}
    proxy_sockets = tuple(listener for listener in listeners if (listener.transport, listener.port) in proxy_ports)
    attachments: list[Attachment] = []
    called_ports: list[int] = []
    own: set[tuple[Family, int]] = set()
    with namespace.entered():
        running = connected_interfaces()
        ports_of_bridges = {interface.name for interface in read_interfaces() if interface.master}
        for family in FAMILIES:
            addresses = rtnetlink.addresses(family)
            own.update((family, address.number) for address in addresses)
            recent = _recent_connections(family) if spec.intercepts_anything else []
            peers = {address for ends in recent for address, _ in ends if _is_peer(family, address, own)}
            called_ports += [port for _, (address, port) in recent if address in peers]
            on_routed_links = [address for address in addresses if address.link not in ports_of_bridges]
            attachments += _attachments(_usable(on_routed_links, running), routes, peers)
    return Scene(
        tuple(attachments),
        listeners,
        proxy_sockets,
        find_proxy(spec, proxy_sockets, processes),
        _borrowed_connections(namespace, listeners, own) if proxy_sockets else (),
        tuple(dict.fromkeys(called_ports)),
        is_loopback_down="lo" not in running,
    )


def find_proxy(spec: Spec, sockets: Sequence[ListeningSocket], processes: Sequence[Process]) -> Identity:
    """Return the ids with which the proxy connects onward. The spec supplies those that can't be seen."""
    sidecar = spec.sidecar
    mark = sidecar.mark or 0
    sockets = sorted(sockets, key=lambda sock: sock.port == spec.dns.port)  # DNS often has a program of its own
    owners = [sock.process for sock in sockets if sock.process and sock.process.pid != os.getpid()]
    # A proxy may open its listeners as root, and leave the connections to workers.
    root_programs = {owner.name for owner in owners if owner.uid == 0}
    workers = [process for process in processes if process.name in root_programs]
    for process in (*owners[:1], *workers):
        if process.uid in sidecar.uids or process.gid in sidecar.gids:
            return Identity(process.uid, process.gid, process.groups, mark)
    if owners:
        return Identity(owners[0].uid, owners[0].gid, owners[0].groups, mark)
    uid = next(iter(sidecar.uids), FIRST_APP_ID)
    if spec.profile == "istio" and spec.inbound.mode == "tproxy" and sidecar.gids:
        uid = sockets[0].uid if sockets else 0  # in this mode, Istio runs its proxy as root
    return Identity(uid, next(iter(sidecar.gids), FIRST_APP_ID), mark=mark)


def _recent_connections(family: Family) -> list[conntrack.Ends]:
    with closing(conntrack.iter_entries(family, (conntrack.TCP,))) as entries:
        return [entry.original for entry in islice(entries, MAX_ENTRIES)]


def _is_peer(family: Family, address: int, own: set[tuple[Family, int]]) -> bool:
    return (family, address) not in own and not any(cidr.contains(family, address) for cidr in NOT_PEERS)


def _usable(addresses: Sequence[InterfaceAddress], running: set[str]) -> list[InterfaceAddress]:
    """Return the addresses that other hosts connect to. An interface that is down counts only if all of them are."""
    reachable = [address for address in addresses if address.is_reachable]
    return [address for address in reachable if address.link in running] or reachable


def _attachments(addresses: list[InterfaceAddress], routes: Sequence[Route], peers: set[int]) -> Iterator[Attachment]:
    """Yield an attachment for each interface in one family, first the one that leads to other networks."""
    if not addresses:
        return
    family = addresses[0].family
    remote = _remote_host(addresses, routes, peers)
    route = rtnetlink.route_to(family, remote) if remote else None
    uplink = next((address for address in addresses if route and address.link == route.device), addresses[0])
    taken = peers | {address.number for address in addresses}
    by_link: dict[str, InterfaceAddress] = {}
    for address in (uplink, *addresses):
        by_link.setdefault(address.link, address)
    for name, address in by_link.items():
        neighbour = _unused_address(address.subnet, taken)
        twins = tuple(other.link for other in addresses if other.subnet == address.subnet)
        yield Attachment(name, family, address.number, neighbour, remote if address is uplink else None, twins)


def _remote_host(addresses: list[InterfaceAddress], routes: Sequence[Route], peers: set[int]) -> int | None:
    """Return a host in another network, or None if nothing shows that the namespace should reach one."""
    family = addresses[0].family
    for peer in sorted(peers):
        if rtnetlink.route_to(family, peer) is None:  # it has no traffic left that a probe could disturb
            return peer
    remote = first_outside_address(family)
    defaults = (route for route in routes if route.family == family and route.destination.covers_all)
    has_default = any(route.kind == "unicast" and route.table == MAIN_TABLE for route in defaults)
    if not has_default and rtnetlink.route_to(family, remote) is None:
        return None
    taken = peers | {address.number for address in addresses}
    while remote in taken:
        remote += 1
    return remote


def _unused_address(subnet: Cidr, taken: set[int]) -> int | None:
    """Return an address near the end of a subnet. Both ends are left out, because routers usually have them."""
    candidates = range(subnet.last - 2, subnet.network + 1, -1)
    return next((address for address in candidates if address not in taken), None)


def _borrowed_connections(
    namespace: Namespace, listeners: Sequence[ListeningSocket], own: set[tuple[Family, int]]
) -> tuple[Connection, ...]:
    ports = {listener.port for listener in listeners if listener.transport == "tcp"}
    by_kind = {}
    for sock in read_connections(namespace, listeners).values():
        is_to_server = sock.transport == "tcp" and sock.peer_port in ports and (sock.family, sock.peer_address) in own
        if is_to_server and sock.transparent and _is_peer(sock.family, sock.address, own):
            by_kind[sock.peer_address, sock.peer_port] = sock
    return sample(list(by_kind.values()))
