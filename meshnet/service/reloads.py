"""Read specs again on request, and keep trying until they are in force."""

from __future__ import annotations

import abc
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Generic, TypeVar

from meshnet.host.backlog import RELOAD_FAILED, Unmet
from meshnet.service.goal import Clock, Goal
from meshnet.service.task import Task
from meshnet.service.watch import list_files
from meshnet.service.watch.forked_job import Failed, Runner

T = TypeVar("T")
EDIT_SECONDS = 1.0
"""How long files must stay unchanged before a retry reads them. An editor may remove a file while it saves."""


class Edits:
    """Notices that files change, so that a retry follows a correction soon, and never reads half of one."""

    def __init__(self) -> None:
        self._states: dict[str, object] = {}

    def look(self, paths: Iterable[str]) -> bool:
        """Return whether a file has changed since the last call, or is being written."""
        earlier = self._states
        self._states = {path: list_files.state(path, earlier.get(path)) for path in paths}
        is_unfinished = any(isinstance(state, list_files.Unfinished) for state in self._states.values())
        return is_unfinished or self._states != earlier


class Reloads(Task, abc.ABC, Generic[T]):
    """The task that answers SIGHUP for the specs with these ``names``, which come from the files in ``paths``."""

    def __init__(
        self, names: Sequence[str], paths: Sequence[str], runner: Runner, clock: Clock = time.monotonic
    ) -> None:
        self._names = names
        self._paths = paths
        self._has_files = all(Path(path).is_file() for path in paths)
        self._runner = runner
        self._clock = clock
        self._goal = Goal(0, clock)  # counts the requests
        self._edits = Edits()

    @abc.abstractmethod
    def attempt(self) -> T:
        """Read the specs and put them in force. This may run in a child. Raises MeshnetError or OSError."""

    @abc.abstractmethod
    def log_failure(self, failure: Failed, /) -> None:
        """Tell the user why an attempt has failed. A retry that fails in the same way is not passed on."""

    def on_success(self, _result: T, /) -> None:
        """Take the result of ``attempt`` in the supervisor."""

    @property
    def due(self) -> float:
        if self._runner.is_busy or self._goal.is_met:
            return math.inf
        return min(self._goal.due, self._clock() + EDIT_SECONDS)

    def readers(self) -> Mapping[int, Callable[[], None]]:
        return self._runner.readers()

    def reload(self) -> None:
        self._goal.want(self._goal.wanted + 1)

    def step(self) -> None:
        if self._runner.is_busy or self._goal.is_met:
            return
        if self._edits.look(self._paths) and self._goal.is_retry:
            self._goal.retry_in(EDIT_SECONDS)
        if self._goal.is_due:
            self._runner.start(self.attempt, partial(self._on_done, self._goal.wanted))

    def unmet(self) -> list[Unmet]:
        if not self._goal.problem:
            return []
        return [Unmet(name, RELOAD_FAILED + self._goal.problem) for name in self._names]

    def close(self) -> None:
        self._runner.close()

    def _on_done(self, request: int, result: T | Failed) -> None:
        if not isinstance(result, Failed):
            self._goal.succeed(request)
            self.on_success(result)
        elif not self._has_files:  # a spec from a pipe can't have changed, so nothing is owed
            self._goal.succeed(request)
            self.log_failure(result)
        elif self._goal.fail(request, result.message):
            self.log_failure(result)
