"""Choose the proxy's limits from the files and the memory that it may use.

The memory is the lowest limit of the process's cgroups, or else the host's. An option overrides the estimate from the
memory, but not the file limit. Inbound and outbound traffic are each guaranteed half of the resources, and may borrow
what the other doesn't use.
"""

from __future__ import annotations

import contextlib
import os
import resource
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

from meshnet.core.model.errors import ShortageError
from meshnet.proxy.settings import DEFAULT_FLOWS, MAX_CONNECTIONS, Settings

MIB = 1 << 20
BASE_BYTES = 48 * MIB
"""The interpreter and its modules."""

BYTES_PER_SOCKET = 8 * 1024
"""The kernel and the proxy need about 5 KiB for an idle socket. The rest is for data in transit."""

MIN_SOCKETS = 512
"""Even a memory limit below ``BASE_BYTES`` leaves a working proxy."""

SPARE_FILES = 64
MIN_TRAFFIC_FILES = 32
SOCKETS_PER_CONNECTION = 2
UDP_SHARE = 3
"""If TCP needs the rest, UDP gets one socket in this many."""

RESERVED_SHARE = 100
"""One client leaves one connection in this many, so that a health check doesn't have to evict another."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The open file limit, and the memory in bytes."""

    files: int
    memory: int


def claim_resources() -> Resources:
    """Raise the open file limit as far as allowed, and return what the process may use."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)  # never infinite on Linux
    with contextlib.suppress(ValueError, OSError):  # fs.nr_open may have been lowered since
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    physical_memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return Resources(resource.getrlimit(resource.RLIMIT_NOFILE)[0], min([physical_memory, *cgroup_memory_limits()]))


def require_files(listener_count: int = 0) -> None:
    """Raise the open file limit. Raises ShortageError if it leaves no room for traffic beside the listeners."""
    files = claim_resources().files
    needed = SPARE_FILES + listener_count + MIN_TRAFFIC_FILES
    if files < needed:
        problem = f"the proxy needs at least {needed} open files, but the limit is {files}"
        raise ShortageError(f"{problem}; raise it with `ulimit -n` or LimitNOFILE=")


def cgroup_memory_limits(process: Path = Path("/proc/self")) -> Iterator[int]:
    """Yield the memory limits of the process's cgroup and its visible ancestors, in cgroup v1 and v2."""
    try:
        memberships = [line.split(":", 2) for line in os.fsdecode((process / "cgroup").read_bytes()).splitlines()]
        mounts = [line.split() for line in os.fsdecode((process / "mountinfo").read_bytes()).splitlines()]
    except OSError:
        return
    cgroups = {name: PurePosixPath(path) for _, names, path in memberships for name in names.split(",")}
    for _, _, _, root, mount_point, *_, kind, _, options in mounts:
        if kind == "cgroup2":
            cgroup = cgroups.get("")
            file_names = ["memory.max", "memory.high"]
        elif kind == "cgroup" and "memory" in options.split(","):
            cgroup = cgroups.get("memory")
            file_names = ["memory.limit_in_bytes"]
        else:
            continue
        if cgroup is None or not cgroup.is_relative_to(root):
            continue
        relative = cgroup.relative_to(root)
        for directory in (relative, *relative.parents):
            for name in file_names:
                with contextlib.suppress(OSError, ValueError):  # no limit: the file is missing or says "max"
                    yield int(Path(mount_point, directory, name).read_text())


def fit_limits(settings: Settings, resources: Resources) -> Settings:
    """Return the settings with limits that fit the resources.

    Every limit must fit the open files. Memory use is an estimate, so it lowers only the defaults.
    """
    listener_count = (len(settings.listener_ports) + 2 * len(settings.udp_listener_ports)) * len(settings.families)
    files = resources.files - SPARE_FILES - listener_count
    affordable = min(files, max(MIN_SOCKETS, (resources.memory - BASE_BYTES) // BYTES_PER_SOCKET))
    tcp_directions = settings.listens_inbound + settings.listens_outbound
    tcp_sockets = tcp_directions * settings.max_connections * SOCKETS_PER_CONNECTION

    max_flows = settings.max_flows
    if settings.udp_modes:
        budget = affordable if max_flows == DEFAULT_FLOWS else files
        if max_flows != DEFAULT_FLOWS and settings.max_connections == MAX_CONNECTIONS:
            tcp_sockets = min(tcp_sockets, MIN_SOCKETS)  # a limit that was asked for comes before a default
        udp_sockets = max(budget // UDP_SHARE, budget - tcp_sockets)
        max_flows = max(1, min(max_flows, udp_sockets // len(settings.udp_modes)))

    budget = affordable if settings.max_connections == MAX_CONNECTIONS else files
    max_total = max(1, (budget - max_flows * len(settings.udp_modes)) // SOCKETS_PER_CONNECTION)
    max_connections = min(settings.max_connections, max_total)
    max_per_client = min(settings.max_per_client, max_connections)
    if settings.max_per_client == MAX_CONNECTIONS:
        max_per_client -= max_connections // RESERVED_SHARE
    return replace(
        settings,
        max_total=max_total,
        max_connections=max_connections,
        max_per_client=max_per_client,
        max_flows=max_flows,
    )


def describe_limits(settings: Settings, resources: Resources) -> str:
    limits = []
    if settings.listener_ports:
        limits.append(f"{settings.max_connections} connections")
    if settings.listens_inbound:
        limits.append(f"{settings.max_per_client} per client")
    if settings.udp_modes:
        limits.append(f"{settings.max_flows} UDP flows")
    sources = f"{resources.files} open files (ulimit -n) and {resources.memory // MIB} MiB of memory"
    return f"limits: {', '.join(limits) or 'none'}, with {sources}"
