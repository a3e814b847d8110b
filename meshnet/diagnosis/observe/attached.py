"""Read the namespaces at the other end of this one's veths, so that a simulation can continue into them."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from meshnet.core.kernel import debug, links
from meshnet.core.kernel.netlink.interfaces import read_interfaces, veths_into
from meshnet.core.kernel.netns import Namespace, open_namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import MeshnetError
from meshnet.diagnosis.conversations.peers import wanted_peers
from meshnet.diagnosis.conversations.system import live_systems
from meshnet.diagnosis.observe.active_rules import read_rule_dumps
from meshnet.diagnosis.observe.host import read_network_config
from meshnet.diagnosis.observe.namespace import MAX_ATTACHED, AttachedObservation, read_silent_neighbours
from meshnet.diagnosis.observe.processes import read_pod_programs
from meshnet.diagnosis.observe.recording.containers import all_namespaces
from meshnet.diagnosis.pod import PodSettings
from meshnet.diagnosis.snapshot import Snapshot

OTHER_DATA_PATHS = ("cilium_", "tap0_kata")
"""Beside such an interface, eBPF or a virtual machine takes the packets."""

IPVS_HEADER_LINES = 3


def read_attached(namespace: Namespace, snapshot: Snapshot) -> tuple[AttachedObservation, ...]:
    """Return the attached namespaces that the snapshot's connections lead to. One that can't be read is left out."""
    if not any(interface.kind == "veth" for interface in snapshot.interfaces):
        return ()
    systems = live_systems(snapshot, PodSettings())
    peers = (
        (system.family, address)
        for system in systems
        for address in wanted_peers(system)
        if not system.routing.is_local(address)
    )
    wanted = list(dict.fromkeys(peers))[:MAX_ATTACHED]
    if not wanted:
        return ()
    attached: list[AttachedObservation] = []
    inodes = {namespace.inode}
    # A name makes a better command than a pid, and lasts longer.
    for ref, path in sorted(all_namespaces(), key=lambda candidate: candidate[0].kind == "pid"):
        with debug.suppress(OSError, MeshnetError):
            inode = path.stat().st_ino
            if inode in inodes or len(attached) == MAX_ATTACHED:
                continue
            inodes.add(inode)
            with open_namespace(ref) as other:
                attached += filter(None, [_read_if_wanted(namespace, other, _name(other, snapshot), wanted)])
    return tuple(attached)


def _name(other: Namespace, snapshot: Snapshot) -> str:
    for container in snapshot.container_host.containers:
        if container.netns == other.inode:
            return f"the container {container.name}"
    ref = other.ref
    return f"the namespace of {ref}" if ref.kind == "pid" else f"the namespace {Path(ref.text).name}"


def _read_if_wanted(
    namespace: Namespace, other: Namespace, name: str, wanted: Collection[tuple[Family, int]]
) -> AttachedObservation | None:
    inner_links = _links_into(other, namespace)
    if not inner_links or not any((address.family, address.number) in wanted for address in links.addresses(other)):
        return None
    own_links = _links_into(namespace, other)
    if not own_links or _has_other_data_path(other):
        return None
    programs = replace(read_pod_programs(other), connections=(), processes=())
    if any(gap.kind == "sockets" for gap in programs.unseen):
        return None
    dumps = read_rule_dumps(other)
    network = read_network_config(other)
    silent = read_silent_neighbours(other, {family for family, _ in wanted})
    return AttachedObservation(other.ref, name, own_links, inner_links, dumps, network, programs, silent)


def _links_into(namespace: Namespace, other: Namespace) -> tuple[str, ...]:
    """Return the interfaces that lead to the other namespace. A bridge stands for its port."""
    with namespace.entered():
        return tuple(dict.fromkeys(bridge or veth for veth, bridge in veths_into(other.fd).items()))


def _has_other_data_path(namespace: Namespace) -> bool:
    """Return whether something that the simulator doesn't know decides where packets go."""
    with namespace.entered():
        with suppress(FileNotFoundError):
            if Path("/proc/thread-self/net/ip_vs").read_bytes().count(b"\n") > IPVS_HEADER_LINES:
                return True
        return any(interface.name.startswith(OTHER_DATA_PATHS) for interface in read_interfaces())
