"""The work that a supervisor does beside its proxies, such as watching the rules."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

from meshnet.host.backlog import Unmet


class Task:
    """Work that a supervisor does beside its proxies.

    A supervisor calls these methods from its loop. By default, they do nothing.
    """

    is_finished = False
    """Ends the supervisor."""

    @property
    def due(self) -> float:
        """The time by which ``step`` must be called."""
        return math.inf

    def readers(self) -> Mapping[int, Callable[[], None]]:
        """Return the descriptors to wait for, each with the function that reads it."""
        return {}

    def start(self) -> None:
        """Do what must be done before the command is ready. An error ends the command."""

    def step(self) -> None:
        """Do what is due. This is called after every event, and must not wait."""

    def unmet(self) -> Iterable[Unmet]:
        """Return what was asked for and is not in force, for ``status``."""
        return ()

    def after_step(self) -> None:
        """Tell others what has changed. The proxies have followed ``step`` by now."""

    def reload(self) -> None:
        """Answer SIGHUP."""

    def report(self) -> None:
        """Answer SIGUSR1, which has also reopened the log."""

    def close(self) -> None:
        """Give up locks and descriptors, so that a successor can start while the proxies drain."""

    def awaits_successor(self) -> bool:
        """Return whether the proxies should still take new connections after ``close``."""
        return False
