"""What a signal asks of a long-running command. The supervisor and a pod's proxy both follow this table."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from typing import Literal

Request = Literal["terminate", "interrupt", "quit", "reload", "reopen-log"]

REQUESTS: dict[int, Request] = {
    signal.SIGTERM: "terminate",
    signal.SIGINT: "interrupt",
    signal.SIGQUIT: "quit",
    signal.SIGHUP: "reload",
    signal.SIGUSR1: "reopen-log",
}
STOPS: tuple[Request, ...] = ("terminate", "interrupt", "quit")
STOP_SIGNALS = tuple(number for number, request in REQUESTS.items() if request in STOPS)
STRAY_SIGNALS = (signal.SIGUSR2, signal.SIGIO, signal.SIGPWR, signal.SIGTTOU)
"""These mean nothing here, and would end or suspend the process."""


def ignore_all_but_stops() -> None:
    """Let only the signals that ask to stop end the process before it answers signals."""
    for number in REQUESTS.keys() - STOP_SIGNALS:
        signal.signal(number, lambda *_: None)  # unlike SIG_IGN, a handler isn't inherited
    for number in STRAY_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


@contextlib.contextmanager
def signal_pipe(*others: int) -> Iterator[int]:
    """Yield a descriptor that receives the numbers of the signals in ``REQUESTS`` and ``others``.

    No signal then interrupts a change of the rules. SIGHUP arrives under nohup too, because it ends nothing.
    """
    read_fd, write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    previous_fd = signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    previous = {number: signal.signal(number, lambda *_: None) for number in {*REQUESTS, *others}}
    previous |= {number: signal.signal(number, signal.SIG_IGN) for number in STRAY_SIGNALS}
    try:
        yield read_fd
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(previous_fd)
        os.close(read_fd)
        os.close(write_fd)


def read_requests(signals: int) -> list[Request]:
    """Return what has arrived at a ``signal_pipe``, without waiting."""
    try:
        return [REQUESTS[number] for number in os.read(signals, 256) if number in REQUESTS]
    except BlockingIOError:
        return []
