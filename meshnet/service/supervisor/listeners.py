"""The listeners of one service. Each is kept, opened or closed on its own, and fails alone."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Callable, Hashable, Iterable
from typing import Generic, TypeVar

from meshnet.core.model.errors import MeshnetError
from meshnet.service.goal import Clock, Goal

Key = TypeVar("Key", bound=Hashable)
HANDOVER_SECONDS = 1.5
HANDOVER_POLL_SECONDS = 0.02
MAX_RETRY_SECONDS = 2.0


class ListenerSet(Generic[Key]):
    """The open sockets for each wanted address or port, and the ``errors`` of those that are missing.

    ``open_sockets`` returns the sockets for one key, or raises a MeshnetError.
    """

    def __init__(self, open_sockets: Callable[[Key], list[socket.socket]], clock: Clock = time.monotonic) -> None:
        self.by_key: dict[Key, list[socket.socket]] = {}
        self.errors: dict[Key, MeshnetError] = {}
        self._open_sockets = open_sockets
        self._clock = clock
        self._goal: Goal[tuple[Key, ...]] = Goal((), clock, MAX_RETRY_SECONDS)

    @property
    def sockets(self) -> list[socket.socket]:
        return [sock for sockets in self.by_key.values() for sock in sockets]

    def want(self, keys: Iterable[Key]) -> list[Key]:
        """Ask for these listeners. Close the others, and return their keys."""
        self._goal.want(tuple(keys))
        wanted = set(self._goal.wanted)
        self.errors = {key: error for key, error in self.errors.items() if key in wanted}
        unwanted = [key for key in self.by_key if key not in wanted]
        for key in unwanted:
            for sock in self.by_key.pop(key):
                sock.close()
        if unwanted:
            self._goal.succeed(tuple(self.by_key))
        return unwanted

    def open_missing(self, *, awaits_predecessor: bool = False) -> bool:
        """Open the missing listeners if an attempt is due, and return whether there are new ones.

        With ``awaits_predecessor``, give a draining process a moment to free its ports.
        """
        if not self._goal.is_due:
            return False
        count = len(self.by_key)
        deadline = self._clock() + HANDOVER_SECONDS
        self._try_each()
        while awaits_predecessor and any(map(_is_taken, self.errors.values())) and self._clock() < deadline:
            time.sleep(HANDOVER_POLL_SECONDS)
            self._try_each()
        if self.errors:
            self._goal.fail(self._goal.wanted, "a listener is missing")
        else:
            self._goal.succeed(self._goal.wanted)
        return len(self.by_key) > count

    def require_all(self) -> None:
        """Raise the error of the first listener that is missing."""
        if self.errors:
            raise next(iter(self.errors.values()))

    def close(self) -> None:
        self.want(())

    def _try_each(self) -> None:
        self.errors = {}
        for key in self._goal.wanted:
            if key in self.by_key:
                continue
            try:
                self.by_key[key] = self._open_sockets(key)
            except MeshnetError as error:
                self.errors[key] = error


def _is_taken(error: MeshnetError) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EADDRINUSE
