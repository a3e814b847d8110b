"""Read a pod's programs with doctor's code, and tell its proxy from its applications."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.spec import Spec
from meshnet.diagnosis.conversations.proxy_model import may_work_for
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.mesh import ADMIN_PORTS, MESH_AGENTS
from meshnet.diagnosis.observe.processes import Programs, add_envoy, read_programs, with_ids_of_pod
from meshnet.diagnosis.observe.proxies import sidecar
from meshnet.diagnosis.observe.proxies.discover import add_proxy_configurations
from meshnet.probe.listen import listener_configs


@dataclass(frozen=True, slots=True)
class RunningPrograms:
    """What a pod's programs show, with the pod's own ids.

    ``proxy``: the owners of the proxy's listeners and their workers, those of the inbound listener first.
    ``connections``: the proxy's open TCP connections.
    ``configured``: the proxy's TCP listeners, as its configuration or its own report describes them.
    ``applications``: the TCP listeners of all programs that aren't part of the mesh.
    ``gaps``: what couldn't be read.
    """

    proxy: tuple[Process, ...]
    connections: tuple[Connection, ...]
    configured: tuple[EnvoyListener, ...]
    applications: tuple[ListeningSocket, ...]
    gaps: tuple[str, ...]

    def configured_on(self, port: int) -> EnvoyListener | None:
        return next((listener for listener in self.configured if listener.port == port), None)


def read_running_programs(namespace: Namespace, spec: Spec, network: NetworkConfig) -> RunningPrograms:
    programs = with_ids_of_pod(read_programs(namespace))
    tcp = [sock for sock in programs.sockets if sock.transport == "tcp"]
    listeners = [sock for sock in tcp if spec.inbound.port.covers(sock.port)]
    listeners += [sock for sock in tcp if sock.port == spec.outbound.port]
    proxy = _proxy_processes(programs, listeners)

    # An application may listen on one of Envoy's usual admin ports, and must get no request.
    owners = {_owner(sock) for sock in listeners}
    of_proxy = replace(programs, sockets=tuple(sock for sock in tcp if _owner(sock) in owners))
    of_proxy = add_proxy_configurations(add_envoy(of_proxy, namespace, network))
    configured = (*sidecar.read_listeners(namespace), *of_proxy.envoy_listeners)

    return RunningPrograms(
        proxy=proxy,
        connections=tuple(sock for sock in programs.connections if sock.transport == "tcp" and sock.process in proxy),
        configured=tuple(listener for listener in configured if listener.transport == "tcp"),
        applications=_applications(spec, programs),
        gaps=tuple(gap.summary for gap in of_proxy.unseen),
    )


def _owner(sock: ListeningSocket) -> Process | int:
    """Return a socket's process, or its user if the process can't be seen."""
    return sock.process or sock.uid


def _proxy_processes(programs: Programs, listeners: list[ListeningSocket]) -> tuple[Process, ...]:
    # A test may hold the listeners in the very process that runs verify.
    owners = [sock.process for sock in listeners if sock.process and sock.process.pid != os.getpid()]
    listening = {sock.process for sock in programs.sockets}
    others = [process for process in programs.processes if process not in listening]
    workers = [process for process in others if any(may_work_for(process, owner) for owner in owners)]
    return tuple(dict.fromkeys([*owners, *workers]))


def _applications(spec: Spec, programs: Programs) -> tuple[ListeningSocket, ...]:
    mesh_ports = {*ADMIN_PORTS, *(config.port for config in listener_configs(spec, 4, ()))}
    mesh = {sock.process for sock in programs.sockets if sock.port in mesh_ports}
    return tuple(
        sock
        for sock in programs.sockets
        if sock.transport == "tcp" and sock.process
        if sock.process not in mesh and sock.process.name not in MESH_AGENTS
    )
