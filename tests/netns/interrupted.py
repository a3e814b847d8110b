"""Sessions that fail, or kill their own process, at a chosen step."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

from meshnet.kernel.locks import NamespaceLock
from meshnet.kernel.netns import namespace_ref
from meshnet.model.errors import ToolError
from meshnet.reconciler.session import Session

if TYPE_CHECKING:
    from collections.abc import Callable

    from meshnet.kernel.netns import Namespace
    from meshnet.kernel.tasks import Task
    from meshnet.model.plan import Step
    from meshnet.reconciler.host import Host


def stop_at(host: Host, at: int, stop: Callable[[], None], *, after: bool = False) -> None:
    """Make a host call ``stop`` once, before or ``after`` the step with index ``at``."""
    begin, steps = host.begin, iter(range(1000))

    def stopping(step: Step) -> Task[object]:
        number = next(steps)
        if number == at and not after:
            stop()
        work = begin(step)
        return StoppedAfter(work, stop) if number == at and after else work

    host.begin = stopping  # type: ignore[method-assign]


class StoppedAfter:
    """Wraps a task, and calls ``stop`` once the task has finished."""

    def __init__(self, work: Task[object], stop: Callable[[], None]) -> None:
        self._work, self._stop = work, stop
        self.stop = work.stop

    def finish(self) -> None:
        self._work.finish()
        self._stop()


def refuse() -> None:
    raise ToolError("the test says no")


def kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def stopped_session(namespace: Namespace, backend: str, at: int, stop: Callable[[], None], after: bool) -> Session:
    """Return a session, not yet entered, that calls ``stop`` once at the step with index ``at``."""

    class StoppedSession(Session):
        def __enter__(self) -> Session:
            super().__enter__()
            stop_at(self.host, at, stop, after=after)
            return self

    return StoppedSession(namespace_ref(namespace.ref.text), backend)  # type: ignore[arg-type]


def killed_at(namespace: Namespace, backend: str, at: int, work: Callable[[Session], object]) -> bool:
    """Run ``work`` in a child that kills itself before step ``at``. Return False if there is no such step."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            with stopped_session(namespace, backend, at, kill, after=False) as session:
                work(session)
            code = 0
        finally:
            os._exit(code)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL), f"the child exited with {code}"
    with NamespaceLock(namespace):  # wait for the other family's tool, which can outlive the killed child
        pass
    return code != 0
