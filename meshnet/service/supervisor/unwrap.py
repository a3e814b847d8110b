"""Serve one ``unwrap``: own its listeners and rules, and keep workers in the application's namespace.

The forked workers (``proxy/unwrap/``) enter that namespace and drop their privileges. An abstract socket shows that an
``unwrap`` is running, so the next one can remove a killed one's spec without a writable /run.
"""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from meshnet.core.kernel import libc
from meshnet.core.kernel.engines import container_pid
from meshnet.core.kernel.netlink import rtnetlink
from meshnet.core.kernel.netns import Namespace, NamespaceRef, namespace_ref, open_namespace
from meshnet.core.model.cidr import parse_address
from meshnet.core.model.errors import MeshnetError, UsageError
from meshnet.core.model.observed.application import Application
from meshnet.core.model.ranges import merge_ranges
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.locks import is_locked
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
from meshnet.service.goal import Goal
from meshnet.service.supervisor.listeners import ListenerSet
from meshnet.service.supervisor.service import NotYet, Service
from meshnet.service.supervisor.services import Supervisor as Supervisor
from meshnet.service.supervisor.slow_step import SlowStep
from meshnet.service.supervisor.unwrap_rules import Rules, spec_name
from meshnet.service.supervisor.unwrap_sessions import carried_over, fill_sessions
from meshnet.service.supervisor.unwrap_warnings import TargetChecks
from meshnet.service.watch.readings import is_gone

REPAIR_RETRY_SECONDS = 10.0
ADDRESS_POLL_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Place:
    """Where to listen, and where the application is. A ``container`` is looked up again when it has stopped.

    ``application`` is None if that container may not have started yet.
    """

    listeners: NamespaceRef
    application: NamespaceRef | None
    container: str = ""


