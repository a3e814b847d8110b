"""The task that keeps the rules true. It only takes readings. Checks and repairs run in forked processes."""

from __future__ import annotations

import contextlib
import gc
import importlib
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from meshnet.core.kernel.inotify import Inotify
from meshnet.core.kernel.netlink import events
from meshnet.core.kernel.netns import Namespace, open_namespace
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import BusyError, MeshnetError, NamespaceError, UnsupportedError, describe_error
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.locks import only_watcher
from meshnet.host.reapply import Apply
from meshnet.proxy.runtime.signals import STOP_SIGNALS as STOP_SIGNALS
from meshnet.proxy.runtime.signals import STRAY_SIGNALS as STRAY_SIGNALS
from meshnet.proxy.runtime.signals import signal_pipe as signal_pipe
from meshnet.service.task import Task
from meshnet.service.watch import event_filter, list_files
from meshnet.service.watch.forked_job import run_apart
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.readings import CONTAINER_LINKS, DOCKER, STORE, store_signature, survey, watched_paths
from meshnet.service.watch.repair import Check, State
from meshnet.service.watch.schedule import FOLLOW_UP_SECONDS, MAX_FIGHT_SECONDS, SETTLE_SECONDS, Pace, retry_pause
from meshnet.service.watch.spec_folder import Load

Source = Literal["files", "network"]
POLL_SECONDS = 2.0
MAX_POLL_SECONDS = 30.0
IDLE_SHARE = 0.0005
"""The part of a core that readings may take without events."""
BUSY_SHARE = 0.05
"""The part of a core that readings may take during a flood of events."""

ENGINE_SECONDS = 60.0
LOAD_RETRIES = 8
LAZY_MODULES = (
    "nft_observe",
    "nft_reconcile",
    "managed_rules",
    "unreadable",
    "restorable",
    "conntrack.affected",
    "conntrack.zones",
)
"""A repair would otherwise import these each time, and after an upgrade from another version."""


@dataclass(frozen=True, slots=True)
class Folder:
    """A folder of specs for the watcher to apply.

    ``is_applied``: this folder was applied before a crash, so what was removed or changed since must stay so.
    """

    path: Path
    backend: BackendOption = "auto"
    is_applied: bool = False


