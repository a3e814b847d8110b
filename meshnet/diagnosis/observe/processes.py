"""Find out what the programs in a namespace listen on."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import TypeVar

from meshnet.core.kernel.netlink.sockets import (
    find_all_owners,
    processes_in,
    read_connections,
    read_listeners,
    with_owners,
)
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import format_address
from meshnet.core.model.errors import MissingFeatureError, ToolError, UsageError, describe_error
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.traffic import Attempt
from meshnet.diagnosis.envoy import EnvoyListener, parse_envoy_listeners
from meshnet.diagnosis.observe.envoy_admin import ADMIN_PORTS, fetch_config_dump
from meshnet.diagnosis.snapshot import Snapshot, Unseen
from meshnet.host.user_files import File, read_text
from meshnet.probe.pod_ids import current_ids, using_ids_of

OWNER_SEARCH_SECONDS = 3.0
MAX_SIMILAR_CONNECTIONS = 50
MAX_CONNECTIONS = 10_000
ENVOY_REMEDY = "save /config_dump from Envoy's admin interface, and pass it with --envoy-config FILE"


@dataclass(frozen=True, slots=True)
class Programs:
    sockets: tuple[ListeningSocket, ...]
    connections: tuple[Connection, ...]
    processes: tuple[Process, ...]
    unseen: tuple[Unseen, ...]
    envoy_listeners: tuple[EnvoyListener, ...] = ()
    traffic: tuple[Attempt, ...] = ()


Observed = TypeVar("Observed", Programs, Snapshot)


def read_pod_programs(namespace: Namespace) -> Programs:
    """Return the programs with the ids that the rules match. In a pod's own user namespace, those aren't the node's."""
    programs = read_programs(namespace)
    with using_ids_of(namespace):
        return with_ids_of_pod(programs)


def with_ids_of_pod(programs: Programs) -> Programs:
    """Translate the node's ids to those of the pod whose ids are in use."""
    ids = current_ids()
    return replace(
        programs,
        sockets=tuple(map(ids.socket_in_pod, programs.sockets)),
        connections=tuple(map(ids.socket_in_pod, programs.connections)),
        processes=tuple(map(ids.process_in_pod, programs.processes)),
    )


def read_programs(namespace: Namespace) -> Programs:
    unseen = []
    try:
        listeners = read_listeners(namespace)
    except (OSError, ToolError) as error:
        hint = error.hint if isinstance(error, MissingFeatureError) else ""
        remedy = "; ".join(hint.splitlines()) or "on the node, run: modprobe -a tcp_diag udp_diag"
        gap = Unseen("sockets", f"cannot list the sockets: {describe_error(error)}", remedy)
        return Programs((), (), (), (gap,))
    if unread := {sock.transport for sock in listeners.values() if not sock.has_known_options}:
        modules = " ".join(f"{transport}_diag" for transport in sorted(unread))
        remedy = f"run doctor as root on the node, or load the kernel's {modules}"
        gap = Unseen("sockets", "cannot read whether the listeners are transparent or marked", remedy)
        if "tcp" in unread:
            return Programs((), (), (), (gap,))
        unseen.append(replace(gap, kind="processes", summary="cannot read the options of some UDP sockets"))
    try:
        connections = read_connections(namespace, listeners.values())
    except (OSError, ToolError) as error:
        connections = {}
        unseen.append(
            Unseen("connections", f"cannot list the open connections: {describe_error(error)}", "run doctor again")
        )
    residents = [process for process in processes_in(os.fstat(namespace.fd)) if process.pid != os.getpid()]
    owners = find_all_owners({*listeners, *connections}, residents, OWNER_SEARCH_SECONDS)
    if listeners.keys() - owners.keys():  # they may have been closed during the search
        remaining = owners.keys() | read_listeners(namespace).keys()
        listeners = {inode: listener for inode, listener in listeners.items() if inode in remaining}
    sockets = with_owners(listeners, owners)
    # The UDP sockets of tunnels such as VXLAN belong to the kernel.
    ownerless = [
        sock for sock in sockets if not sock.process and (sock.transport == "tcp" or sock.uid or sock.transparent)
    ]
    if ports := sorted({sock.port for sock in ownerless}):
        summary = f"cannot see which process listens on port {', '.join(map(str, ports[:10]))}"
        remedy = "run doctor as root on the node, or in the pod's process namespace with CAP_SYS_PTRACE"
        unseen.append(Unseen("processes", summary, remedy))
    sample = _sample_connections(connections, owners)
    if len(sample) > MAX_CONNECTIONS:
        summary = f"only {MAX_CONNECTIONS} of {len(connections)} open connections were examined"
        unseen.append(Unseen("connections", summary, "run doctor again when there is less traffic"))
    return Programs(
        sockets=sockets,
        connections=tuple(sample[:MAX_CONNECTIONS]),
        processes=tuple(dict.fromkeys((*residents, *owners.values()))),
        unseen=tuple(unseen),
    )


