"""Find the containers of a namespace that a Docker or podman engine runs in."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from meshnet.core.kernel import debug
from meshnet.core.kernel.engines import ID, read_engine
from meshnet.core.kernel.facts import gather_facts
from meshnet.core.kernel.netlink.sockets import read_listeners
from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace, NamespaceRef, open_namespace
from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.observed import containers as described
from meshnet.core.model.observed.docker_dns import servers_asked_from_host
from meshnet.core.model.observed.network import Address, NetworkConfig
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import Transport
from meshnet.diagnosis.containers import Container, ContainerHost, Device, PublishedPort
from meshnet.diagnosis.observe.processes import Programs
from meshnet.diagnosis.observe.relays import read_relays
from meshnet.diagnosis.snapshot import Unseen

ENGINE_SECONDS = 10
MAX_CONTAINERS = 2000
MAX_SOCKETS = 1000
MAX_RESOLVERS = 8
TRANSPORTS: tuple[Transport, ...] = ("tcp", "udp")
TUNNEL_KINDS = ("wireguard", "tun", "gre", "ip6gre", "ipip", "sit", "ip6tnl", "vti", "xfrm", "ovpn", "ovpn-dco")
ENGINE_PROCESSES = {"dockerd": "docker", "docker-proxy": "docker", "conmon": "podman"}
DESKTOP = "Docker Desktop"
ROOTLESS = "a rootless engine"
SWARM = "Docker Swarm"
UNSUPPORTED_STATES = {"desktop": DESKTOP, "rootless": ROOTLESS}
OUT_OF_SCOPE = {
    "docker_gwbridge": SWARM,
    "rootlesskit": ROOTLESS,
    "rootlessport": ROOTLESS,
    "com.docker.back": DESKTOP,
    "docker-desktop-": DESKTOP,
}
"""By the name of an interface or a process. The kernel keeps 15 characters of each."""


def read_container_host(
    namespace: Namespace, network: NetworkConfig, programs: Programs
) -> tuple[ContainerHost, list[Unseen]]:
    unseen = list(_out_of_scope(network, programs))
    names = {ENGINE_PROCESSES.get(process.name, "") for process in programs.processes if process.uid == 0} - {""}
    if not names:
        return ContainerHost(), list(dict.fromkeys(unseen))
    relays, gaps = read_relays(programs)
    containers: dict[str, Container] = {}
    # Any process can call itself dockerd, so the engines' commands run only in doctor's own namespace.
    for engine in (read_engine(name, ENGINE_SECONDS) for name in sorted(names) if namespace.is_current):
        if engine.state not in ("ready", "not-installed"):
            unseen.append(Unseen("names", f"cannot list the containers: {engine}", f"check {engine.name} info"))
        if engine.state in UNSUPPORTED_STATES:
            unseen.append(_unfollowed(UNSUPPORTED_STATES[engine.state]))
        if engine.in_swarm:
            unseen.append(_unfollowed(SWARM))
        resolvers = gather_facts(CURRENT_NAMESPACE).resolvers[:MAX_RESOLVERS]
        containers |= {
            container.id: replace(
                _convert(container), host_resolvers=servers_asked_from_host(engine, container, resolvers)
            )
            for container in engine.containers
            if container.networks and not container.is_swarm_task
        }
    return ContainerHost(tuple(containers.values())[:MAX_CONTAINERS], relays), list(dict.fromkeys(unseen + gaps))


def is_container(ref: NamespaceRef) -> bool:
    """Return whether a pid is in the cgroup of a container that is no pod's, and that doctor isn't in itself."""
    with contextlib.suppress(OSError):
        other = Path(f"/proc/{ref.text}/cgroup").read_text(errors="replace")
        own = Path("/proc/self/cgroup").read_text(errors="replace")
        return (
            ref.kind == "pid"
            and "kubepods" not in other
            and any(container_id not in own for container_id in ID.findall(other))
        )
    return False


def _convert(container: described.Container) -> Container:
    addresses = (
        Address(address.family, address.network, address.prefix)
        for net in container.networks
        for address in net.addresses
    )
    ports = (
        PublishedPort(transport, address.family, address.network or None, port.port)
        for port in container.ports
        for transport in TRANSPORTS
        for address in [port.address or Cidr(4, 0, 32)]
        if port.transport == transport
    )
    sockets = _read_sockets(container)
    devices = tuple(Device(net.bridge, net.mac, net.addresses) for net in container.networks if net.bridge and net.mac)
    return Container(
        container.name, container.engine, tuple(addresses), tuple(ports), sockets, container.netns, devices
    )


def _read_sockets(container: described.Container) -> tuple[ListeningSocket, ...] | None:
    if not (container.pid and container.ports):
        return None
    ports = {port.container_port for port in container.ports}
    with debug.suppress(OSError, MeshnetError), open_namespace(NamespaceRef("pid", str(container.pid))) as inner:
        if inner.inode == container.netns:
            sockets = dict.fromkeys(listener for listener in read_listeners(inner).values() if listener.port in ports)
            return tuple(sockets) if len(sockets) <= MAX_SOCKETS else None
    return None


def _out_of_scope(network: NetworkConfig, programs: Programs) -> Iterator[Unseen]:
    names = (*(link.name for link in network.links), *(process.name for process in programs.processes))
    products = [OUT_OF_SCOPE[name] for name in names if name in OUT_OF_SCOPE]
    products += [ROOTLESS for process in programs.processes if process.name in ENGINE_PROCESSES and process.uid]
    return map(_unfollowed, products)


def _unfollowed(product: str) -> Unseen:
    summary = f"which addresses the containers of {product} see: doctor doesn't follow its published ports"
    return Unseen("containers", summary, "connect from another host, and read the application's log")
