"""The task that restores the rules. It only takes readings. Checks and repairs run in forked processes."""

from __future__ import annotations

import contextlib
import gc
import importlib
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from meshnet.core.kernel.inotify import Inotify
from meshnet.core.kernel.netlink import events
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.process.locks import NamespaceLock
from meshnet.core.model.errors import BusyError, UnsupportedError
from meshnet.core.reconciler.session import BackendOption
from meshnet.host.backlog import Backlog, BacklogFile
from meshnet.host.locks import only_watcher
from meshnet.host.reapply import Apply
from meshnet.proxy.runtime.signals import STOP_SIGNALS as STOP_SIGNALS
from meshnet.proxy.runtime.signals import STRAY_SIGNALS as STRAY_SIGNALS
from meshnet.proxy.runtime.signals import signal_pipe as signal_pipe
from meshnet.service.goal import Goal
from meshnet.service.task import Task
from meshnet.service.watch import event_filter, list_files
from meshnet.service.watch.folder_loads import FolderLoads
from meshnet.service.watch.forked_job import Failed, ForkRunner
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.readings import CONTAINER_LINKS, DOCKER, is_gone, survey, watched_paths
from meshnet.service.watch.repair import Check, RepairResult, State
from meshnet.service.watch.schedule import FOLLOW_UP_SECONDS, MAX_FIGHT_SECONDS, MAX_RETRY_SECONDS, SETTLE_SECONDS, Pace
from meshnet.service.watch.spec_folder import Load, Loaded

Source = Literal["files", "network"]
POLL_SECONDS = 2.0
MAX_POLL_SECONDS = 30.0
IDLE_SHARE = 0.0005
"""The part of a core that readings may take without events."""
BUSY_SHARE = 0.05
"""The part of a core that readings may take during a flood of events."""

