"""Apply a folder of specs at the start and on SIGHUP, and retry what any reload of it has left undone."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from meshnet.host.backlog import Backlog, BacklogFile, Unmet
from meshnet.service.goal import Clock, Goal
from meshnet.service.reloads import EDIT_SECONDS, Edits
from meshnet.service.watch.forked_job import Failed, Runner
from meshnet.service.watch.log import Entry, Log
from meshnet.service.watch.spec_folder import Loaded

LoadFolder = Callable[[Backlog | None, bool], Loaded]
"""Takes the backlog to retry, or None for the whole folder, and whether this is the service's start."""


class FolderLoads:
    """The attempts to apply one folder. ``warnings`` collects those that the attempts have logged."""

    def __init__(self, path: Path, load: LoadFolder, file: BacklogFile, runner: Runner, log: Log, clock: Clock) -> None:
        self.warnings: set[str] = set()
        self._path = path
        self._load = load
        self._file = file
        self._runner = runner
        self._log = log
        self._clock = clock
        self._goal = Goal(0, clock)  # counts the requests
        self._backlog = Backlog()
        self._edits = Edits()

    def start(self, *, is_applied: bool) -> None:
        """Apply the folder and wait for that. If it ``is_applied``, only take over a killed predecessor's backlog."""
        self._file.open()
        self._adopt(self._file.read())
        if not is_applied:
            self._attempt(None, is_start=True)
            self._runner.finish()

    @property
    def due(self) -> float:
        if self._goal.is_met:
            return self._goal.due
        return min(self._goal.due, self._clock() + EDIT_SECONDS)

    def reload(self) -> None:
        self._goal.want(self._goal.wanted + 1)

    def step(self) -> None:
        """Start the attempt that is due, if any. The runner must be idle."""
        self._adopt(self._file.read())
        if self._goal.is_met:
            return
        if not self._goal.is_retry:
            self._attempt(None, is_start=False)
            return
        if self._edits.look(str(self._path / name) for name in self._backlog.pending):
            self._goal.retry_in(EDIT_SECONDS)
        if self._goal.is_due:
            self._attempt(self._backlog, is_start=self._backlog.is_start)

    def close(self) -> None:
        self._file.close()

    def _adopt(self, backlog: Backlog) -> None:
        """Take over the result of a reload by another process. It doesn't answer a SIGHUP that is still waiting."""
        if backlog != self._backlog:
            request = self._goal.wanted if self._goal.is_retry else self._goal.in_force
            self._record(request, backlog)
        self._file.write(backlog)

    def _attempt(self, earlier: Backlog | None, *, is_start: bool) -> None:
        on_done = partial(self._on_done, self._goal.wanted, earlier or Backlog(is_start=is_start))
        self._runner.start(partial(self._load, earlier, is_start), on_done)

    def _on_done(self, request: int, attempted: Backlog, result: Loaded | Failed) -> None:
        if isinstance(result, Failed):
            problem = f"cannot apply {self._path}: {result.message}"
            backlog = replace(attempted, unmet=(Unmet(self._path.name, problem),))
            if backlog != attempted:
                self._log(Entry("error", problem))
        else:
            self.warnings |= result.warnings
            backlog = result.backlog
        current = self._file.read()
        if current != self._backlog:  # another process has reloaded the whole folder meanwhile
            backlog = current
        self._record(request, backlog)
        self._file.write(backlog)

    def _record(self, request: int, backlog: Backlog) -> None:
        self._backlog = backlog
        if backlog.unmet:
            self._goal.fail(request, backlog.unmet[0].problem)
        else:
            self._goal.succeed(request)
