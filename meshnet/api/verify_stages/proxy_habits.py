"""Work out how a running proxy connects to the application: from its open connections, or else its configuration."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from meshnet.api.verify_stages.running import RunningPrograms
from meshnet.core.model.cidr import LOOPBACK, Family, parse_address
from meshnet.core.model.flow import Flow
from meshnet.core.model.observed.network import NetworkConfig
from meshnet.core.model.observed.sockets import Connection
from meshnet.core.model.spec import Spec
from meshnet.diagnosis.envoy import EnvoyListener
from meshnet.diagnosis.observe.proxies import sidecar

FULLY_READ = ("envoy", sidecar.PROGRAM)
"""The programs whose marks and source addresses are known from their configuration."""


class Basis(StrEnum):
    CONNECTION = "an open connection"
    CONFIGURATION = "its configuration"


@dataclass(frozen=True, slots=True)
class Habit:
    """How the proxy passes a request on. ``source`` and ``mark`` are None where the ``basis`` doesn't say."""

    basis: Basis
    source: int | None = None
    mark: int | None = None


class HabitFinder:
    def __init__(self, spec: Spec, programs: RunningPrograms, network: NetworkConfig) -> None:
        self._spec = spec
        self._programs = programs
        self._own = {(address.family, address.number) for link in network.links for address in link.addresses}

    def find(self, request: Flow) -> Habit | None:
        """Return what the proxy would do with a request, or None if nothing shows it."""
        onward = [sock for sock in self._programs.connections if self._is_onward(sock, request)]
        if borrowed := [sock for sock in onward if not self.is_own(sock.family, sock.address)]:
            working = [sock for sock in borrowed if sock.state != "syn-sent"]
            return Habit(Basis.CONNECTION, request.source, (working or borrowed)[0].mark)
        if listener := self._programs.configured_on(self._spec.inbound.port.first):
            return self._as_configured(listener, request)
        for sock in onward:
            if self._is_for_remote_client(sock, request):
                return Habit(Basis.CONNECTION, sock.address, sock.mark)
        return None

    def is_own(self, family: Family, address: int) -> bool:
        return (family, address) in self._own or LOOPBACK[family].contains(family, address)

    def _is_onward(self, sock: Connection, request: Flow) -> bool:
        is_to_port = (sock.family, sock.peer_port) == (request.family, request.port)
        return is_to_port and self.is_own(sock.family, sock.peer_address)

    def _is_for_remote_client(self, onward: Connection, request: Flow) -> bool:
        """Return whether a connection relays another host's, and is not a health probe or the pod's call to itself."""
        siblings = [sock for sock in self._programs.connections if sock.process == onward.process]
        siblings = [sock for sock in siblings if sock.family == request.family and sock.state == "established"]
        if onward not in siblings or not all(self.is_own(sock.family, sock.address) for sock in siblings):
            return False
        accepted = [sock for sock in siblings if sock.port == request.port or self._spec.inbound.port.covers(sock.port)]
        return bool(accepted) and not any(self.is_own(sock.family, sock.peer_address) for sock in accepted)

    def _as_configured(self, listener: EnvoyListener, request: Flow) -> Habit | None:
        is_fully_read = listener.program in FULLY_READ
        if request.family in listener.filters.unserved_families(request.port):
            return None
        if listener.original_source:
            is_mark_known = is_fully_read and (listener.mark or not listener.has_socket_marks)
            return Habit(Basis.CONFIGURATION, request.source, listener.mark if is_mark_known else None)
        if any(other.original_source for other in self._programs.configured if other.port == request.port):
            return None  # Envoy may hand the connection over to that listener
        has_fixed_upstream = any(port == request.port for _, port in listener.upstreams)
        if not is_fully_read or not listener.passthrough or has_fixed_upstream:
            return Habit(Basis.CONFIGURATION)
        sources = [
            number for family, number in map(parse_address, listener.source_addresses) if family == request.family
        ]
        if len(sources) > 1:  # it is unknown which cluster serves the port
            return Habit(Basis.CONFIGURATION)
        return Habit(Basis.CONFIGURATION, source=next(filter(None, sources), request.destination))
