"""Ask the ``sidecar`` and ``unwrap`` commands of a namespace for their health. No packet is sent."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from meshnet.core.kernel import debug
from meshnet.core.kernel.abstract_sockets import abstract_names, connect_abstract
from meshnet.core.kernel.netlink.sockets import read_listeners
from meshnet.core.kernel.netns import Namespace, NamespaceRef, open_namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.observed.application import Application
from meshnet.core.model.observed.health import MAX_PORTS, MAX_PROXIES, Fault, ProxyHealth
from meshnet.core.model.observed.sidecar_setup import SidecarSetup
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.ports import MAX_PORT, Transport
from meshnet.host import unwrap_containers, unwrap_specs
from meshnet.host.health.egress_faults import HUNG_WORKER
from meshnet.host.health.faults import find_faults
from meshnet.host.health.reports import MAX_REPORT_BYTES, Report, parse_report
from meshnet.host.health.supervised import read_supervised_health
from meshnet.host.store import read_store
from meshnet.host.store_format import Stored
from meshnet.proxy.health.server import PREFIX

TIMEOUT_SECONDS = 3.0
"""For all proxies together."""

MAX_SOCKETS = 512
SOCKET_NAME = re.compile(rf"(sidecar-[0-9]+|{unwrap_specs.NAME})/[0-9a-f]{{16}}")
NO_ANSWER = "it gave no valid answer in time; it may be stopped, overloaded, or of another version"
NO_SOCKET = "it seems to run, but doesn't report its health; it may be of an older version"


@dataclass(slots=True)
class _Command:
    """The processes that share a name. ``is_complete`` is False if one of them couldn't be asked."""

    connections: list[socket.socket] = field(default_factory=list)
    is_complete: bool = True


def read_health(namespace: Namespace, stored: Stored) -> tuple[ProxyHealth, ...]:
    """Return the state of each proxy that runs in the namespace or listens there, and of each killed ``unwrap``.

    Any user can run a sidecar, so the caller must ignore one that no rule sends traffic to.
    """
    deadline = time.monotonic() + TIMEOUT_SECONDS
    running = (*_read_namespace(namespace, stored, deadline), *_read_containers(namespace, deadline))
    return (*read_supervised_health(namespace, stored, running), *running)[:MAX_PROXIES]


def read_applications(namespace: Namespace, spec_name: str) -> tuple[Application, ...]:
    """Return the targets of the running ``unwrap`` that has stored a spec, or () if they are unknown."""
    if not _is_unwrap(spec_name):
        return ()
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with debug.suppress(OSError, ValueError), contextlib.ExitStack() as stack, namespace.entered():
        command = _connect(abstract_names(PREFIX), (), (), stack).get(spec_name, _Command())
        reports = [_receive(connection, deadline) for connection in command.connections]
        return tuple(sorted({application for report in reports for application in report.applications}))
    return ()


def read_sidecar_setups(namespace: Namespace) -> list[SidecarSetup]:
    """Return how each sidecar that answers connects onward."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    setups = []
    with debug.suppress(OSError, MeshnetError), contextlib.ExitStack() as stack, namespace.entered():
        listeners = list(read_listeners(namespace).values())
        for name, command in _connect(abstract_names(PREFIX), listeners, (), stack).items():
            with debug.suppress(OSError, ValueError):
                if command.connections and (setup := _receive(command.connections[0], deadline).setup):
                    ports = _own_ports(name, listeners).intersection(setup.ports)
                    setups.append(setup._replace(ports=tuple(sorted(ports))))
    return setups


def _own_ports(name: str, listeners: Sequence[ListeningSocket]) -> set[int]:
    """Return the ports of a sidecar's user. It can't speak for another user's."""
    uids = {listener.uid for listener in listeners if listener.port == _port(name)}
    return {listener.port for listener in listeners if listener.uid in uids}


def _read_containers(namespace: Namespace, deadline: float) -> Iterator[ProxyHealth]:
    """Yield each ``unwrap --container`` that listens in the namespace. Its spec and workers are in the container."""
    for note in unwrap_containers.read_notes(namespace):
        with contextlib.suppress(MeshnetError), open_namespace(NamespaceRef("pid", str(note.pid))) as inner:
            if inner.inode == note.inode:
                proxies = _read_namespace(inner, read_store(inner), deadline)
                yield from (replace(proxy, container=note.container) for proxy in proxies if proxy.name == note.name)