def _sample_connections(connections: dict[int, Connection], owners: dict[int, Process]) -> list[Connection]:
    """Add the owners, and keep a few connections of each kind. A busy proxy has thousands that are alike."""
    groups: dict[object, list[Connection]] = {}
    for inode, sock in connections.items():
        owner = owners.get(inode)
        service = (sock.transport, sock.family, sock.peer_port if sock.outgoing else sock.port)
        group = groups.setdefault(
            (owner, service, sock.outgoing, sock.state, sock.uid, sock.mark, sock.transparent), []
        )
        if len(group) < MAX_SIMILAR_CONNECTIONS:
            group.append(replace(sock, process=owner))
    return [sock for group in groups.values() for sock in group]


def add_envoy_file(observed: Observed, config_dump: File) -> Observed:
    """Return a copy with the listeners of a saved ``/config_dump``."""
    listeners = parse_envoy_listeners(*read_text(config_dump, "config dump"))
    listeners += tuple(listener for listener in observed.envoy_listeners if listener.program != "envoy")
    unseen = tuple(gap for gap in observed.unseen if gap.kind != "envoy")
    return replace(observed, envoy_listeners=listeners, unseen=unseen)


def add_envoy(programs: Programs, namespace: Namespace, network: NetworkConfig) -> Programs:
    """Return a copy with the listeners that each Envoy reports, or with the reason why they are missing."""
    admin_sockets = {
        sock.port: sock for sock in reversed(programs.sockets) if sock.transport == "tcp" and sock.port in ADMIN_PORTS
    }
    listeners: list[EnvoyListener] = []
    problems = []
    for port, sock in admin_sockets.items():
        address = "127.0.0.1" if 4 in sock.families else "::1"
        if sock.address is not None and _is_local(network, sock):
            address = format_address(sock.family, sock.address)
        try:
            listeners += parse_envoy_listeners(fetch_config_dump(namespace, address, port), "the response")
        except (OSError, UsageError) as error:
            if sock.process is None or _is_envoy(sock) or isinstance(error, TimeoutError):  # others use these ports too
                problems.append(f"port {port}: {error if isinstance(error, OSError) else 'not a config dump'}")
    envoy_ports = {sock.port for sock in programs.sockets if _is_envoy(sock)}
    if envoy_ports and envoy_ports.isdisjoint(admin_sockets):
        problems.append(f"no admin interface on port {', '.join(map(str, ADMIN_PORTS))}")
    unseen = (Unseen("envoy", f"cannot read Envoy's configuration ({problem})", ENVOY_REMEDY) for problem in problems)
    return replace(programs, envoy_listeners=tuple(listeners), unseen=(*programs.unseen, *unseen))


def _is_local(network: NetworkConfig, sock: ListeningSocket) -> bool:
    """A pod can bind another host's address, which doctor must not connect to."""
    addresses = (address for link in network.links for address in link.addresses)
    return any((address.family, address.number) == (sock.family, sock.address) for address in addresses)


def _is_envoy(sock: ListeningSocket) -> bool:
    return sock.process is not None and "envoy" in sock.process.name
