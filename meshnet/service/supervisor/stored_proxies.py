"""Keep a service for each proxy that the stored specs need. It follows ``apply`` and ``remove``."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.core.model.host_spec import HostSpec
from meshnet.core.model.own_proxy import SocketRange, UnwrapEntry
from meshnet.core.model.ports import Transport
from meshnet.host import store
from meshnet.host.locks import is_claimed, only_supervisor
from meshnet.host.store_format import StoredSpec
from meshnet.host.stored_facts import stored_policy
from meshnet.service.supervisor.early_listeners import Inbox
from meshnet.service.supervisor.followers import Follower, store_time
from meshnet.service.supervisor.service import DRAIN_SECONDS, POLL_SECONDS, Service
from meshnet.service.supervisor.services import Supervisor
from meshnet.service.task import Task
from meshnet.service.watch.forked_job import run_apart
from meshnet.service.watch.list_files import signature
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.readings import store_signature

if TYPE_CHECKING:
    from meshnet.core.compiler.intent.policy import Policy
    from meshnet.host.upstream_passwords import Passwords
from meshnet.service.supervisor.egress_plans import PackedPlan

RETRY_SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Options:
    """The options for the proxies of the stored specs.

    ``folder`` is where the wanted specs come from, if they do from one.
    """

    passwords: Passwords = field(default_factory=dict, repr=False)
    workers: int | None = None
    folder: Path | None = None


@dataclass(frozen=True, slots=True)
class Needs:
    """What one stored spec needs. ``files`` has the signature that each password file had before it was read."""

    name: str
    plan: PackedPlan | None
    unwrap: tuple[UnwrapEntry, ...]
    files: dict[Path, object]


class UnwrapKey(NamedTuple):
    """Tells the service of an unwrap entry from the others."""

    spec: str
    container: str | None
    transport: Transport
    listen: tuple[SocketRange, ...]

    def continues(self, earlier: Hashable) -> bool:
        """Return whether the two have a listener in common, and so are one entry before and after an edit."""
        from meshnet.proxy.unwrap.settings import listen_endpoints

        if not isinstance(earlier, UnwrapKey) or (self.container, self.transport) != earlier[1:3]:
            return False
        return not set(listen_endpoints(self.listen)).isdisjoint(listen_endpoints(earlier.listen))


class StoredProxies(Task):
    """Gives a supervisor the services of the stored specs that ``is_wanted`` accepts, unless another one has them."""

    def __init__(
        self,
        supervisor: Supervisor,
        namespace: Namespace,
        is_wanted: Callable[[StoredSpec], bool],
        log: Log,
        options: Options | None = None,
    ) -> None:
        self._supervisor = supervisor
        self._namespace = namespace
        self._is_wanted = is_wanted
        self._log = log
        self._options = options or Options()
        self._outlet = supervisor.events.outlet
        self._store: object = None
        self._files: dict[Path, object] = {}
        self._retry_at = math.inf
        self._follower = Follower(namespace)
        self._followed = 0
        self._inbox = Inbox(namespace)
        self._locks: dict[str, contextlib.ExitStack] = {}
        self._held: set[str] = set()
        self._reported: set[str] = set()
        self._open_inbox()

    def hold(self, name: str) -> None:
        """Keep the right to run a spec's proxies, even while it needs none. Raises BusyError or OSError."""
        self._lock(name)
        self._held.add(name)

    @property
    def due(self) -> float:
        # Beside another watcher, no event announces a change of the store.
        return min(self._retry_at, time.monotonic() + POLL_SECONDS if self._held else math.inf)

    def start(self) -> None:
        self.step()

    def step(self) -> None:
        current = store_signature(self._namespace)
        has_new_password = any(signature(path) != known for path, known in self._files.items())
        if current != self._store or has_new_password or time.monotonic() >= self._retry_at:
            self._store = current
            self._retry_at = math.inf
            self._open_inbox()
            self._follow_store()
            self._supervisor.step_soon()
        self._inbox.collect()

    def after_step(self) -> None:
        self._follower.report(self._followed)

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(self._follower.close)
            for lock in self._locks.values():
                stack.enter_context(lock)
            self._inbox.close()

    def awaits_successor(self) -> bool:
        """The workers no longer follow the store, so a change of it ends the wait too."""
        has_successor = any(is_claimed(self._namespace, name) for name in self._locks)
        return not has_successor and store_signature(self._namespace) == self._store

    def _open_inbox(self) -> None:
        if self._options.folder is not None:
            self._inbox.open_for(self._options.folder)

    def _follow_store(self) -> None:
        problems: list[str] = []
        changed = store_time(self._namespace)
        try:
            needs = run_apart(self._read_needs, private_fd=-1)
            if isinstance(needs, str):  # what can't be read changes nothing
                raise MeshnetError(needs)
            self._files = {path: known for spec_needs in needs for path, known in spec_needs.files.items()}
            served = [spec_needs for spec_needs in needs if self._take_lock(spec_needs.name, problems)]
            for spec_needs in served:
                if spec_needs.plan:
                    problems += (f"{spec_needs.name}: {problem}" for problem in spec_needs.plan.problems)
            self._update_services(served)
            self._followed = changed
        except (MeshnetError, OSError) as error:
            problems.append(f"cannot update the proxies: {describe_error(error)}")
            self._files = {}
            self._retry_at = time.monotonic() + RETRY_SECONDS
        for problem in set(problems) - self._reported:
            self._log(Entry("warning", problem))
        self._reported = set(problems)

    def _read_needs(self) -> list[Needs] | str:
        """Return the needs, or the reason why they are unknown. This runs apart, because lists can be long."""
        try:
            entries = store.read_store(self._namespace).specs
            specs = [entry.spec for entry in entries if self._is_wanted(entry) and isinstance(entry.spec, HostSpec)]
            policy = stored_policy(self._namespace, entries if any(spec.uses_own_proxy for spec in specs) else ())
            directories = {entry.name: Path(entry.path).parent for entry in entries}
            return [self._needs_of(spec, policy, directories) for spec in specs if spec.needs_supervisor]
        except (MeshnetError, OSError) as error:
            return describe_error(error)

    def _needs_of(self, spec: HostSpec, policy: Policy, directories: dict[str, Path]) -> Needs:
        from meshnet.service.supervisor.egress_plans import pack_plan

        if not spec.uses_own_proxy:
            return Needs(spec.name, None, spec.unwrap, {})
        upstreams = policy.upstreams(spec.name).values()
        paths = (
            directories[owner.name] / upstream.password_file for owner, upstream in upstreams if upstream.password_file
        )
        files: dict[Path, object] = {path: signature(path) for path in paths}
        return Needs(spec.name, pack_plan(policy, spec.name, directories, self._options.passwords), spec.unwrap, files)

    def _take_lock(self, name: str, problems: list[str]) -> bool:
        try:
            self._lock(name)
        except MeshnetError as error:
            problems.append(f"{error.message}, so this one waits")
            self._retry_at = time.monotonic() + RETRY_SECONDS
            self._inbox.discard_all()  # the other one may need these ports
            return False
        return True

    def _lock(self, name: str) -> None:
        if name not in self._locks:
            stack = contextlib.ExitStack()
            stack.enter_context(only_supervisor(self._namespace, name))
            self._locks[name] = stack
            self._inbox.open_for(name)
            stack.callback(self._inbox.close_for, name)

    def _update_services(self, needs: list[Needs]) -> None:
        services = self._supervisor.services
        wanted = dict(service for spec_needs in needs for service in self._services_of(spec_needs))
        for new in [key for key in wanted if isinstance(key, UnwrapKey) and key not in services]:
            if earlier := next((old for old in services if old not in wanted and new.continues(old)), None):
                services[new] = services.pop(earlier)
        self._supervisor.close(key for key in services if key not in wanted)
        for key, update in wanted.items():
            services[key] = update(services.get(key))
        for name in self._locks.keys() - {spec_needs.name for spec_needs in needs} - self._held:
            self._locks.pop(name).close()

    def _services_of(self, needs: Needs) -> Iterator[tuple[Hashable, Callable[[Service | None], Service]]]:
        """Yield a key for each service, with a function that turns the running one, if any, into the needed one."""
        if needs.plan is not None:
            yield needs.name, partial(self._egress, needs.name, needs.plan)
        for entry in needs.unwrap:
            for transport in entry.transports:
                key = UnwrapKey(needs.name, entry.container, transport, entry.listen)
                yield key, partial(self._unwrap, needs.name, entry, transport)

    def _egress(self, name: str, plan: PackedPlan, running: Service | None) -> Service:
        from meshnet.service.supervisor.egress import EgressService

        if isinstance(running, EgressService):
            running.use(plan)
            return running
        options = self._options
        log = partial(self._say, name)
        return EgressService(self._namespace, name, plan, log, self._outlet, options.workers, self._inbox)

    def _unwrap(self, name: str, entry: UnwrapEntry, transport: Transport, running: Service | None) -> Service:
        from meshnet.proxy.unwrap.settings import Unwrap
        from meshnet.service.supervisor.unwrap import Place, UnwrapService

        ref = self._namespace.ref
        settings = Unwrap.from_entry(entry, transport, DRAIN_SECONDS)
        if isinstance(running, UnwrapService):
            running.use(settings)
            return running
        place = Place(ref, None, entry.container) if entry.container else Place(ref, ref)
        return UnwrapService(settings, place, "auto", partial(self._say, name), self._outlet, is_patient=True)

    def _say(self, name: str, line: str) -> None:
        self._log(Entry("proxy", f"{name}: {line}"))
