"""Run tasks, usually child processes, in parallel by starting all of them before waiting for any."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol, TypeVar

from meshnet.core.kernel.process.run import ChildProcess, CommandResult, SignalsBlocked
from meshnet.core.model.errors import MeshnetError

A = TypeVar("A")
T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Task(Protocol[T_co]):
    """An operation in progress. ``finish`` waits for it and returns its result or raises. ``stop`` cancels it."""

    def finish(self) -> T_co: ...

    def stop(self) -> None: ...


def deferred_task(finish: Callable[[], T]) -> Task[T]:
    """Return a task without a child process. Waiting for the task calls ``finish`` and returns its result."""
    return _Task(finish)


def process_task(process: ChildProcess, finish: Callable[[CommandResult], T]) -> Task[T]:
    """Wrap a running process in a task. When the process exits, ``finish`` turns its output into the task's result."""
    return _Task(finish, process)


def try_all(
    begin: Callable[[A], Task[T]], items: Iterable[A], while_waiting: Callable[[], object] | None = None
) -> list[T | MeshnetError]:
    """Run ``begin(item)`` for all items in parallel, and return each task's result or MeshnetError, in order.

    ``while_waiting`` is called once all tasks have started. A task that raises MeshnetError does not affect the others.
    Any other exception, such as KeyboardInterrupt or one from ``while_waiting``, stops all tasks and propagates.
    """
    tasks: list[Task[T] | MeshnetError] = []
    try:
        with SignalsBlocked():  # Ctrl-C must not arrive between starting a process and recording it
            for item in items:
                try:
                    tasks.append(begin(item))
                except MeshnetError as error:
                    tasks.append(error)
        if while_waiting is not None:
            while_waiting()
        return [_result_or_error(task) for task in tasks]
    except BaseException:
        for task in tasks:
            if not isinstance(task, MeshnetError):
                task.stop()
        raise


def run_all(begin: Callable[[A], Task[T]], items: Iterable[A]) -> list[T]:
    """Run ``begin(item)`` for all items in parallel and return the results.

    If any task fails, wait for the others and then raise the first error.
    """
    results: list[T] = []
    for outcome in try_all(begin, items):
        if isinstance(outcome, MeshnetError):
            raise outcome
        results.append(outcome)
    return results


def run_task(begin: Callable[[], Task[T]]) -> T:
    """Run one task and return its result. Unlike ``begin().finish()``, this cannot leak a process on Ctrl-C."""
    # run_all handles Ctrl-C. It starts one task per item, so pass a single dummy item.
    (result,) = run_all(lambda _: begin(), items=[None])
    return result


class _Task:
    __slots__ = ("_finish", "_process")

    def __init__(self, finish: Callable[..., Any], process: ChildProcess | None = None) -> None:
        self._finish = finish
        self._process = process

    def finish(self) -> Any:
        return self._finish() if self._process is None else self._finish(self._process.wait())

    def stop(self) -> None:
        if self._process is not None:
            self._process.stop()


def _result_or_error(task: Task[T] | MeshnetError) -> T | MeshnetError:
    """Wait for a task and return its result or error. If the task failed to start, ``task`` is that error."""
    if isinstance(task, MeshnetError):
        return task
    try:
        return task.finish()
    except MeshnetError as error:
        return error