def _read_namespace(namespace: Namespace, stored: Stored, deadline: float) -> list[ProxyHealth]:
    expected = [entry.name for entry in stored.specs if unwrap_specs.is_from_unwrap(entry) and _port(entry.name)]
    with contextlib.ExitStack() as stack:
        try:
            with namespace.entered():
                socket_names = abstract_names(PREFIX)
                running = unwrap_specs.running_names() if expected else set()
                listeners = list(read_listeners(namespace).values()) if socket_names else []
                commands = _connect(socket_names, listeners, expected, stack)
        except (OSError, MeshnetError) as error:
            return [_unknown(name, f"cannot list the sockets: {describe_error(error)}") for name in expected]
        proxies = [_ask(name, command, listeners, deadline) for name, command in sorted(commands.items())]
    silent = (name for name in expected if name not in commands)
    return [*proxies, *(_unknown(name, NO_SOCKET) if name in running else _stopped(name) for name in silent)]


def _connect(
    socket_names: Iterable[str],
    listeners: Sequence[ListeningSocket],
    expected: Sequence[str],
    stack: contextlib.ExitStack,
) -> dict[str, _Command]:
    """Connect to the sockets whose owner may speak for the proxy in their name."""
    commands: dict[str, _Command] = {}
    owners = {(listener.port, listener.uid) for listener in listeners}
    open_count = 0
    for match in filter(None, map(SOCKET_NAME.fullmatch, sorted(socket_names))):
        name = match[1]
        if not _port(name):
            continue
        try:
            connection, uid = connect_abstract(PREFIX + match[0])
        except BlockingIOError:  # its queue is full, so its owner is unknown
            if name in expected or not _is_unwrap(name):
                commands.setdefault(name, _Command())
            continue
        except OSError:  # it has just ended
            continue
        is_authentic = uid in (0, os.geteuid()) if _is_unwrap(name) else (_port(name), uid) in owners
        if is_authentic and open_count < MAX_SOCKETS:
            commands.setdefault(name, _Command()).connections.append(stack.enter_context(connection))
            open_count += 1
            continue
        connection.close()
        if is_authentic:
            commands.setdefault(name, _Command()).is_complete = False
    return commands


def _ask(name: str, command: _Command, listeners: Sequence[ListeningSocket], deadline: float) -> ProxyHealth:
    try:
        reports = [_receive(connection, deadline) for connection in command.connections]
    except (TimeoutError, BlockingIOError):  # the latter if another proxy has used up the time
        return replace(_unknown(name, ""), state="unhealthy", faults=(HUNG_WORKER,))
    except (OSError, ValueError):
        return _unknown(name, NO_ANSWER)
    if not (reports and command.is_complete):
        return _unknown(name, NO_ANSWER)
    proxy = _unknown(name, "")
    ports = {port for report in reports for port in report.ports}
    if proxy.program == "sidecar":
        ports &= _own_ports(name, listeners)
    faults = find_faults(proxy.program, reports, listeners)
    all_ports = tuple(sorted({*proxy.ports, *ports}))[:MAX_PORTS]
    return replace(proxy, ports=all_ports, state="unhealthy" if faults else "healthy", faults=faults)


def _receive(connection: socket.socket, deadline: float) -> Report:
    connection.settimeout(max(0.0, deadline - time.monotonic()))
    return parse_report(connection.recv(MAX_REPORT_BYTES))


def _unknown(name: str, reason: str) -> ProxyHealth:
    if _is_unwrap(name):
        return ProxyHealth("unwrap", name, (_port(name),), "unknown", reason=reason)
    return ProxyHealth("sidecar", "", (_port(name),), "unknown", reason=reason)


def _stopped(name: str) -> ProxyHealth:
    transport: Transport = "udp" if name.startswith("unwrap-udp") else "tcp"
    detail = f"it ended without removing its spec {name}, as after kill -9"
    fix = f"start it again, or run `meshnet remove --name {name}` in its application's namespace"
    fault = Fault("not-running", transport, "is not running", detail, fix)
    return ProxyHealth("unwrap", name, (_port(name),), "stopped", (fault,))


def _is_unwrap(name: str) -> bool:
    return name.startswith("unwrap-")


def _port(name: str) -> int:
    """Return the port that ends a proxy's name, or 0 if the number is no port."""
    number = int(name.rpartition("-")[2])
    return number if number <= MAX_PORT else 0
