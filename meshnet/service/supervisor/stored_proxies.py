"""Keep a service for each proxy that the stored specs need. It follows ``apply`` and ``remove``."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Hashable, Iterator, Mapping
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
from meshnet.host.backlog import Unmet
from meshnet.host.locks import is_claimed, only_supervisor
from meshnet.host.store_format import StoredSpec
from meshnet.host.stored_facts import stored_policy
from meshnet.service.goal import Goal
from meshnet.service.supervisor.early_listeners import Inbox
from meshnet.service.supervisor.egress_plans import PackedPlan, pack_plan
from meshnet.service.supervisor.followers import Follower, store_time
from meshnet.service.supervisor.service import DRAIN_SECONDS, POLL_SECONDS, Service
from meshnet.service.supervisor.services import Supervisor
from meshnet.service.task import Task
from meshnet.service.watch.forked_job import Failed, ForkRunner
from meshnet.service.watch.list_files import signature
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.readings import store_signature

if TYPE_CHECKING:
    from meshnet.core.compiler.intent.policy import Policy
    from meshnet.host.upstream_passwords import Passwords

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


class _Inputs(NamedTuple):
    """The signatures of the files that the needs are read from."""

    store: object
    password_files: dict[Path, object]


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
        self._goal: Goal[_Inputs | None] = Goal(None, time.monotonic, RETRY_SECONDS)
        self._runner = ForkRunner()
        self._password_files: list[Path] = []
        self._unmet: list[Unmet] = []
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
        if self._runner.is_busy:
            return math.inf
        if self._held:  # beside another watcher, no event announces a change of the store
            return min(self._goal.due, time.monotonic() + POLL_SECONDS)
        return self._goal.due

    @property
    def is_current(self) -> bool:
        """Whether the proxies have the stored specs."""
        return self._goal.is_met and self._supervisor.is_settled

    def readers(self) -> Mapping[int, Callable[[], None]]:
        return self._runner.readers()

    def start(self) -> None:
        self.step()
        self._runner.finish()

    def step(self) -> None:
        inputs = _Inputs(store_signature(self._namespace), {path: signature(path) for path in self._password_files})
        self._goal.want(inputs)
        if self._goal.is_due and not self._runner.is_busy:
            self._open_inbox()
            self._runner.start(self._read_needs, partial(self._on_needs, inputs, store_time(self._namespace)))
        self._inbox.collect()

    def after_step(self) -> None:
        if self._supervisor.is_settled:
            self._follower.report(self._followed)

    def unmet(self) -> list[Unmet]:
        return self._unmet

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            self._runner.close()
            stack.callback(self._follower.close)
            for lock in self._locks.values():
                stack.enter_context(lock)
            self._inbox.close()

    def awaits_successor(self) -> bool:
        """Return whether no successor has come, and the store, which the workers no longer follow, is unchanged."""
        has_successor = any(is_claimed(self._namespace, name) for name in self._locks)
        inputs = self._goal.wanted
        return not has_successor and inputs is not None and inputs.store == store_signature(self._namespace)

    def _open_inbox(self) -> None:
        if self._options.folder is not None:
            self._inbox.open_for(self._options.folder)

    def _on_needs(self, inputs: _Inputs, changed_at: int, needs: list[Needs] | Failed) -> None:
        if isinstance(needs, Failed):  # what can't be read changes nothing
            self._fail(inputs, needs.message)
            return
        self._supervisor.step_soon()
        waits: list[str] = []
        try:
            served = [spec_needs for spec_needs in needs if self._take_lock(spec_needs.name, waits)]
            self._update_services(served)
        except (MeshnetError, OSError) as error:
            self._fail(inputs, describe_error(error))
            return
        self._followed = changed_at
        self._unmet = []
        files = {path: known for spec_needs in needs for path, known in spec_needs.files.items()}
        self._password_files = list(files)
        if waits:  # another supervisor runs these proxies, so nothing is unmet
            self._goal.fail(inputs, waits[0])
        else:
            self._goal.succeed(_Inputs(inputs.store, files))
        plans = {spec_needs.name: spec_needs.plan for spec_needs in served if spec_needs.plan}
        self._warn_once([*waits, *(f"{name}: {problem}" for name, plan in plans.items() for problem in plan.problems)])

    def _fail(self, inputs: _Inputs, reason: str) -> None:
        problem = f"cannot update the proxies: {reason}"
        self._goal.fail(inputs, problem)
        self._unmet = [Unmet(name, problem) for name in self._locks]
        self._warn_once([problem])

    def _warn_once(self, problems: list[str]) -> None:
        for problem in sorted(set(problems) - self._reported):
            self._log(Entry("warning", problem))
        self._reported = set(problems)

    def _read_needs(self) -> list[Needs]:
        """Return what the wanted specs need. This runs in a child, because lists can be long."""
        entries = store.read_store(self._namespace).specs
        specs = [entry.spec for entry in entries if self._is_wanted(entry) and isinstance(entry.spec, HostSpec)]
        needs_policy = any(spec.uses_own_proxy for spec in specs)
        policy = stored_policy(self._namespace, entries if needs_policy else ())
        directories = {entry.name: Path(entry.path).parent for entry in entries}
        return [self._needs_of(spec, policy, directories) for spec in specs if spec.needs_supervisor]

    def _needs_of(self, spec: HostSpec, policy: Policy, directories: dict[str, Path]) -> Needs:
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
        for key in services.keys() - wanted.keys():
            self._supervisor.dismiss(key)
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
