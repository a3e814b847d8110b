"""The work of ``meshnet up``: apply specs, keep them and their proxies until a signal arrives, and remove them."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from meshnet.core.kernel.netns import CURRENT_NAMESPACE, Namespace, open_namespace, require_capabilities
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import BusyError, MeshnetError, SpecError, ToolError, UsageError
from meshnet.core.model.host_spec import AnySpec, HostRule, HostSpec, Targets
from meshnet.core.model.value import replace
from meshnet.core.reconciler.session import BackendOption, Session
from meshnet.host import confirm, flag_spec
from meshnet.host.applied_specs import use_own_proxy
from meshnet.host.change_results import Changes
from meshnet.host.flag_names import FlagNames
from meshnet.host.locks import is_claimed
from meshnet.host.reapply import Apply
from meshnet.host.relayed_connections import describe_reset, reset_relayed
from meshnet.host.store import read_store
from meshnet.host.upstream_passwords import Passwords, upstream_address
from meshnet.host.user_files import as_spec, spec_directory
from meshnet.proxy.events.advice import FlagAdvice, advise_for_spec
from meshnet.proxy.events.learning import LearnedPolicy
from meshnet.proxy.policy.access import AccessRules, RuleIndex, build_access_rules
from meshnet.proxy.runtime.limits import require_files
from meshnet.service.goal import Clock
from meshnet.service.kernel_refusals import KernelRefusals
from meshnet.service.outdated import OnLocked, apply_latest
from meshnet.service.reloads import EDIT_SECONDS, Reloads
from meshnet.service.spec_set import apply_set
from meshnet.service.supervisor.events import EventHub, open_log, say
from meshnet.service.supervisor.followers import await_followers
from meshnet.service.supervisor.listeners import HANDOVER_POLL_SECONDS
from meshnet.service.supervisor.services import Supervisor
from meshnet.service.supervisor.stored_proxies import Options, StoredProxies
from meshnet.service.supervisor.successors import await_successor
from meshnet.service.watch import list_files
from meshnet.service.watch.forked_job import Failed, ForkRunner
from meshnet.service.watch.log import Entry, Log, failed_reload, warn_to
from meshnet.service.watch.loop import Watcher

TAKE_OVER_SECONDS = 3.0


class _Wording(NamedTuple):
    """What a reload, which runs in a child, has learned for the messages about flags."""

    access: AccessRules
    flag_names: FlagNames


class SpecArguments:
    """The specs of the command line."""

    def __init__(self, files: Sequence[str], flags: flag_spec.Flags | None) -> None:
        self._files = files
        self._flags = flags
        self.passwords: Passwords = flags.passwords if flags else {}
        self.policy = flags.policy if flags else None
        self.paths = [self.policy] if self.policy else files
        self._policy_state: list_files.Signature | None = None
        self._missing_since = math.inf
        self.access = build_access_rules()
        self.flag_names = FlagNames()

    def read(self, *, warns: bool = True) -> list[AnySpec]:
        """Return the specs. Raises a MeshnetError if one is invalid, or a password can't be read."""
        self.note_policy()
        specs = [as_spec(file) for file in self._files]
        if self._flags:
            specs.append(self._read_flags(self._flags, warns=warns))
        if len({spec.name for spec in specs}) < len(specs):
            raise UsageError("two of the specs have the same name", hint="give each its own `name`")
        for spec in specs:
            if isinstance(spec, HostSpec):
                for upstream in spec.upstreams:
                    upstream_address(upstream, spec_directory(spec.source.file), self.passwords)
        return specs

    def _read_flags(self, flags: flag_spec.Flags, *, warns: bool) -> HostSpec:
        allow, deny = patterns = flag_spec.read_patterns(flags)
        spec = flag_spec.build_spec(flags, patterns)
        if warns:
            for warning in flag_spec.flag_warnings(flags, patterns):
                say(f"warning: {warning}")
        self.access = AccessRules(RuleIndex(allow), RuleIndex(deny), flags.is_confined)
        self.flag_names = FlagNames(spec.name, spec.source.flags)
        return spec

    def reword(self, messages: Sequence[str]) -> tuple[str, ...]:
        """Return messages that name flags instead of the rules which they stand for."""
        return tuple(map(self.flag_names.reword, messages))

    def open_events(self, specs: Sequence[AnySpec], log_path: str | None, learn_path: str | None) -> EventHub:
        """Return the readers of the events, with advice in the words of the command line. Raises UsageError."""
        flags = self._flags
        for_ping = None
        if flags is not None and not flags.proxy:
            for_ping = "" if flags.real_addresses else "--real-addresses"
        advice = FlagAdvice(lambda: self.access, self.policy, for_ping)
        learned = None
        if learn_path is not None:
            rules = [rule for spec in specs if isinstance(spec, HostSpec) for rule in spec.rules]
            has_allowlist = flags.is_confined if flags else any(map(_rejects_the_rest, rules))
            if not (has_allowlist or use_own_proxy(specs)):
                raise UsageError("--learn sees only relayed or refused traffic", hint="add a rule with `action: proxy`")
            others = {"--policy": self.policy, "--log": log_path}
            learned = LearnedPolicy(learn_path, say, advice.is_undecided if has_allowlist else None, others)
        advise = advice.advise if flags else advise_for_spec
        return EventHub(open_log(log_path), learned, advise, is_attended=True)

    def note_policy(self) -> None:
        """Remember the state of the policy file, which is about to be read."""
        if self.policy:
            self._policy_state = list_files.signature(self.policy)

    def has_new_policy(self, clock: Clock = time.monotonic) -> bool:
        """Return whether the policy file has changed or is gone, and is no longer being written."""
        if not self.policy:
            return False
        last = self._policy_state
        state = list_files.state(self.policy, last)
        if isinstance(state, list_files.Unfinished) or (state and state.is_regular):
            self._missing_since = math.inf
            return isinstance(state, list_files.Signature) and state != last
        self._missing_since = min(self._missing_since, clock())
        was_file = last is not None and last.is_regular
        return was_file and clock() >= self._missing_since + EDIT_SECONDS


