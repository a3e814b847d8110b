"""Ask the ``docker`` and ``podman`` commands about containers, and check the answers against the kernel.

No name from a user reaches their command lines: meshnet lists every container, and chooses itself.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.interfaces import veths_into
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.kernel.netns import ContainerPid
from meshnet.core.kernel.process.run import find_program, start
from meshnet.core.model.cidr import Cidr, parse_cidr
from meshnet.core.model.errors import InvalidValue, ToolError, UsageError
from meshnet.core.model.observed.containers import (
    NAME,
    SHORT_ID_LENGTH,
    Attachment,
    Container,
    ContainerError,
    Engine,
    EngineState,
    NetworkMode,
    PublishedPort,
    named,
    network_owner,
)
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace

ENGINES = ("docker", "podman")
TIMEOUT_SECONDS = 15.0
MAX_OUTPUT_BYTES = 64 << 20
MAX_CONTAINERS = 5000
MAX_NETWORKS = 64
MAX_PORTS = 4096
DOCKER_SOCKET = "/var/run/docker.sock"
ID = re.compile(r"[0-9a-f]{64}")
MAC = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")
VERSION = re.compile(r"[\w.+~-]{1,40}", re.ASCII)
FORGING_CAPABILITIES = 1 << 12 | 1 << 13  # NET_ADMIN and NET_RAW
MALFORMED = (ValueError, LookupError, TypeError, AttributeError, RecursionError)


def read_engines(timeout: float = TIMEOUT_SECONDS) -> tuple[Engine, ...]:
    """Return each engine's containers, also the stopped ones, or why there are none. ``timeout`` is for each."""
    docker, podman = (read_engine(name, timeout) for name in ENGINES)
    ids = {container.id for container in podman.containers}  # `docker` may be another name for podman
    docker_only = tuple(container for container in docker.containers if container.id not in ids)
    return replace(docker, containers=docker_only), podman


def read_engine(name: str, timeout: float = TIMEOUT_SECONDS) -> Engine:
    """Return one engine's answer. Bridges are those of the calling thread's network namespace."""
    if find_program(name) is None:
        return Engine(name, "not-installed")
    deadline = time.monotonic() + timeout
    try:
        if state := _unreachable(name, deadline):
            return Engine(name, state)
        engine = _parse_info(name, json.loads(_ask(name, deadline, "info", "--format", "{{json .}}")))
        if engine.state != "ready":
            return engine
        return replace(engine, containers=tuple(_parse_container(name, entry) for entry in _inspect(name, deadline)))
    except (ToolError, *MALFORMED):
        return Engine(name, "failed")


def find_container(name: str, engines: tuple[Engine, ...] | None = None) -> Container:
    """Return the running container with this name, id or Compose service. Its ``pid`` is valid here.

    Raises UsageError for an invalid name, and ContainerError otherwise.
    """
    _check_name(name)
    engines = engines or read_engines()
    matches = named(engines, name)
    running = [container for container in matches if container.is_running]
    if not matches:
        raise _not_found(name, engines)
    if not running:
        raise ContainerError(
            "stopped", f"container {name} is not running", f"{matches[0].engine} start {matches[0].name}"
        )
    if len(running) > 1:
        choices = ", ".join(
            f"{container.name} ({container.engine}, id {container.id[:12]})" for container in running[:10]
        )
        raise ContainerError("ambiguous", f"{name} names several containers: {choices}", "use the id of one")
    container = running[0]
    if container.is_swarm_task:
        raise ContainerError("swarm", f"container {name} belongs to Swarm, which meshnet doesn't support")
    if not container.pid:
        hint = "run meshnet as root on the engine's host, or in a container with `--pid host` and CAP_SYS_PTRACE"
        raise ContainerError("hidden", f"the processes of container {name} are not visible here", hint)
    return container


def container_pid(name: str) -> ContainerPid:
    """Like ``find_container``, for the commands that work in its network namespace."""
    _check_name(name)
    engines = read_engines()
    container = find_container(name, engines)
    pid = ContainerPid(container.pid)
    pid.name = name
    pid.is_on_host = network_owner(engines, container).mode == "host"
    return pid


def _check_name(name: str) -> None:
    if not NAME.fullmatch(name):
        raise UsageError(f"invalid container name {printable(name)!r}", hint="use a name or id from `docker ps`")


