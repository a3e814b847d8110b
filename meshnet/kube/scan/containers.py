"""Correct what a container's own namespace shows with what happens to its clients on the host."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from meshnet.diagnosis.doctor.map.traffic_map import BLOCKED, group_by
from meshnet.diagnosis.doctor.report import Diagnosis
from meshnet.diagnosis.observe.saved.fields import FLAG, MESSAGE, U64, many, pair, record
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.kube.checkup import CLIENT, MAX_ENTRIES, PROBLEM, Checkup, Problem, to_problem
from meshnet.kube.scan.targets import Target

UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class HostSide:
    """What a host's diagnosis says about its containers.

    ``names``: each container's namespace inode and name. ``sees``: by name or address, its view of clients.
    ``problems``: by name or address, the host's findings about it.
    ``hides_clients``: the host replaces some clients' addresses on their way to something that is no known container.
    """

    names: tuple[tuple[int, str], ...] = ()
    sees: tuple[tuple[str, str], ...] = ()
    problems: tuple[tuple[str, Problem], ...] = ()
    hides_clients: bool = False


HOST_SIDE = record(
    HostSide,
    names=many(pair(U64, MESSAGE)),
    sees=many(pair(MESSAGE, MESSAGE)),
    problems=many(pair(MESSAGE, PROBLEM)),
    hides_clients=FLAG,
)


def describe_host_side(target: Target, snapshot: Snapshot, diagnosis: Diagnosis) -> HostSide:
    """A container has no say about others, and a rootless engine's namespace has lost the clients already."""
    is_nested = target.is_container or target.pod_uid or any(gap.kind == "containers" for gap in snapshot.unseen)
    if is_nested and not target.is_host:
        return HostSide()
    containers = snapshot.container_host.containers
    sees = [
        (listener.container, UNKNOWN if client.result == "unknown" else client.sees or CLIENT)
        for listener in diagnosis.map.listeners
        for client in listener.clients
        if client.uplink and client.result not in BLOCKED
    ]
    if any(gap.kind in ("rules", "sockets", "relays") for gap in snapshot.unseen):
        sees += [
            (name, UNKNOWN) for name in (*(container.name for container in containers), *(name for name, _ in sees))
        ]
    problems = tuple(
        (name, to_problem(finding)) for finding in diagnosis.findings[:MAX_ENTRIES] for name in finding.containers
    )
    hides_clients = any(finding.kind == "client-address" and not finding.containers for finding in diagnosis.findings)
    names = tuple((container.netns, container.name) for container in containers)
    return HostSide(names, tuple(dict.fromkeys(sees)), problems, target.is_host and hides_clients)


class HostSides:
    def __init__(self, sides: list[HostSide]) -> None:
        self._names = dict(entry for side in sides for entry in side.names)
        self._sees = group_by(entry for side in sides for entry in side.sees)
        self._problems = group_by(entry for side in sides for entry in side.problems)
        self._hides_clients = any(side.hides_clients for side in sides)

    def name(self, target: Target) -> str:
        return self._names.get(target.inode, target.name)

    def complete(self, target: Target, checkup: Checkup) -> Checkup:
        """A container that no engine here accounts for may be rootless, or Swarm's."""
        name = self._names.get(target.inode)
        keys: Iterable[str] = checkup.addresses if name is None else (name,)
        outside = [seen for key in keys for seen in self._sees.get(key, ())]
        if name is None and not outside:
            may_be_behind_nat = self._hides_clients and not (target.is_host or target.pod_uid)
            outside = [UNKNOWN if target.is_container or may_be_behind_nat else CLIENT]
        sees: list[str] = []
        for inner in checkup.app_sees:
            if inner == CLIENT:
                sees += outside
            else:
                sees.append(inner)
        problems = (*checkup.problems, *(problem for key in keys for problem in self._problems.get(key, ())))
        return replace(checkup, app_sees=tuple(dict.fromkeys(sees)), problems=problems)
