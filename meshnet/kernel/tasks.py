"""Several pieces of work side by side: all are started before the first is waited for."""

from __future__ import annotations

from meshnet.kernel.run import SignalsBlocked
from meshnet.model.errors import MeshnetError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, Protocol, TypeVar

    from meshnet.kernel.run import ChildProcess, CommandResult

    A = TypeVar("A")
    T = TypeVar("T")
    T_co = TypeVar("T_co", covariant=True)

    class Task(Protocol[T_co]):
        """Something under way: ``finish`` waits for it and raises why it failed, ``stop`` ends it at once."""

        def finish(self) -> T_co: ...

        def stop(self) -> None: ...


def deferred_task(finish: Callable[[], T]) -> Task[T]:
    """Work that needs no process: done when it is waited for."""
    return _Work(finish)


def process_task(started: ChildProcess, finish: Callable[[CommandResult], T]) -> Task[T]:
    """The work of a process under way: ``finish`` makes its end a result, or raises why there is none."""
    return _Work(finish, started)


def try_all(
    begin: Callable[[A], Task[T]], items: Iterable[A], meanwhile: Callable[[], object] | None = None
) -> list[T | MeshnetError]:
    """What came of each item, or why it failed, in their order. One that fails leaves the others to their end.

    ``meanwhile`` is done here after the start of all. Whatever it raises, and anything that is no MeshnetError, Ctrl-C
    above all, stops what is under way and goes on to the caller.
    """
    under_way: list[Task[T] | MeshnetError] = []
    try:
        with SignalsBlocked():  # so that Ctrl-C can't come after the start of a process and before it is in the list
            for item in items:
                try:
                    under_way.append(begin(item))
                except MeshnetError as error:
                    under_way.append(error)
        if meanwhile is not None:
            meanwhile()
        return [_outcome(work) for work in under_way]
    except BaseException:
        for work in under_way:
            if not isinstance(work, MeshnetError):
                work.stop()
        raise


def run_all(begin: Callable[[A], Task[T]], items: Iterable[A]) -> list[T]:
    """What came of each item; when any failed, the first failure is raised as soon as all have ended."""
    found: list[T] = []
    for outcome in try_all(begin, items):
        if isinstance(outcome, MeshnetError):
            raise outcome
        found.append(outcome)
    return found


def run_task(begin: Callable[[], Task[T]]) -> T:
    """Start one piece of work and return its result. Unlike ``begin().finish()`` it leaves no process on Ctrl-C."""
    return run_all(lambda _: begin(), (None,))[0]


class _Work:
    __slots__ = ("_finish", "_started")

    def __init__(self, finish: Callable[..., Any], started: ChildProcess | None = None) -> None:
        self._finish, self._started = finish, started

    def finish(self) -> Any:
        return self._finish() if self._started is None else self._finish(self._started.wait())

    def stop(self) -> None:
        if self._started is not None:
            self._started.stop()


def _outcome(work: Task[T] | MeshnetError) -> T | MeshnetError:
    if isinstance(work, MeshnetError):
        return work
    try:
        return work.finish()
    except MeshnetError as error:
        return error