class Watcher(Task):
    """The task that restores the rules when another program changes them.

    SIGHUP applies any ``folder`` again. If it ``waits``, it takes over when the namespace's watcher ends.
    """

    def __init__(self, namespace: Namespace, log: Log, folder: Folder | None, apply: Apply, *, waits: bool) -> None:
        self._apply = apply
        self._waits = waits
        self._reload_due = math.inf
        self._reload_failures = 0
        self._namespace = namespace
        self._log = log
        self._folder = folder
        self._state = State()
        self._pace = Pace()
        self._nft_reader = event_filter.NftReader()
        self._survey_due: dict[Source, float] = {"files": math.inf, "network": math.inf}
        self._survey_not_before: dict[Source, float] = {"files": 0, "network": 0}
        self._pending: list[str] = []
        self._load_due = math.inf
        self._load_retries = 0
        self._own_store: object = None
        self._lock_fd = -1
        self._is_start = self._has_events = False
        self._follow_up_due = math.inf
        self._follow_ups = iter(FOLLOW_UP_SECONDS)
        self._standby_due = math.inf
        self._news: Entry | None = None
        self._stack = contextlib.ExitStack()

    def start(self) -> None:
        """Raises BusyError if the namespace has a watcher, unless this one waits."""
        with NamespaceLock(self._namespace, math.inf) as lock:  # which also creates meshnet's directory
            if lock.warning:
                raise UnsupportedError([f"cannot watch while {lock.warning}"], hint="run meshnet as root")
        for name in LAZY_MODULES:
            importlib.import_module(f"meshnet.core.reconciler.{name}")
        gc.freeze()
        try:
            self._become_watcher()
        except BusyError as error:
            if not self._waits:
                raise
            self._load_first()
            self._news = Entry("waiting", f"{error.message}, so this one waits")

    def _become_watcher(self) -> None:
        self._standby_due = time.monotonic() + POLL_SECONDS
        self.is_finished = self._is_gone()
        if self.is_finished:
            return
        self._lock_fd = self._stack.enter_context(only_watcher(self._namespace))
        self._standby_due = math.inf
        with self._namespace.entered():
            self._nft_events = self._stack.enter_context(contextlib.closing(events.subscribe_to_nftables()))
            self._routing_events = self._stack.enter_context(contextlib.closing(events.subscribe_to_routing()))
        self._inotify = self._stack.enter_context(contextlib.closing(Inotify()))
        self._load_first()
        self._pace.request(0, "the watch started", "input")
        self._check()
        names = ", ".join(self._state.interest.names) or "no spec is applied yet"
        self._news = Entry("watching", f"watching {self._namespace.ref} ({names})")

    @property
    def _is_watching(self) -> bool:
        return self._lock_fd >= 0

    def _load_first(self) -> None:
        if self._folder and not self._folder.is_applied:
            self._load()
            self._folder = Folder(self._folder.path, self._folder.backend, is_applied=True)

    @property
    def due(self) -> float:
        if not self._is_watching:
            return min(self._standby_due, self._load_due)
        return min(self._pace.due, self._load_due, self._follow_up_due, self._reload_due, *self._survey_due.values())

    def readers(self) -> Mapping[int, Callable[[], None]]:
        if not self._is_watching:
            return {}
        readers = {
            self._nft_events.fd: self._read_nft_events,
            self._routing_events.fd: self._read_routing_events,
            self._inotify.fd: self._read_file_events,
        }
        return {fd: read for fd, read in readers.items() if fd >= 0}

    def step(self) -> None:
        if self._is_watching:
            self._watch()
        elif self._standby_due <= time.monotonic():
            with contextlib.suppress(BusyError):
                self._become_watcher()
        if not self.is_finished:
            self._retry_load()

    def after_step(self) -> None:
        if self._news:
            self._log(self._news)
        self._news = None

    def reload(self) -> None:
        if self._folder:
            self._load()

    def close(self) -> None:
        self._stack.close()

    def _watch(self) -> None:
        has_events = self._has_events
        self._has_events = False
        for source, source_due in self._survey_due.items():
            if source_due <= time.monotonic():
                self._survey(source)
        if self.is_finished:
            return
        if self._follow_up_due <= time.monotonic():
            self._follow_up_due = math.inf
            self._state.containers = ()
            self._pace.request(time.monotonic(), "the container engine was asked again", "input")
        if self._reload_due <= time.monotonic():
            self._reload_due = math.inf
            self._pace.request(time.monotonic(), "a list was not reloaded", "input")
        if self._pace.due <= time.monotonic():
            self._check()
        elif has_events:
            time.sleep(SETTLE_SECONDS / 2)  # read a flood in batches

    def _read_nft_events(self) -> None:
        self._has_events = True
        if not self._state.interest.names:
            self._nft_events.discard()
            return
        for event in self._nft_events.read():
            if cause := self._nft_reader.cause(event, self._state.interest):
                self._pace.request(time.monotonic(), *cause)

    def _read_routing_events(self) -> None:
        self._has_events = True
        if any(
            event_filter.is_relevant_to_routing(event, self._state.interest) for event in self._routing_events.read()
        ):
            self._routing_events.discard()
            self._survey_soon("network")

    def _read_file_events(self) -> None:
        self._has_events = True
        if self._inotify.has_news():
            self._survey_soon("files")

    def _survey_soon(self, source: Source) -> None:
        due = max(time.monotonic() + SETTLE_SECONDS, self._survey_not_before[source])
        self._survey_due[source] = min(self._survey_due[source], due)

    def _survey(self, source: Source) -> None:
        started = time.process_time()
        last = self._state.readings
        self.is_finished = self.is_finished or self._is_gone()
        if source == "files":
            gc.collect()  # cheap after gc.freeze, and it empties the interpreter's free lists
            self._inotify.follow(watched_paths(self._namespace, self._state.interest))
        readings = survey(self._namespace, self._state.interest, last, lambda subject: subject.source == source)
        now = time.monotonic()
        cost = time.process_time() - started
        self._survey_not_before[source] = now + cost / BUSY_SHARE
        pause = min(max(POLL_SECONDS, cost / IDLE_SHARE), MAX_POLL_SECONDS)
        self._survey_due[source] = now + pause if source == "files" else math.inf
        for subject, reading in readings.items():
            if reading is list_files.Unfinished.RECENT:
                self._survey_due[source] = now + list_files.QUIET_SECONDS / 2
            elif subject not in last or reading != last[subject]:
                self._pace.request(now, subject.cause, "damage" if subject.is_own else "input")

    def _check(self) -> None:
        started = time.monotonic()
        causes = self._pace.causes
        check = Check(self._namespace, self._state, causes, self._log, self._nft_events, self._apply)
        try:
            outcome = run_apart(check.run, private_fd=self._lock_fd)
        except (MeshnetError, OSError) as error:
            self._log(Entry("error", f"the check failed: {describe_error(error)}", causes))
            self._pace.failed(time.monotonic())
            self._survey_due["files"] = self._pace.due
            return
        self._plan_follow_up(outcome.state)
        self._state = outcome.state
        now = time.monotonic()
        # Unlike a failed check, a failed reload must not delay the repairs.
        self._reload_due = now + retry_pause(self._reload_failures) if outcome.has_unloaded_lists else math.inf
        self._reload_failures = self._reload_failures + 1 if outcome.has_unloaded_lists else 0
        if self._own_store == outcome.found_store:
            self._own_store = self._state.readings.get(STORE)
        if outcome.has_failed:
            self._pace.failed(now)
        elif self._pace.checked(started, now, is_repaired=outcome.is_repaired):
            message = f"another program keeps undoing the repairs, so they now wait for up to {MAX_FIGHT_SECONDS:g} s"
            self._log(Entry("backing-off", message, causes))
        self._survey("files")
        self._survey("network")
        if outcome.is_undone and not self._pace.causes:
            self._pace.request(now, "the rules changed during the last repair", "damage")

    def _plan_follow_up(self, state: State) -> None:
        """Ask the engines a few more times after a change, and rarely for as long as one fails to answer."""
        last = self._state.readings
        if not state.interest.containers:
            self._follow_up_due = math.inf
            return
        if any(last.get(subject) != state.readings.get(subject) for subject in (CONTAINER_LINKS, DOCKER)):
            self._follow_up_due = math.inf
            self._follow_ups = iter(FOLLOW_UP_SECONDS)
        if self._follow_up_due == math.inf:
            is_unknown = any(container.is_worth_retrying for container in state.containers)
            self._follow_up_due = time.monotonic() + next(self._follow_ups, ENGINE_SECONDS if is_unknown else math.inf)

    def _retry_load(self) -> None:
        if self._load_due > time.monotonic():
            return
        self._load_due = math.inf
        if store_signature(self._namespace) == self._own_store:  # otherwise somebody has applied or removed a spec
            self._load(self._pending)

    def _load(self, only: list[str] | None = None) -> None:
        assert self._folder
        if only is None:
            self._is_start = not self._folder.is_applied
        path, backend = self._folder.path, self._folder.backend
        load = Load(self._namespace, path, backend, self._log, self._apply, only, is_start=self._is_start)
        try:
            loaded = run_apart(load.run, private_fd=self._lock_fd)
        except (MeshnetError, OSError) as error:
            self._log(Entry("error", f"cannot apply {self._folder.path}: {describe_error(error)}"))
            return
        self._state.reported |= loaded.warnings
        self._pending = loaded.pending
        self._own_store = loaded.store_signature
        self._load_retries = self._load_retries + 1 if only else 0
        retries = self._pending and self._load_retries < LOAD_RETRIES
        self._load_due = time.monotonic() + (1 << self._load_retries) if retries else math.inf

    def _is_gone(self) -> bool:
        """The watcher would keep a deleted namespace alive."""
        if self._namespace.ref.kind == "current":
            return False
        try:
            with open_namespace(self._namespace.ref) as current:
                is_gone = current.inode != self._namespace.inode
        except MeshnetError as error:
            is_gone = isinstance(error, NamespaceError)
        if is_gone:
            self._log(Entry("stopped", f"{self._namespace.ref} is gone"))
        return is_gone


Companion = LoopTask = Task  # deprecated