def _not_found(name: str, engines: tuple[Engine, ...]) -> ContainerError:
    silent = [engine for engine in engines if engine.state not in ("ready", "not-installed")]
    ready = [engine.name for engine in engines if engine.state == "ready"]
    reasons = [*(f"{engine} has none of that name" for engine in ready), *map(str, silent)]
    if not reasons:
        return ContainerError("not-installed", "neither docker nor podman is installed", "use --pid or --netns")
    hint = f"list the containers with `{ready[0]} ps`" if ready else f"check `{silent[0].name} info`"
    other_engines = "for another engine, such as Incus or LXC, pass a process of the container with --pid"
    message = f"container {name} not found: {', and '.join(reasons)}"
    return ContainerError(silent[0].state if silent else "not-found", message, f"{hint}\n{other_engines}")


def _ask(engine: str, deadline: float, *arguments: str) -> str:
    with start((engine, *arguments), timeout=max(0.0, deadline - time.monotonic())) as process:
        result = process.wait(MAX_OUTPUT_BYTES)
    if not result.ok:
        raise ToolError(f"`{engine} {arguments[0]}` failed")
    return result.out


def _unreachable(engine: str, deadline: float) -> EngineState | None:
    """Return why the engine must not be asked, without connecting to it."""
    if engine == "podman":
        return "remote" if os.environ.get("CONTAINER_HOST") or os.environ.get("CONTAINER_CONNECTION") else None
    endpoint = os.environ.get("DOCKER_HOST", "")
    if not endpoint:
        with debug.suppress(ToolError):  # podman's `docker` has no contexts
            endpoint = _ask(engine, deadline, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}").strip()
    if not endpoint:
        return None
    if not endpoint.startswith("unix://"):
        return "remote"
    path = endpoint.removeprefix("unix://")
    if not os.path.exists(path) or (path == DOCKER_SOCKET and _awaits_activation()):
        return "not-running"
    return None if os.access(path, os.W_OK) else "denied"


def _awaits_activation() -> bool:
    """Whether only systemd listens. A request would start Docker, or at boot wait for meshnet's own unit."""
    if not os.path.isdir("/run/systemd/system") or os.path.islink(DOCKER_SOCKET):
        return False
    return not any(_read(path).startswith("dockerd") for path in Path("/proc").glob("[0-9]*/comm"))


def _inspect(engine: str, deadline: float) -> list[Any]:
    while True:
        ids = _ask(engine, deadline, "ps", "--all", "--quiet", "--no-trunc").split()
        if len(ids) > MAX_CONTAINERS or not all(map(ID.fullmatch, ids)):
            raise ValueError("not a list of ids")
        try:
            entries = json.loads(_ask(engine, deadline, "container", "inspect", *ids)) if ids else []
        except ToolError as error:
            debug.log_discarded(error)
            if ids == _ask(engine, deadline, "ps", "--all", "--quiet", "--no-trunc").split():
                raise
            continue  # a container was removed meanwhile
        if sorted(entry["Id"] for entry in entries) != sorted(ids):
            raise ValueError("other containers than those asked for")
        return list(entries)


def _parse_info(name: str, info: Any) -> Engine:
    if "host" in info:  # podman's format
        version = info["version"]["Version"]
        in_swarm = False
        limits = {"remote": info["host"].get("serviceIsRemote"), "rootless": info["host"]["security"]["rootless"]}
    else:
        version = info["ServerVersion"]
        in_swarm = (info.get("Swarm") or {}).get("LocalNodeState") == "active"
        limits = {
            "not-running": not version,
            "desktop": info.get("OperatingSystem") == "Docker Desktop",
            "rootless": "name=rootless" in (info.get("SecurityOptions") or ()),
        }
    state: Any = next((state for state, applies in limits.items() if applies), "ready")
    return Engine(name, state, _matching(VERSION, version), in_swarm)


