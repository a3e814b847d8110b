"""Serve one ``unwrap``: own its listeners and rules, and keep workers in the application's namespace.

The forked workers (``proxy/unwrap/``) enter that namespace and drop their privileges. An abstract socket shows that an
``unwrap`` is running, so the next one can remove a killed one's spec without a writable /run.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

from meshnet.checks.loopback_drops import guard_warnings
from meshnet.core.kernel import libc
from meshnet.core.kernel.engines import container_pid
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netns import Namespace, NamespaceRef, namespace_ref, open_namespace
from meshnet.core.model.errors import MeshnetError, NamespaceError, ToolError, UsageError
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.unwrap_containers import Note, identify, noted
from meshnet.proxy.events.outlet import Outlet
from meshnet.proxy.listener import BACKLOG
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.runtime.limits import require_files
from meshnet.proxy.runtime.workers import Workers
from meshnet.proxy.unwrap.reachability import REMOTE_CLIENTS
from meshnet.proxy.unwrap.settings import WILDCARD, Unwrap, listen
from meshnet.proxy.unwrap.worker import Worker, send_trust
from meshnet.service.supervisor.service import Service
from meshnet.service.supervisor.services import Supervisor as Supervisor
from meshnet.service.supervisor.unwrap_rules import Rules, spec_name
from meshnet.service.supervisor.unwrap_sessions import carried_over, fill_sessions
from meshnet.service.supervisor.unwrap_warnings import target_warnings
from meshnet.service.watch.forked_job import run_apart

REPAIR_RETRY_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class Place:
    """Where to listen, and where the application is. A ``container`` is looked up again when it has stopped.

    ``application`` is None if that container may not have started yet.
    """

    listeners: NamespaceRef
    application: NamespaceRef | None
    container: str = ""


class UnwrapService(Service):
    """The listeners, rules and workers of one ``unwrap``.

    With ``is_patient``, even the first start waits for an address or a container instead of failing.
    """

    def __init__(
        self,
        unwrap: Unwrap,
        place: Place,
        backend: BackendOption,
        log: Callable[[str], None],
        outlet: Outlet,
        *,
        is_patient: bool = False,
    ) -> None:
        super().__init__(log, is_patient=is_patient)
        self._unwrap = unwrap
        self._place = place
        self._backend = backend
        self._outlet = outlet
        self._application = place.application
        self.drain_seconds = unwrap.drain_seconds
        self.has_connections = unwrap.transport == "tcp"
        self._wanted = unwrap
        self._sockets: dict[Endpoint, socket.socket] = {}
        self._is_listening = self._has_other_ports = False
        self._listening = contextlib.ExitStack()
        self._serving = contextlib.ExitStack()
        self._repair_at = 0.0

    @property
    def _listeners(self) -> list[socket.socket]:
        return list(self._sockets.values())

    def use(self, unwrap: Unwrap) -> None:
        """Change to other settings of the same transport, from the next ``step`` on.

        Running workers take a new list of senders. For anything else they give way to new ones, on the same listeners.
        """
        self._wanted = unwrap
        if unwrap.trusted != self._unwrap.trusted:
            for workers in self.all_workers:
                send_trust(workers, unwrap.trusted)
            if self.workers is not None:
                self._worker.trust(unwrap.trusted)
            earlier = self._unwrap
            self._unwrap = replace(self._unwrap, trusted=unwrap.trusted)
            self._has_other_ports |= not set(_implied_endpoints(self._unwrap)) <= set(_implied_endpoints(earlier))

    def start(self) -> Workers:
        if self._is_outdated:
            self._switch()
        if not self._is_listening:
            self._open_listeners()
        try:
            ref = self._application
            if self._place.container:
                self._application = None
            return self._serve(ref or namespace_ref(pid=container_pid(self._place.container)))
        except BaseException:
            self._set_accepting(accepts=False)
            raise

    @property
    def _is_outdated(self) -> bool:
        return self._has_other_ports or self._wanted != self._unwrap

    def _switch(self) -> None:
        """Take the wanted settings, and close the listeners that they lack."""
        self._listening.close()
        self._unwrap = self._wanted
        self._has_other_ports = False
        self._is_listening = False
        for endpoint in self._sockets.keys() - {*self._unwrap.listen, *_implied_endpoints(self._unwrap)}:
            self._sockets.pop(endpoint).close()

    def _can_switch(self) -> bool:
        """While an added address is missing, the others go on as they were."""
        if not set(self._unwrap.listen) <= set(self._wanted.listen):
            return True
        try:
            with open_namespace(self._place.listeners) as outer, outer.entered():
                for endpoint in set(self._wanted.listen).difference(self._sockets):
                    listen(endpoint, self._wanted.transport).close()
        except MeshnetError as error:
            self.report(f"waiting: {error.message}")
            return False
        return True

    def maintain(self) -> None:
        if _is_gone(self._namespace):
            self._log(f"{self._namespace.ref} is gone")
            self.is_finished = not self._place.container
            self._set_accepting(accepts=False)
            self.stop_workers()
            self._serving.close()
            return
        if self._is_outdated and self._can_switch():
            self.retire_workers()
            return
        try:
            if time.monotonic() >= self._repair_at:
                self._rules.repair()
        except MeshnetError as error:
            self.report(f"warning: cannot restore the rules: {error.message}")
            self._repair_at = time.monotonic() + REPAIR_RETRY_SECONDS

    def before_restart(self) -> None:
        """Mark the senders' open sockets, so that their next datagram doesn't pass for their first."""
        if self._unwrap.transport == "udp":
            with open_namespace(self._place.listeners) as outer:
                fill_sessions(self._unwrap, outer, self._listeners, self._sessions)

    def close_listeners(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._sockets = {}
        self._is_listening = False

    def release(self) -> None:
        self.close_listeners()
        with self._serving:
            self._listening.close()

    def _open_listeners(self) -> None:
        require_files(len(self._unwrap.listen) + len(_implied_endpoints(self._unwrap)) + self._unwrap.workers)
        with contextlib.ExitStack() as stack:
            self._sessions = stack.enter_context(open(libc.memfd_create("sessions"), "r+b", buffering=0))
            with open_namespace(self._place.listeners) as self._outer, self._outer.entered():
                try:
                    self._listen()
                except BaseException:
                    self.close_listeners()
                    raise
                stack.enter_context(carried_over(self._unwrap, self._outer, self._listeners, self._sessions))
            self._listening = stack.pop_all()
            self._is_listening = True

    def _listen(self) -> None:
        implied = _implied_endpoints(self._unwrap)
        for endpoint in (*self._unwrap.listen, *implied):
            try:
                if endpoint not in self._sockets:
                    self._sockets[endpoint] = self.open_when_free(partial(listen, endpoint, self._unwrap.transport))
            except ToolError as error:
                if endpoint not in implied:
                    raise
                self._log(f"warning: {error.message}, so only IPv6 senders are served")

    def _set_accepting(self, *, accepts: bool) -> None:
        """Without an application, refuse connections, so that a health check fails. The port stays bound."""
        if self._unwrap.transport != "tcp":
            return
        for listener in self._listeners:
            if accepts:
                listener.listen(BACKLOG)
            else:
                with contextlib.suppress(OSError):  # it has already stopped, or is closed
                    listener.shutdown(socket.SHUT_RD)

    def _serve(self, ref: NamespaceRef) -> Workers:
        with contextlib.ExitStack() as stack:
            namespace = self._namespace = stack.enter_context(open_namespace(ref))
            unwrap = self._fit_to(namespace)
            name = spec_name(self._unwrap)
            self._set_accepting(accepts=True)
            self._rules = stack.enter_context(Rules(namespace, name, self._backend, self._log))
            for warning in run_apart(partial(guard_warnings, namespace), private_fd=-1):  # keeps workers small
                self._log(f"warning: {warning}")
            # The earlier rules go only now, so that open connections never lack them.
            earlier = self._serving
            self._serving = stack.pop_all()
        try:
            earlier.close()
        finally:
            self._serving.enter_context(self._noted(namespace))
        listeners = _describe_endpoints(Endpoint(*listener.getsockname()[:2]) for listener in self._listeners)
        targets = _describe_endpoints(
            target._replace(port=unwrap.target_port(target, listener.port))
            for target in unwrap.targets
            for listener in unwrap.listen
        )
        self._log(f"{unwrap.transport.upper()} from {listeners} to {targets} in {namespace.ref}, with the spec {name}")
        worker = self._worker = Worker(unwrap, name, self._listeners, self._outlet, self._sessions)
        return Workers(unwrap.workers, lambda _: worker.start(namespace))

    def _noted(self, namespace: Namespace) -> contextlib.AbstractContextManager[None]:
        """Let ``status`` in the listeners' namespace find the container."""
        if not self._place.container or namespace.inode == self._outer.inode:
            return contextlib.nullcontext()
        note = Note(spec_name(self._unwrap), self._place.container, int(namespace.ref.text), namespace.inode)
        with open_namespace(self._place.listeners) as host:
            return noted(identify(host), note)

    def _fit_to(self, namespace: Namespace) -> Unwrap:
        """Return the settings without the targets that the namespace can't reach. Raises UsageError for a loop."""
        shares_namespace = (namespace.device, namespace.inode) == (self._outer.device, self._outer.inode)
        bound = {listener.getsockname()[:2] for listener in self._listeners} if shares_namespace else set()
        targets = []
        with namespace.entered():
            for target in self._unwrap.targets:
                if not rtnetlink.addresses(target.family):
                    text = f"{namespace.ref} has no IPv{target.family} address"
                    self._log(f"warning: {text}, so {_describe_target(target)} is unreachable")
                    continue
                ports = {self._unwrap.target_port(target, listener.port) for listener in self._unwrap.listen}
                if any(port in ports and _has_address(target, host) for host, port in bound):
                    raise UsageError(
                        f"--to {_describe_target(target)} is the address of --listen", hint="give them different ports"
                    )
                targets.append(target)
                has_route = rtnetlink.route_to(target.family, REMOTE_CLIENTS[target.family]) is not None
                if not (has_route or target.is_loopback):
                    text = f"{namespace.ref} has no default route for IPv{target.family}"
                    self._log(
                        f"warning: {text}, so {_describe_target(target)} can reply only to clients that have a route"
                    )
        first_port = self._unwrap.listen[0].port
        examples = [target._replace(port=self._unwrap.target_port(target, first_port)) for target in targets]
        for warning in target_warnings(namespace, self._unwrap.transport, examples):
            self._log(f"warning: {warning}")
        return replace(self._unwrap, targets=tuple(targets) or self._unwrap.targets)


