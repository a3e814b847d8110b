"""Whether meshnet's own proxies work, and which senders of a stored spec don't exist."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, get_args

from meshnet.core.model.cidr import Family
from meshnet.core.model.ports import Transport

State = Literal["healthy", "unhealthy", "stopped", "unknown"]
STATES = ("healthy", "unhealthy", "stopped", "unknown")
FaultKind = Literal[
    "headers-refused",
    "application-unreachable",
    "not-running",
    "upstream-failing",
    "resolver-failing",
    "worker-hung",
    "names-full",
    "not-in-force",
]
FAULT_KINDS: tuple[FaultKind, ...] = get_args(FaultKind)
MAX_PROXIES = 256
MAX_FAULTS = 8
MAX_PORTS = 1024
MAX_MISSING_SENDERS = 256


@dataclass(frozen=True, slots=True)
class Fault:
    """A reason why a proxy doesn't do its job. ``family`` and ``port`` are those of an unreachable application."""

    kind: FaultKind
    transport: Transport
    summary: str
    detail: str
    fix: str
    family: Family | None = None
    port: int | None = None


@dataclass(frozen=True, slots=True)
class LimitedClient:
    """A client that has recently reached its share of the proxy's "connections", "UDP peers" or "lookups"."""

    client: str
    resource: str
    count: int


@dataclass(frozen=True, slots=True)
class ProxyHealth:
    """The state of one ``sidecar``, ``unwrap`` or ``proxy`` of a spec, which listens on ``ports``.

    A healthy one answers and reports no fault, so it may be idle. ``reason`` says why the state is unknown.
    ``name`` is the spec of the latter two. ``container`` is set if the application is in one, seen from the host.
    """

    program: Literal["sidecar", "unwrap", "proxy"]
    name: str
    ports: tuple[int, ...]
    state: State
    faults: tuple[Fault, ...] = ()
    reason: str = ""
    container: str = ""
    limited_clients: tuple[LimitedClient, ...] = field(default=(), compare=False)  # snapshots leave them out
    replaced_upstreams: tuple[Fault, ...] = field(default=(), compare=False)  # they fail, but others take their place
    validating_clients: tuple[str, ...] = field(default=(), compare=False)

    def title(self) -> str:
        if self.program == "proxy":
            return f"meshnet's proxy for {self.name}"
        noun = "ports" if len(self.ports) > 1 else "port"
        ports = f"{noun} {', '.join(map(str, self.ports[:4]))}"
        transport = "UDP " if self.name.startswith("unwrap-udp") else ""  # the same port may have one for TCP
        title = f"meshnet {self.program} on {transport}{ports}"
        if len(self.ports) > 4:
            title += " and others"
        return f"{title} for the container {self.container}" if self.container else title


@dataclass(frozen=True, slots=True)
class MissingSender:
    """A cgroup, container or interface that ``spec`` names, but no rule can select. ``reason`` is a sentence."""

    kind: Literal["cgroup", "container", "interface"]
    spec: str
    name: str
    reason: str