class _ReturnPath(NamedTuple):
    """The rules in the application's namespace. ``stack`` closes both."""

    rules: Rules
    stack: contextlib.ExitStack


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
        self.name = spec_name(unwrap)
        self._listeners = ListenerSet(self._listen)
        self._is_listening = False
        self._has_other_ports = False
        self._lost_addresses: list[str] = []
        self._addresses_due = 0.0
        self._listening = contextlib.ExitStack()
        self._note = contextlib.ExitStack()
        self._path: _ReturnPath | None = None
        self._next_path: _ReturnPath | None = None
        self._old_paths: list[_ReturnPath] = []
        self._targets = unwrap.targets
        self._target_checks = TargetChecks()
        self._removals = Goal(None, self._clock, REPAIR_RETRY_SECONDS)
        self._repairs = Goal(None, self._clock, REPAIR_RETRY_SECONDS)
        self._engine: SlowStep[NamespaceRef] = SlowStep()

    def use(self, unwrap: Unwrap) -> None:
        """Change to other settings of the same transport, from the next ``step`` on.

        Running workers take a new list of senders. For anything else they give way to new ones, on the same listeners.
        """
        self._wanted = unwrap
        if unwrap.trusted == self._unwrap.trusted:
            return
        for workers in self.all_workers:
            send_trust(workers, unwrap.trusted)
        if self.workers is not None:
            self._worker.trust(unwrap.trusted)
        implied_before = set(_implied_endpoints(self._unwrap))
        self._unwrap = replace(self._unwrap, trusted=unwrap.trusted)
        if not implied_before.issuperset(_implied_endpoints(self._unwrap)):
            self._has_other_ports = True

    def step(self, *, needs_resources: bool = False, may_wait: bool = False) -> None:
        super().step(needs_resources=needs_resources, may_wait=may_wait)
        self._remove_old_paths()
        if self._old_paths and self._removals.is_met:
            self.is_deferred = True

    def start(self) -> Workers:
        needs_listeners = self._is_outdated or not self._is_listening
        if needs_listeners and self._next_path is None:
            self._open_listeners()
        try:
            return self._serve(self._find_application())
        except (MeshnetError, OSError):
            self._lose_application()
            raise

    def maintain(self) -> None:
        if is_gone(self._namespace):
            self._leave_namespace()
            return
        if self._listeners.open_missing():
            self._has_other_ports = True
        if self._is_outdated:
            self._require_unlocked(self._namespace)  # the present workers serve until new ones can start
            self.retire_workers()
            return
        if self._clock() >= self._addresses_due:
            self._addresses_due = self._clock() + ADDRESS_POLL_SECONDS
            self._check_addresses()
            self._target_checks.repeat(self._namespace, self._log)
        self._repair_rules()

    def problems(self) -> list[str]:
        problems = super().problems()
        problems += (error.message for error in self._listeners.errors.values())
        problems += (f"it listens on {host}, which this host no longer has" for host in self._lost_addresses)
        problems += self._target_checks.problems
        if self._repairs.problem:
            problems.append(f"cannot restore the rules: {self._repairs.problem}")
        if self._removals.problem:
            problems.append(f"cannot remove its earlier rules: {self._removals.problem}")
        return problems

    def before_restart(self) -> None:
        """Mark the senders' open sockets, so that their next datagram doesn't pass for their first."""
        if self._unwrap.transport == "udp":
            with open_namespace(self._place.listeners) as outer:
                fill_sessions(self._unwrap, outer, self._listeners.sockets, self._sessions)

    def close_listeners(self) -> None:
        self._listeners.close()
        self._is_listening = False

    def can_release(self) -> bool:
        self._give_up_paths()
        self._remove_old_paths()
        return not self._old_paths or not self._removals.is_met  # ``release`` tries once more, and reports the error

    def release(self) -> None:
        self.close_listeners()
        self._engine.close()
        self._give_up_paths()
        with contextlib.ExitStack() as stack:
            while self._old_paths:
                stack.enter_context(self._old_paths.pop().stack)
            self._listening.close()

    @property
    def _is_outdated(self) -> bool:
        return self._has_other_ports or self._wanted != self._unwrap

    def _require_unlocked(self, namespace: Namespace) -> None:
        if not self._may_wait and is_locked(namespace):
            raise NotYet

    def _find_application(self) -> NamespaceRef:
        """Return the application's namespace. Raises NotYet while the container engine is being asked."""
        if self._application is None:
            name = self._place.container
            self._application = self._engine.result(
                lambda: namespace_ref(pid=container_pid(name)), may_wait=self._may_wait
            )
        return self._application

    def _lose_application(self) -> None:
        self._set_accepting(accepts=False)
        if self._place.container:
            self._application = None

    def _leave_namespace(self) -> None:
        self._log(f"{self._namespace.ref} is gone")
        self.is_finished = not self._place.container
        self._lose_application()
        self.stop_workers()
        self._give_up_paths()

    def _give_up_paths(self) -> None:
        self._note.close()
        self._old_paths += filter(None, (self._path, self._next_path))
        self._path = None
        self._next_path = None

    def _remove_old_paths(self) -> None:
        if self._removals.is_retry and not self._removals.is_due:
            return
        try:
            while self._old_paths:
                self._old_paths[0].rules.remove()
                self._old_paths.pop(0).stack.close()
        except NotYet:
            return
        except MeshnetError as error:
            self._removals.fail(None, error.message)
        else:
            self._removals.succeed(None)

    def _repair_rules(self) -> None:
        if self._path is None or not self._path.rules.needs_repair():
            self._repairs.succeed(None)
            return
        if self._repairs.is_retry and not self._repairs.is_due:
            return
        try:
            self._path.rules.repair()
        except MeshnetError as error:
            self._repairs.fail(None, error.message)
        else:
            self._repairs.succeed(None)

    def _check_addresses(self) -> None:
        """Note the listeners whose address is gone, as after `tailscale down`. They work again when it returns."""
        addresses = {endpoint._replace(port=0) for endpoint in self._listeners.by_key}
        with open_namespace(self._place.listeners) as outer, outer.entered():
            self._lost_addresses = sorted(address.host for address in addresses if _is_missing(address))

    def _open_listeners(self) -> None:
        """Take the wanted settings, and open their listeners. A patient service makes do with some of them."""
        self._listening.close()
        self._is_listening = False
        self._has_other_ports = False
        self._unwrap = self._wanted
        self.name = spec_name(self._unwrap)
        endpoints = [*self._unwrap.listen, *_implied_endpoints(self._unwrap)]
        require_files(len(endpoints) + self._unwrap.workers)
        self._listeners.want(endpoints)
        self._listeners.open_missing(awaits_predecessor=self._may_wait)
        self._give_up_implied(endpoints)
        if not self._is_patient or not self._listeners.by_key:
            self._listeners.require_all()
        with contextlib.ExitStack() as stack:
            self._sessions = stack.enter_context(open(libc.memfd_create("sessions"), "r+b", buffering=0))
            with open_namespace(self._place.listeners) as self._outer, self._outer.entered():
                stack.enter_context(carried_over(self._unwrap, self._outer, self._listeners.sockets, self._sessions))
            self._listening = stack.pop_all()
        self._is_listening = True

    def _give_up_implied(self, endpoints: list[Endpoint]) -> None:
        """Leave an IPv4 port that only [::] asks for to the program that has it."""
        errors = self._listeners.errors
        if any(endpoint in errors for endpoint in self._unwrap.listen):
            return
        for error in errors.values():
            self._log(f"warning: {error.message}, so only IPv6 senders are served")
        self._listeners.want(endpoint for endpoint in endpoints if endpoint not in errors)

    def _listen(self, endpoint: Endpoint) -> list[socket.socket]:
        with open_namespace(self._place.listeners) as outer, outer.entered():
            return [listen(endpoint, self._unwrap.transport)]

    def _set_accepting(self, *, accepts: bool) -> None:
        """Without an application, refuse connections, so that a health check fails. The port stays bound."""
        if self._unwrap.transport != "tcp":
            return
        for listener in self._listeners.sockets:
            if accepts:
                listener.listen(BACKLOG)
            else:
                with contextlib.suppress(OSError):  # it has already stopped, or is closed
                    listener.shutdown(socket.SHUT_RD)

    def _prepare_path(self, ref: NamespaceRef) -> None:
        """Check the targets, and set ``_next_path`` unless the present rules fit."""
        with contextlib.ExitStack() as stack:
            namespace = stack.enter_context(open_namespace(ref))
            self._require_unlocked(namespace)
            self._targets = self._targets_in(namespace)
            self._set_accepting(accepts=True)
            if self._path is None or not self._path.rules.serves(namespace, self.name):
                applications = [
                    Application(self._unwrap.transport, *parse_address(target.host), target.port)
                    for target in map(self._unwrap.first_destination, self._targets)
                ]
                rules = Rules(
                    namespace, self.name, self._backend, self._log, may_wait=self._may_wait, applications=applications
                )
                stack.enter_context(rules)
                self._next_path = _ReturnPath(rules, stack.pop_all())

    def _switch_to(self, path: _ReturnPath) -> None:
        """Apply the next rules. The earlier ones go only afterwards, so that open connections never lack them."""
        try:
            path.rules.apply()
        except MeshnetError:
            self._next_path = None
            path.stack.close()
            raise
        self._next_path = None
        self._give_up_paths()
        self._path = path
        self._namespace = path.rules.namespace
        self._note.enter_context(self._noted(self._namespace))

    def _serve(self, ref: NamespaceRef) -> Workers:
        if self._next_path is None:
            self._prepare_path(ref)
        if self._next_path is not None:
            self._switch_to(self._next_path)
        namespace = self._namespace
        unwrap = replace(self._unwrap, targets=self._targets)
        self._announce(unwrap)
        worker = Worker(unwrap, self.name, self._listeners.sockets, self._outlet, self._sessions)
        self._worker = worker
        return Workers(unwrap.workers, lambda _: worker.start(namespace))

    def _announce(self, unwrap: Unwrap) -> None:
        listeners = _describe_endpoints(Endpoint(*listener.getsockname()[:2]) for listener in self._listeners.sockets)
        targets = _describe_endpoints(
            target._replace(port=unwrap.target_port(target, listener.port))
            for target in unwrap.targets
            for listener in unwrap.listen
        )
        route = f"{unwrap.transport.upper()} from {listeners} to {targets}"
        self._log(f"{route} in {self._namespace.ref}, with the spec {self.name}")

    def _noted(self, namespace: Namespace) -> contextlib.AbstractContextManager[None]:
        """Let ``status`` in the listeners' namespace find the container."""
        if not self._place.container or namespace.inode == self._outer.inode:
            return contextlib.nullcontext()
        note = Note(self.name, self._place.container, int(namespace.ref.text), namespace.inode)
        with open_namespace(self._place.listeners) as host:
            return noted(identify(host), note)

    def _targets_in(self, namespace: Namespace) -> tuple[Endpoint, ...]:
        """Return the targets, without those that the namespace can't reach. Raises UsageError for a loop."""
        shares_namespace = (namespace.device, namespace.inode) == (self._outer.device, self._outer.inode)
        bound = {listener.getsockname()[:2] for listener in self._listeners.sockets} if shares_namespace else set()
        with namespace.entered():
            targets = [target for target in self._unwrap.targets if self._check_target(namespace.ref, target, bound)]
        examples = list(map(self._unwrap.first_destination, targets))
        for warning in self._target_checks.start(namespace, self._unwrap.transport, examples):
            if warning not in self._target_checks.problems:  # those are logged with the other problems
                self._log(f"warning: {warning}")
        return tuple(targets) or self._unwrap.targets

    def _check_target(self, ref: NamespaceRef, target: Endpoint, bound: set[tuple[str, int]]) -> bool:
        """Return whether the current namespace can reach a target. Raises UsageError if it is one of ``bound``."""
        name = _describe_target(target)
        if not rtnetlink.addresses(target.family):
            self._log(f"warning: {ref} has no IPv{target.family} address, so {name} is unreachable")
            return False
        ports = {self._unwrap.target_port(target, listener.port) for listener in self._unwrap.listen}
        if any(port in ports and _has_address(target, host) for host, port in bound):
            raise UsageError(f"--to {name} is the address of --listen", hint="give them different ports")
        has_route = rtnetlink.route_to(target.family, REMOTE_CLIENTS[target.family]) is not None
        if not (has_route or target.is_loopback):
            cause = f"{ref} has no default route for IPv{target.family}"
            self._log(f"warning: {cause}, so {name} can reply only to clients that have a route")
        return True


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


def _is_missing(address: Endpoint) -> bool:
    """Return whether an address can't be bound. With ip_nonlocal_bind, a standby's address doesn't count as missing."""
    with socket.socket(socket.AF_INET if address.family == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind(address.sockaddr)
        except OSError as error:
            return error.errno == errno.EADDRNOTAVAIL
    return False
