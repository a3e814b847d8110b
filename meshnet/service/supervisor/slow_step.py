"""A step of a service that runs in a child, while the supervisor keeps answering events."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from meshnet.core.kernel.process.readable import await_readable
from meshnet.core.model.errors import ToolError
from meshnet.service.supervisor.service import NotYet
from meshnet.service.watch.forked_job import Failed, ForkRunner

T = TypeVar("T")


class SlowStep(ForkRunner, Generic[T]):
    """Runs a job for a service, which asks for the result in each of its steps until there is one."""

    def __init__(self) -> None:
        super().__init__()
        self._results: list[T | Failed] = []

    def result(self, job: Callable[[], T], *, may_wait: bool = False) -> T:
        """Start the job unless it runs. Raises NotYet until it has ended, and ToolError if it has failed."""
        if not self.is_busy:
            self.start(job, self._results.append)
        if may_wait or await_readable(self.readers(), 0):
            self.finish()
        if not self._results:
            raise NotYet
        result = self._results.pop()
        if isinstance(result, Failed):
            raise ToolError(result.message)
        return result