def _implied_endpoints(unwrap: Unwrap) -> list[Endpoint]:
    """Return the IPv4 listeners that [::] stands for, as it usually does on Linux."""
    ipv4_ports = {endpoint.port for endpoint in unwrap.listen if endpoint.family == 4}
    ports = {endpoint.port for endpoint in unwrap.listen if endpoint.host == WILDCARD[6]} - ipv4_ports
    has_ipv4_senders = any(cidr.family == 4 for cidr in unwrap.trusted)
    return [Endpoint(WILDCARD[4], port) for port in sorted(ports)] if has_ipv4_senders else []


def _has_address(target: Endpoint, listener_host: str) -> bool:
    return listener_host == target.host or (listener_host == WILDCARD[target.family] and is_local(target.host))


def _describe_target(target: Endpoint) -> str:
    return str(target) if target.port else target.host


def _describe_endpoints(endpoints: Iterable[Endpoint]) -> str:
    ports: dict[str, list[tuple[int, int]]] = {}
    for endpoint in endpoints:
        ports.setdefault(endpoint.host, []).append((endpoint.port, endpoint.port))
    return ", ".join(
        f"{Endpoint(host, first)}" + (f"-{last}" if last > first else "")
        for host, ranges in ports.items()
        for first, last in merge_ranges(ranges)
    )


def _is_gone(namespace: Namespace) -> bool:
    """The open handle keeps a deleted namespace alive, so ask its name or process again."""
    try:
        with open_namespace(namespace.ref) as current:
            return current.inode != namespace.inode
    except MeshnetError as error:
        return isinstance(error, NamespaceError)