ENGINE_SECONDS = 60.0
LAZY_MODULES = (
    "nft_observe",
    "nft_reconcile",
    "managed_rules",
    "unreadable",
    "restorable",
    "conntrack.affected",
    "conntrack.zones",
)
"""A repair would otherwise import these each time."""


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
        self._namespace = namespace
        self._log = log
        self._folder = folder
        self._apply = apply
        self._waits = waits
        self._runner = ForkRunner()
        self._loads: FolderLoads | None = None
        self._state = State()
        self._pace = Pace()
        self._nft_reader = event_filter.NftReader()
        self._is_watching = False
        self._standby_due = math.inf
        self._survey_due: dict[Source, float] = {"files": math.inf, "network": math.inf}
        self._survey_not_before: dict[Source, float] = {"files": 0, "network": 0}
        self._paused_until: float | None = None
        self._lists = Goal(None, time.monotonic, MAX_RETRY_SECONDS)  # to have every list loaded
        self._follow_up_due = math.inf
        self._follow_ups = iter(FOLLOW_UP_SECONDS)
        self._is_announced = False
        self._news: Entry | None = None
        self._stack = contextlib.ExitStack()

    def start(self) -> None:
        """Apply the folder and check the rules. Raises BusyError beside another watcher, unless this one waits."""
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
            self._news = Entry("waiting", f"{error.message}, so this one waits")
        if self._folder and not self.is_finished:
            self._start_loads(self._folder)
        if self._is_watching:
            self._check()
            self._runner.finish()

    @property
    def due(self) -> float:
        if self._runner.is_busy:
            return math.inf
        times = [self._standby_due, self._pace.due, self._follow_up_due, self._lists.due, *self._survey_due.values()]
        if self._paused_until:
            times.append(self._paused_until)
        if self._loads:
            times.append(self._loads.due)
        return min(times)

    def readers(self) -> Mapping[int, Callable[[], None]]:
        # During a check, events wait in the kernel. The child discards those that its own repair causes.
        if self._runner.is_busy or self._paused_until or not self._is_watching:
            return self._runner.readers()
        readers = {
            self._nft_events.fd: self._read_nft_events,
            self._routing_events.fd: self._read_routing_events,
            self._inotify.fd: self._read_file_events,
        }
        return {fd: read for fd, read in readers.items() if fd >= 0}

    def step(self) -> None:
        if self._runner.is_busy:
            return
        if self._standby_due <= time.monotonic():
            with contextlib.suppress(BusyError):
                self._become_watcher()
        if self._is_watching:
            self._take_readings()
        if self.is_finished:
            return
        if self._loads:
            self._loads.step()
        if self._pace.due <= time.monotonic() and not self._runner.is_busy:
            self._check()

    def after_step(self) -> None:
        if self._news:
            self._log(self._news)
        self._news = None

    def reload(self) -> None:
        if self._loads:
            self._loads.reload()

    def close(self) -> None:
        with self._stack:
            self._runner.close()

    def _become_watcher(self) -> None:
        """Take the watcher's lock, and subscribe to events. Raises BusyError."""
        self._standby_due = time.monotonic() + POLL_SECONDS
        self._finish_if_gone()
        if self.is_finished:
            return
        self._stack.enter_context(only_watcher(self._namespace))
        self._standby_due = math.inf
        with self._namespace.entered():
            self._nft_events = self._stack.enter_context(contextlib.closing(events.subscribe_to_nftables()))
            self._routing_events = self._stack.enter_context(contextlib.closing(events.subscribe_to_routing()))
        self._inotify = self._stack.enter_context(contextlib.closing(Inotify()))
        self._runner.shared_sockets = [self._nft_events.fd]
        self._is_watching = True
        self._pace.request(0, "the watch started", "input")

    def _start_loads(self, folder: Folder) -> None:
        def load(earlier: Backlog | None, is_start: bool) -> Loaded:
            attempt = Load(
                self._namespace, folder.path, folder.backend, self._log, self._apply, earlier, is_start=is_start
            )
            return attempt.run()

        file = BacklogFile(self._namespace, folder.path)
        self._loads = FolderLoads(folder.path, load, file, self._runner, self._log, time.monotonic)
        self._stack.callback(self._loads.close)
        self._loads.start(is_applied=folder.is_applied)

    def _take_readings(self) -> None:
        """Ask for a check if a reading has changed, or a timer has run out."""
        now = time.monotonic()
        if self._paused_until and self._paused_until <= now:
            self._paused_until = None
        for source, source_due in self._survey_due.items():
            if source_due <= now:
                self._survey(source)
        if self._follow_up_due <= now:
            self._follow_up_due = math.inf
            self._state.containers = ()
            self._pace.request(now, "the container engine was asked again", "input")
        if self._lists.is_due:
            self._lists.retry_in(MAX_RETRY_SECONDS)  # the check's result sets the real time
            self._pace.request(now, "a list was not reloaded", "input")

    def _pause_reading(self) -> None:
        """Read a flood of events in batches."""
        self._paused_until = time.monotonic() + SETTLE_SECONDS / 2

    def _read_nft_events(self) -> None:
        self._pause_reading()
        if not self._state.interest.names:
            self._nft_events.discard()
            return
        for event in self._nft_events.read():
            if cause := self._nft_reader.cause(event, self._state.interest):
                self._pace.request(time.monotonic(), *cause)

    def _read_routing_events(self) -> None:
        self._pause_reading()
        if any(
            event_filter.is_relevant_to_routing(event, self._state.interest) for event in self._routing_events.read()
        ):
            self._routing_events.discard()
            self._survey_soon("network")

    def _read_file_events(self) -> None:
        self._pause_reading()
        if self._inotify.has_news():
            self._survey_soon("files")

    def _survey_soon(self, source: Source) -> None:
        due = max(time.monotonic() + SETTLE_SECONDS, self._survey_not_before[source])
        self._survey_due[source] = min(self._survey_due[source], due)

    def _survey(self, source: Source) -> None:
        started = time.process_time()
        last = self._state.readings
        self._finish_if_gone()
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
        if self._loads:
            self._state.reported |= self._loads.warnings
            self._loads.warnings.clear()
        check = Check(self._namespace, self._state, self._pace.causes, self._log, self._nft_events, self._apply)
        self._runner.start(check.run, partial(self._on_checked, time.monotonic()))

    def _on_checked(self, started: float, outcome: RepairResult | Failed) -> None:
        if isinstance(outcome, Failed):
            self._log(Entry("error", f"the check failed: {outcome.message}", self._pace.causes))
            self._pace.failed(time.monotonic())
            self._survey_due["files"] = self._pace.due
        else:
            self._plan_next_check(started, outcome)
        if not self._is_announced:
            self._is_announced = True
            names = ", ".join(self._state.interest.names) or "no spec is applied yet"
            self._news = Entry("watching", f"watching {self._namespace.ref} ({names})")

    def _plan_next_check(self, started: float, outcome: RepairResult) -> None:
        self._plan_follow_up(outcome.state)
        self._state = outcome.state
        causes = self._pace.causes
        now = time.monotonic()
        # Unlike a failed check, a list that fails to load must not delay the repairs.
        if outcome.has_unloaded_lists:
            self._lists.fail(None, "a list was not reloaded")
        else:
            self._lists.succeed(None)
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

    def _finish_if_gone(self) -> None:
        if not self.is_finished and is_gone(self._namespace):
            self.is_finished = True
            self._log(Entry("stopped", f"{self._namespace.ref} is gone"))


Companion = LoopTask = Task  # deprecated
