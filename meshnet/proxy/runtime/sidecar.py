"""One process of the embedded sidecar: its relays, its probes and its drain.

In a pod it runs alone, and the kubelet restarts it. Under ``meshnet sidecar`` it is a supervisor's worker.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import Mapping

from meshnet.compat import with_old_keys
from meshnet.core.model.errors import ToolError
from meshnet.core.model.observed.sidecar_setup import SidecarSetup
from meshnet.proxy.connection_log import ConnectionRecord, RecordWriter
from meshnet.proxy.events.owners import Owners
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.health.server import HealthServer, open_health_socket
from meshnet.proxy.limited_log import LimitedLog, count_dropped, print_line
from meshnet.proxy.listener import Binding, close_all, open_listeners
from meshnet.proxy.runtime import metrics
from meshnet.proxy.runtime.capabilities import become_sidecar, drop_setup_capabilities
from meshnet.proxy.runtime.handover import offer_ports
from meshnet.proxy.runtime.readiness import Readiness
from meshnet.proxy.runtime.rule_check import RuleCheck
from meshnet.proxy.settings import Settings
from meshnet.proxy.tcp.server import Proxy
from meshnet.proxy.udp.server import UdpProxy

CONFINED = "check whether a user namespace, seccomp, AppArmor or SELinux confines it"


class Sidecar:
    """One process of the embedded sidecar.

    Drops the process's privileges, and opens the listeners unless it has ``inherited`` some. Raises OSError.
    """

    def __init__(
        self,
        settings: Settings,
        writer: RecordWriter | None,
        stack: contextlib.ExitStack,
        inherited: Mapping[Binding, socket.socket] | None = None,
    ) -> None:
        self._settings = settings
        self._writer = writer
        events = _open_events(writer)
        self.is_retired = False
        # This may import modules, which the sidecar's user may be unable to read.
        tcp = self.tcp = Proxy(settings, report=events, log=events.warnings)
        become_sidecar(settings)
        self._listeners = open_listeners(settings, inherited)
        stack.callback(close_all, self._listeners)
        udp = self._udp = UdpProxy(settings, stack, events, inherited)
        sources: dict[str, metrics.MeteredProxy] = {"tcp": tcp, "udp": udp} if settings.udp_modes else {"tcp": tcp}
        check = self._check = None if settings.check_port is None else RuleCheck(settings, settings.check_port)
        self._checking: asyncio.Task[None] | None = None
        self._readiness = Readiness(settings, lambda: metrics.render(sources), lambda: check.problem if check else "")
        tcp.is_test = check.claim if check else None
        tcp.serve_probe = self._readiness.serve
        ports = {listener.port for listener in self._listeners} | settings.udp_listener_ports
        health = open_health_socket(f"sidecar-{min(ports)}") if ports else None
        stack.enter_context(health or contextlib.nullcontext())
        outcomes = {name: source.ledger.outcomes for name, source in sources.items()}
        self._health = HealthServer(health, ports, outcomes, setup=_describe_setup(settings))
        drop_setup_capabilities(settings)

    async def start(self) -> asyncio.Task[None]:
        """Return the task that serves. Raises ToolError or OSError if the pod's other containers must not start."""
        self._health.start()
        serving = asyncio.create_task(self._serve())
        if self._check:
            await self._check.update()
            if self._check.problem:
                raise ToolError(self._check.problem)
            self._readiness.listen()
            self._checking = asyncio.create_task(self._check.repeat())
        self._readiness.start()
        return serving

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.tcp.serve(self._listeners))
            tasks.create_task(self._udp.serve())

    def retire(self) -> None:
        """Leave all ports to the next worker. ``drain`` then has no time limit."""
        self.is_retired = True
        self._close_probes()
        self._health.close()
        self._stop_listening()

    async def drain(self) -> None:
        """Wait for the open connections, and give up the ports if a successor asks for them."""
        self._close_probes()
        if self.is_retired:
            await self.tcp.drain()
        elif self._settings.drain_seconds:
            with contextlib.suppress(TimeoutError), offer_ports(all_ports(self._settings), self._stop_listening):
                async with asyncio.timeout(self._settings.drain_seconds):
                    self._udp.stop_admitting("inbound")
                    await self.tcp.drain()
                    await self._udp.drain()

    def print_stats(self) -> None:
        losses = {} if self._writer is None else {"records_lost": self._writer.lost}
        stats = self.tcp.ledger.stats() | self._udp.stats() | losses
        print_line(json.dumps(with_old_keys("sidecar", {"stats": stats})))

    def _close_probes(self) -> None:
        self._readiness.close()
        if self._checking:
            self._checking.cancel()  # a draining proxy closes its listeners

    def _stop_listening(self) -> None:
        self.tcp.stop_accepting()
        close_all(self._listeners)
        self._udp.stop_listening()


def all_ports(settings: Settings) -> frozenset[int]:
    return settings.listener_ports | settings.udp_listener_ports


def _describe_setup(settings: Settings) -> SidecarSetup:
    return SidecarSetup(
        ports=tuple(sorted(settings.listener_ports)),
        original_source=settings.original_source,
        inbound_mark=settings.inbound_mark,
        outbound_mark=settings.outbound_mark or 0,
        source_addresses=(settings.passthrough4, settings.passthrough6),
        connects_to_loopback=settings.connect_to == "loopback",
    )


def _open_events(writer: RecordWriter | None) -> EventStream:
    def write(record: ConnectionRecord) -> None:
        if writer and not writer.write(record):
            count_dropped()

    events = EventStream(warnings=LimitedLog())
    if writer is not None:
        # The sidecar's user can't see the sockets of other users' programs.
        events.find_owner = Owners().identify
        events.log = write
    return events