def _parse_container(engine: str, entry: Any) -> Container:
    settings = entry.get("NetworkSettings") or {}
    labels = entry["Config"].get("Labels") or {}
    kind, _, owner = entry["HostConfig"]["NetworkMode"].partition(":")
    modes: dict[str, NetworkMode] = {"host": "host", "none": "none", "container": "shared"}
    container = Container(
        engine,
        entry["Id"],
        _matching(NAME, entry["Name"].removeprefix("/")) or entry["Id"],
        is_running=entry["State"]["Pid"] > 0,
        mode=modes.get(kind, "own"),
        shares=_matching(ID, owner),
        project=_matching(NAME, labels.get("com.docker.compose.project")),
        service=_matching(NAME, labels.get("com.docker.compose.service")),
        is_swarm_task="com.docker.swarm.task.id" in labels,
        has_own_dns=bool(entry["HostConfig"].get("Dns")),
    )
    if container.is_running and container.mode == "own":
        networks = sorted((settings.get("Networks") or {}).items())[:MAX_NETWORKS]
        container = replace(
            container,
            networks=tuple(_parse_network(*network) for network in networks),
            ports=tuple(_parse_ports(settings.get("Ports") or {}))[:MAX_PORTS],
        )
    return _locate(container, int(entry["State"]["Pid"]), settings.get("SandboxKey") or "")


def _parse_network(name: str, network: Any) -> Attachment:
    return Attachment(
        _matching(NAME, name),
        _matching(MAC, network.get("MacAddress")),
        _addresses(network.get("IPAddress"), network.get("GlobalIPv6Address")),
        _addresses(network.get("Gateway"), network.get("IPv6Gateway")),
        id=_matching(ID, network.get("NetworkID")),
    )


def _parse_ports(ports: Any) -> Iterator[PublishedPort]:
    for key, bindings in ports.items():
        inner, _, transport = key.partition("/")
        for binding in bindings or ():
            numbers = int(binding["HostPort"] or 0), int(inner)
            if transport in ("tcp", "udp", "sctp") and all(0 < number < 65536 for number in numbers):
                yield PublishedPort(transport, next(iter(_addresses(binding.get("HostIp"))), None), *numbers)


def _matching(pattern: re.Pattern[str], text: object) -> str:
    return text if isinstance(text, str) and pattern.fullmatch(text) else ""


def _addresses(*texts: object) -> tuple[Cidr, ...]:
    parsed = []
    for text in texts:
        with suppress(InvalidValue):
            parsed.append(parse_cidr(text))
    return tuple(cidr for cidr in parsed if cidr.is_single)


def _locate(container: Container, pid: int, sandbox: str) -> Container:
    """Add what the kernel confirms. The engine's pid means another process if meshnet has another pid namespace."""
    process = Path(f"/proc/{pid}")
    try:
        fd = os.open(process / "ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return container
    try:
        status = os.fstat(fd)
        is_sandbox = container.mode != "host" and os.path.exists(sandbox) and os.path.samestat(status, os.stat(sandbox))
        if not (container.id in _read(process / "cgroup") or is_sandbox):
            return container
        networks = _with_bridges(container.networks, fd) if container.networks else ()
    except OSError:
        return container
    finally:
        os.close(fd)
    bounding_set = re.search(r"^CapBnd:\s*(\w+)$", _read(process / "status"), re.MULTILINE)
    can_forge = bool(bounding_set and int(bounding_set[1], 16) & FORGING_CAPABILITIES)
    return replace(container, pid=pid, netns=status.st_ino, networks=networks, can_forge=can_forge)


def _with_bridges(networks: tuple[Attachment, ...], namespace_fd: int) -> tuple[Attachment, ...]:
    """Pair each network with the veth whose bridge has its subnet. The container can change neither.

    In Docker's isolated mode a bridge has no address. It is then named after the network's id, or is the only one left.
    """
    veths = {bridge: veth for veth, bridge in veths_into(namespace_fd).items() if bridge}
    subnets = [(address.link, address.subnet) for address in (*addresses(4), *addresses(6)) if address.link in veths]
    bridges = []
    for network in networks:
        by_subnet = (bridge for bridge, subnet in subnets if any(map(subnet.covers, network.addresses)))
        by_id = f"br-{network.id[:SHORT_ID_LENGTH]}"
        bridges.append(next(by_subnet, by_id if network.id and by_id in veths else ""))
    unpaired = [bridge for bridge in veths if bridge not in bridges]
    if len(unpaired) == bridges.count("") == 1 and not networks[bridges.index("")].gateways:
        bridges[bridges.index("")] = unpaired[0]
    pairs = zip(networks, bridges, strict=True)
    return tuple(replace(network, bridge=bridge, veth=veths.get(bridge, "")) for network, bridge in pairs)


def _read(path: Path) -> str:
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.read(1 << 16)
    except OSError:
        return ""
