"""Containers as Docker and podman describe them. ``core/kernel/engines.py`` reads and validates these values."""

from __future__ import annotations

import re
from typing import Literal

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import NamespaceError
from meshnet.core.model.value import replace, value

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}")
BRIDGE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,14}")
SHORT_ID_LENGTH = 12
ABSENT = "container "
"""With a name, this stands for the MAC address of a container that has none now. It matches no packet."""

EngineState = Literal["ready", "not-installed", "not-running", "denied", "failed", "remote", "rootless", "desktop"]
Problem = EngineState | Literal["not-found", "stopped", "ambiguous", "swarm", "hidden"]
NetworkMode = Literal["own", "host", "none", "shared"]

ENGINE_STATES: dict[EngineState, str] = {
    "ready": "is running",
    "not-installed": "is not installed",
    "not-running": "is not running",
    "denied": "may not be used by this user",
    "failed": "gave no usable answer",
    "remote": "is set to use another machine, which meshnet doesn't support",
    "rootless": "is rootless, which meshnet doesn't support",
    "desktop": "is Docker Desktop, which meshnet doesn't support",
}


class ContainerError(NamespaceError):
    """A container can't be used. Decide on ``problem``."""

    def __init__(self, problem: Problem, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.problem = problem


@value
class Attachment:
    """A container on one network. ``addresses`` and ``gateways`` are single addresses.

    ``bridge`` and ``veth`` are interfaces of the namespace that was read, as the kernel reports them. They are empty
    if the network doesn't end there: with macvlan, or if the engine runs in another namespace.
    """

    network: str
    mac: str = ""
    addresses: tuple[Cidr, ...] = ()
    gateways: tuple[Cidr, ...] = ()
    bridge: str = ""
    veth: str = ""
    id: str = ""


@value
class PublishedPort:
    """A container's port that is published on the host.

    ``address`` is None or 0.0.0.0 or :: for all. podman reports 0.0.0.0 for a port that it has in both families.
    """

    transport: str
    address: Cidr | None
    port: int
    container_port: int


@value
class Container:
    """A container as Docker or podman describes it.

    ``pid`` is 0 unless that process is visible here and belongs to the container. ``netns`` is then an inode.

    ``shares``: with the mode "shared", the id of the container that has the networks and ports.
    ``project``, ``service``: Compose's labels, which an image can set too.
    ``can_forge``: it has NET_RAW or NET_ADMIN, so it can choose its MAC address.
    ``has_own_dns``: it was given name servers, so the engine doesn't ask the host's.
    """

    engine: str
    id: str
    name: str
    is_running: bool = True
    pid: int = 0
    netns: int = 0
    mode: NetworkMode = "own"
    shares: str = ""
    networks: tuple[Attachment, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    project: str = ""
    service: str = ""
    is_swarm_task: bool = False
    can_forge: bool = False
    has_own_dns: bool = False

    def is_replica_of(self, service: str) -> bool:
        """Whether Compose named it after ``service``. The labels alone prove nothing."""
        stem = self.name.rstrip("0123456789")
        return self.service == service and stem in (f"{self.project}-{service}-", f"{self.project}_{service}_")


@value
class Engine:
    """One engine's answer. Only if ``state`` is "ready" does a missing container not exist."""

    name: str
    state: EngineState
    version: str = ""
    in_swarm: bool = False
    containers: tuple[Container, ...] = ()

    def __str__(self) -> str:
        return f"{self.name} {ENGINE_STATES[self.state]}"


@value
class ContainerLink:
    """Where a container's packets arrive. Rules don't use ``addresses``, which any process can forge in IPv6."""

    engine: str
    bridge: str
    mac: str
    addresses: tuple[Cidr, ...] = ()


@value
class NamedSender:
    """What a name in ``from.containers`` stands for. ``problems`` are warnings.

    ``unanswered``: (engine, reason) for each engine whose containers of this name are unknown.
    """

    name: str
    links: tuple[ContainerLink, ...] = ()
    unanswered: tuple[tuple[str, str], ...] = ()
    problems: tuple[str, ...] = ()
    can_forge: bool = False
    is_worth_retrying: bool = False

    def keeping(self, earlier: NamedSender) -> NamedSender:
        """Add the earlier links of the engines that didn't answer."""
        reasons = dict(self.unanswered)
        kept = tuple(link for link in earlier.links if link.engine in reasons and link not in self.links)
        if not kept:
            return self
        problem = f"{reasons[kept[0].engine]}, so the rules for the container {self.name} stay as they were"
        links = tuple(sorted((*self.links, *kept), key=lambda link: (link.bridge, link.mac)))
        return replace(self, links=links, problems=(problem, *(self.problems if self.links else ())))


def named(engines: tuple[Engine, ...], name: str) -> tuple[Container, ...]:
    """Return the containers with this name, or else this id, or else of this Compose service."""
    containers = [container for engine in engines for container in engine.containers]
    by_name = tuple(container for container in containers if container.name == name)
    by_id = tuple(
        container for container in containers if len(name) >= SHORT_ID_LENGTH and container.id.startswith(name)
    )
    return by_name or by_id or tuple(container for container in containers if container.is_replica_of(name))


def network_owner(engines: tuple[Engine, ...], container: Container) -> Container:
    """Return the container that has this one's networks, which is usually itself."""
    by_id = {container.id: container for engine in engines for container in engine.containers}
    for _ in by_id:  # a bound, in case they refer to each other
        if container.shares not in by_id:
            break
        container = by_id[container.shares]
    return container