def _take_over(namespace: Namespace, proxies: StoredProxies, names: Sequence[str]) -> None:
    """Take the specs' locks, which a predecessor may be about to give up. Raises BusyError."""
    deadline = time.monotonic() + TAKE_OVER_SECONDS
    while True:
        try:
            with NamespaceLock(namespace):  # which creates the folder of the other locks
                for name in names:
                    proxies.hold(name)
        except BusyError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(HANDOVER_POLL_SECONDS)
        else:
            return


def _rejects_the_rest(rule: HostRule) -> bool:
    takes_all_hosts = rule.to == Targets() or "any" in rule.to.cidrs or "*" in rule.to.domains
    return rule.action == "reject" and takes_all_hosts and not rule.to.ports and rule.transport != "udp"


@dataclass(frozen=True, slots=True)
class Up:
    """One run of ``meshnet up``, which applies specs, serves their proxies and removes them at the end.

    ``on_applied`` gets the result of the start and of each reload, which may both reset connections.
    """

    source: SpecArguments
    backend: BackendOption
    apply: Apply
    log: Log
    on_applied: Callable[[Changes], None]
    resets_connections: bool = False
    learn_path: str | None = None

    def run(self, log_path: str | None, workers: int | None, on_ready: Callable[[], None]) -> None:
        """Return after a signal to stop. SIGQUIT and an error leave the rules, as a crash does."""
        specs = self.source.read()
        require_capabilities(("CAP_NET_ADMIN",), "changing the rules")
        if use_own_proxy(specs):
            require_capabilities(("CAP_SETUID", "CAP_SETGID"), "running the proxy as a user of its own")
        if any(isinstance(spec, HostSpec) and spec.needs_supervisor for spec in specs):
            require_files()
        names = [spec.name for spec in specs]
        options = Options(self.source.passwords, workers)
        events = self.source.open_events(specs, log_path, self.learn_path)
        supervisor = Supervisor(warn_to(self.log), events, needs_proxies=True)
        with (
            open_namespace() as namespace,
            supervisor,
            KernelRefusals(namespace, events, names, lambda: self.source.flag_names) as refusals,
        ):
            supervisor.report_in(namespace)
            proxies = StoredProxies(supervisor, namespace, lambda entry: entry.name in names, self.log, options)
            with contextlib.closing(proxies):
                _take_over(namespace, proxies, names)
                self.change(specs)
                del specs  # their lists can be long
                watcher = Watcher(namespace, self._log_reworded, None, self.apply, waits=True)
                tasks = [_Reloads(self, names, proxies), watcher, proxies, refusals]
                supervisor.run(tasks, partial(self._announce, namespace, on_ready))
            self._end(supervisor, namespace, names)
        if events.has_failed:
            raise ToolError(f"{self.learn_path} is incomplete", hint="see the lines above")

    def _log_reworded(self, entry: Entry) -> None:
        self.log(Entry(entry.event, self.source.flag_names.reword(entry.message), entry.causes, entry.details))

    def _end(self, supervisor: Supervisor, namespace: Namespace, names: Sequence[str]) -> None:
        if supervisor.stops == ["terminate"]:
            await_successor(namespace, lambda: all(is_claimed(namespace, name) for name in names), supervisor.pause)
        if "quit" in supervisor.stops:
            self.log(Entry("stopped", f"left the rules of {', '.join(names)} for the next meshnet up"))
        else:
            self._remove(names)

    def _announce(self, namespace: Namespace, on_ready: Callable[[], None]) -> None:
        for warning in await_followers(namespace):
            self.log(Entry("warning", warning))
        on_ready()

    def change(self, specs: Sequence[AnySpec], on_locked: OnLocked = lambda: None) -> None:
        reword = self.source.reword
        with Session(CURRENT_NAMESPACE, self.backend) as session:
            on_locked()
            confirm.require_none(session.namespace)
            try:
                changes = apply_set(session, specs, self.apply, reset_connections=self.resets_connections)
            except SpecError as error:
                error.problems = reword(error.problems)
                raise
        self.on_applied(replace(changes, warnings=reword(changes.warnings), notices=reword(changes.notices)))

    def _remove(self, names: Sequence[str]) -> None:
        """Remove the specs, except those that a successor has taken over during the drain."""
        with Session(CURRENT_NAMESPACE, self.backend) as session:
            names = [name for name in names if not is_claimed(session.namespace, name)]
            stored = [entry.name for entry in read_store(session.namespace).specs]
            if not (gone := [name for name in stored if name in names]):
                return
            if gone != stored:  # a rollback would bring them back, and cancelling it would confirm another spec
                confirm.require_none(session.namespace)
            apply_set(session, (), lambda update: update.apply(), gone=gone)
            confirm.cancel_rollback(session)
        for name in gone:
            self.log(Entry("stopped", f"removed {name}"))


