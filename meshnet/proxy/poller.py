"""Call the proxy's socket handlers straight from epoll.

One turn of asyncio's loop costs more than relaying a small request. ``ProxyLoop`` therefore takes a turn only when a
task, a timer or one of asyncio's own sockets needs it. On any other loop, each batch of events takes a turn.
"""

from __future__ import annotations

import asyncio
import os
import select
import selectors
import time
from collections.abc import Callable
from typing import Any

MAX_EVENTS = 256
"""Maximum number of sockets to serve before yielding to the event loop."""

Handler = Callable[[int, int], None]
"""Takes a file descriptor and its epoll events, which may be stale."""


class Poller:
    """Calls the handlers of sockets that are ready.

    Register a socket with ``epoll``, and put its callback in ``handlers``.
    """

    def __init__(self, epoll: select.epoll) -> None:
        self.epoll = epoll
        self.handlers: dict[int, Handler] = {}
        self.batch_size = 0

    def dispatch(self, timeout: float | None = 0) -> list[tuple[int, int]]:
        """Wait for one batch of events and handle it. Return the events that have no handler."""
        unhandled = []
        batch = self.epoll.poll(timeout, MAX_EVENTS)
        self.batch_size = len(batch)
        for fd, events in batch:
            handler = self.handlers.get(fd)
            if handler is None:
                unhandled.append((fd, events))
                continue
            try:
                handler(fd, events)
            except Exception as error:  # edge-triggered events come once, so the rest of the batch must go on
                asyncio.get_running_loop().call_exception_handler({"message": "socket handler", "exception": error})
        return unhandled

    def close(self) -> None:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, ProxyLoop):
            loop.remove_reader(self.epoll.fileno())
            self.epoll.close()


def open_poller() -> Poller:
    """Return a poller that the running loop serves."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, ProxyLoop):
        return loop.selector.poller
    poller = Poller(select.epoll())
    loop.add_reader(poller.epoll.fileno(), poller.dispatch)
    return poller


class _Selector(selectors.EpollSelector):
    """Shares its epoll instance with a poller, and serves that while asyncio waits."""

    def __init__(self) -> None:
        super().__init__()
        self.poller = Poller(select.epoll.fromfd(os.dup(self.fileno())))
        self.has_new_work = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        deadline = time.monotonic() + (timeout or 0)
        self.has_new_work = False
        while not (unhandled := self.poller.dispatch(timeout)) and not self.has_new_work:
            if timeout is not None and (timeout := deadline - time.monotonic()) <= 0:
                break
        keys = self.get_map()
        return [(key, _selector_events(events) & key.events) for fd, events in unhandled if (key := keys.get(fd))]

    def close(self) -> None:
        self.poller.epoll.close()
        super().close()


def _selector_events(events: int) -> int:
    """An error or a hang-up wakes both readers and writers."""
    readable = selectors.EVENT_READ if events & ~select.EPOLLOUT else 0
    return readable | (selectors.EVENT_WRITE if events & ~select.EPOLLIN else 0)


class ProxyLoop(asyncio.SelectorEventLoop):
    """An event loop that tells its selector when a handler has scheduled something."""

    def __init__(self) -> None:
        self.selector = _Selector()
        super().__init__(self.selector)

    def call_soon(self, *args: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        self.selector.has_new_work = True
        return super().call_soon(*args, **options)

    def call_at(self, *args: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        self.selector.has_new_work = True
        return super().call_at(*args, **options)
