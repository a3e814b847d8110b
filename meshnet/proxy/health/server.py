"""Send a proxy's outcomes to whoever connects to its abstract Unix socket. ``host/health/reports.py`` reads them.

The socket needs no port and no file, and disappears with its process. Only root may send it anything.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from meshnet.core.kernel.abstract_sockets import CREDENTIALS
from meshnet.core.model.observed.sidecar_setup import SidecarSetup
from meshnet.proxy.health.outcomes import Outcomes, Streak
from meshnet.proxy.health.reasons import report_reasons
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import Endpoint

PREFIX = "meshnet/health/"
REPORT_VERSION = 1
ACCEPT_BATCH_SIZE = 16
PAUSE_SECONDS = 0.02
"""The time between two batches of clients, so that they can't starve the relay."""


def open_health_socket(name: str) -> socket.socket | None:
    """Return a listener in the current namespace, or None if that is forbidden. The proxy works without one."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK))
        listener.bind(f"\0{PREFIX}{name}/{os.urandom(8).hex()}")  # another user can't take a random name first
        listener.listen()
        stack.pop_all()
        return listener
    return None


class Reports:
    """Sends the result of ``build`` to each client. Root then also gets the reasons for recent failures.

    After that, ``follow_up`` gets root's socket, which is closed when it returns.
    """

    def __init__(
        self,
        listener: socket.socket | None,
        build: Callable[[], bytes],
        follow_up: Callable[[socket.socket], None] = lambda _: None,
    ) -> None:
        self._listener = listener
        self._build = build
        self._follow_up = follow_up

    def may_read(self, _client: socket.socket, /) -> bool:
        return True

    def start(self) -> None:
        """Answer from the running event loop, so that a stuck proxy gives no answer."""
        if self._listener is not None:
            asyncio.get_running_loop().add_reader(self._listener, self._answer, self._listener)

    def close(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None

    def _answer(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(listener)
        loop.call_later(PAUSE_SECONDS, self.start)
        report = functools.cache(self._build)
        reasons = functools.cache(report_reasons)
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                client, _ = listener.accept()
            except OSError:  # no client is left, or no file descriptor
                return
            with client, contextlib.suppress(OSError):
                if self.may_read(client):
                    client.send(report(), socket.MSG_DONTWAIT)
                if _is_root(client):
                    client.send(reasons(), socket.MSG_DONTWAIT)
                    self._follow_up(client)


class PrivateReports(Reports):
    """A report server that answers only root, because the report shows which sites other users visit."""

    def may_read(self, client: socket.socket, /) -> bool:
        return _is_root(client)


def _is_root(client: socket.socket) -> bool:
    _pid, uid, _gid = CREDENTIALS.unpack(client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return bool(uid == 0)


class HealthServer(Reports):
    """Reports the ``outcomes`` of each transport, the proxy's ``ports``, unwrap's targets and a sidecar's ``setup``."""

    def __init__(
        self,
        listener: socket.socket | None,
        ports: Iterable[int],
        outcomes: Mapping[str, Outcomes],
        applications: Iterable[Endpoint] = (),
        setup: SidecarSetup | None = None,
    ) -> None:
        super().__init__(listener, self.report)
        self._ports = sorted(ports)
        self._outcomes = outcomes
        self._setup = setup._asdict() if setup else None
        self._applications = [(endpoint.host, endpoint.port) for endpoint in applications]

    def report(self) -> bytes:
        """Return one JSON object. Its times are ages in seconds, because the reader may have another clock."""
        now = time.monotonic()
        transports = {name: _describe(outcomes, now) for name, outcomes in self._outcomes.items()}
        report = {"version": REPORT_VERSION, "ports": self._ports, "transports": transports}
        return json.dumps({**report, "applications": self._applications, "setup": self._setup}).encode()


def _describe(outcomes: Outcomes, now: float) -> dict[str, Any]:
    def ages(succeeded_at: float | None, streak: Streak) -> dict[str, Any]:
        success = None if succeeded_at is None else round(now - succeeded_at, 6)
        return {"success": success, "failures": [round(now - moment, 6) for moment in streak.times]}

    def describe_target(target: Endpoint) -> dict[str, Any]:
        streak = outcomes.failures.get(target) or Streak()
        address = {"host": target.host, "port": target.port, "is_local": _is_local(target) if streak.times else False}
        return {**address, "errno": streak.code, **ages(outcomes.reached_at.get(target), streak)}

    return {
        "headers": {"refusal": outcomes.last_refusal, **ages(outcomes.header_accepted_at, outcomes.header_refusals)},
        "targets": [describe_target(target) for target in {*outcomes.reached_at, *outcomes.failures}],
    }


def _is_local(target: Endpoint) -> bool:
    with contextlib.suppress(OSError):
        return target.is_loopback or is_local(target.host)
    return False