class _Reloads(Reloads[_Wording]):
    """Applies the specs again on SIGHUP, and when the policy file changes."""

    def __init__(self, up: Up, names: Sequence[str], proxies: StoredProxies) -> None:
        super().__init__(names, up.source.paths, ForkRunner())
        self._up = up
        self._proxies = proxies
        self._awaits_proxies = False

    def step(self) -> None:
        if self._up.source.has_new_policy():
            self.reload()
        super().step()

    def reload(self) -> None:
        self._up.source.note_policy()
        super().reload()

    def attempt(self) -> _Wording:
        apply_latest(lambda: self._paths, self._read_and_apply)
        return _Wording(self._up.source.access, self._up.source.flag_names)

    def _read_and_apply(self, on_locked: OnLocked) -> None:
        specs = self._up.source.read(warns=not self._goal.is_retry)
        if {spec.name for spec in specs} != set(self._names):
            raise UsageError("the name of a spec has changed", hint="restart meshnet up")
        self._up.change(specs, on_locked)

    def log_failure(self, failure: Failed, /) -> None:
        self._up.log(failed_reload(failure))

    def on_success(self, wording: _Wording, /) -> None:
        self._up.source.access = wording.access
        self._up.source.flag_names = wording.flag_names
        self._awaits_proxies = True

    def after_step(self) -> None:
        """Finish a reload once the workers have the new rules."""
        if not (self._awaits_proxies and self._proxies.is_current):
            return
        self._awaits_proxies = False
        self._up.log(Entry("applied", f"reloaded {', '.join(self._names)}"))
        if self._up.resets_connections:
            self._reset_relayed()

    def _reset_relayed(self) -> None:
        try:
            with open_namespace() as namespace:
                if ended := reset_relayed(namespace):
                    self._up.log(Entry("applied", describe_reset(ended)))
        except MeshnetError as error:
            self._up.log(Entry("warning", error.message))


Source = SpecArguments  # deprecated
