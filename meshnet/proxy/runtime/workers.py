"""The processes that relay a supervisor's traffic: how they start, restart and end, and the commands that they obey.

Each has a control socket. Its end stops the worker, so that none outlives a killed supervisor.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import resource
import select
import signal
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from meshnet.core.kernel.netns import CLONE_NEWNET, Namespace, setns
from meshnet.core.kernel.process.fork import fork
from meshnet.core.kernel.process.readable import await_readable
from meshnet.core.model.errors import MeshnetError, describe_error
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.limited_log import STDERR_FD, LimitedLog, print_line, protect_output
from meshnet.proxy.poller import ProxyLoop
from meshnet.proxy.runtime.privilege import kill_child
from meshnet.proxy.runtime.signals import REQUESTS

DRAIN = b"d"
SEND_STATS = b"s"
REPLACE_FD = b"="
MAX_COMMAND_BYTES = 16
HANDLED_SIGNALS = tuple(REQUESTS)
REPLY_SECONDS = 5.0
START_SECONDS = 0.001
"""Commands wait for this long, so that the relays have set themselves up."""

ASK_SECONDS = 2.0
"""How often a worker is asked for its counters."""
HANG_SECONDS = 8.0
"""How long a worker may take to answer."""

MAX_FDS_PER_MESSAGE = 200
MAX_DEFAULT_WORKERS = 4
STABLE_SECONDS = 1.0
"""A worker that ends sooner after its start waits before the next one, and twice as long each time."""
MAX_PAUSE_SECONDS = 8.0
SHORT_LIFE_SECONDS = 15.0
MAX_SHORT_LIVES = 3
"""After this many short lives in a row, a worker counts as failing until one lasts twice as long as the last."""

Commands = Mapping[bytes, Callable[[Sequence[int]], None]]
"""Further commands, each with a function that takes the descriptors that came with it."""

Serve = Callable[[socket.socket, Callable[[], None]], Coroutine[Any, Any, None]]
"""A worker's main function. It takes the control socket, and a function to call once it has dropped its privileges."""


def default_worker_count() -> int:
    return min(len(os.sched_getaffinity(0)), MAX_DEFAULT_WORKERS)


@dataclass(slots=True)
class Stats:
    """A worker's counters, and its last failure."""

    counters: Counter[str] = field(default_factory=Counter)
    last_failure: str = ""

    @staticmethod
    def parse(data: bytes) -> Stats:
        """Return what is valid in a worker's answer. A worker isn't trusted."""
        try:
            document = json.loads(data)
        except (ValueError, RecursionError):
            return Stats()
        if not isinstance(document, dict):
            return Stats()
        counters = Counter({name: value for name, value in document.items() if isinstance(value, int)})
        return Stats(counters, str(document.get("last_failure", "")))


class Processes:
    """The operations on the workers' processes."""

    def exit_code(self, pid: int, *, waits: bool = False) -> int | None:
        """Return a child's exit code, -N if signal N has killed it, or None while it runs."""
        ended, status = os.waitpid(pid, 0 if waits else os.WNOHANG)
        return os.waitstatus_to_exitcode(status) if ended else None

    def kill(self, pid: int) -> None:
        kill_child(pid)


@dataclass(slots=True)
class _Slot:
    """The place of one worker. It has no ``control`` socket while no process fills it."""

    pid: int = 0
    control: socket.socket | None = None
    started: float = 0.0
    pause: float = 0.0
    asked: float = 0.0
    unanswered: int = 0
    silent_seconds: float = 0.0
    stats: Stats = field(default_factory=Stats)
    short_lives: int = 0
    last_life_seconds: float = 0.0

    def keeps_dying(self, now: float) -> bool:
        has_recovered = self.control is not None and now - self.started > 2 * self.last_life_seconds + STABLE_SECONDS
        return self.short_lives >= MAX_SHORT_LIVES and not has_recovered

    @property
    def is_hung(self) -> bool:
        return self.silent_seconds > HANG_SECONDS

    def read_answers(self) -> bool:
        """Take the counters that have arrived. Return False if the worker has ended."""
        for _ in range(self.unanswered + 1):
            try:
                data = self.control.recv(select.PIPE_BUF) if self.control else b""
            except BlockingIOError:
                break
            except OSError:
                return False
            if not data:
                return False
            self.unanswered = max(0, self.unanswered - 1)
            self.silent_seconds = 0.0
            self.stats = Stats.parse(data)
        return True

    def await_answer(self, deadline: float) -> bool:
        """Wait until every question has an answer. Return False if the worker has ended."""
        while (is_running := self.read_answers()) and self.unanswered and self._is_readable_by(deadline):
            pass
        return is_running

    def await_end(self, deadline: float) -> bool:
        """Return whether the worker has ended in time."""
        while self.read_answers():
            if not self._is_readable_by(deadline):
                return False
        return True

    def _is_readable_by(self, deadline: float) -> bool:
        remaining = deadline - time.monotonic()
        return bool(self.control and remaining > 0 and await_readable([self.control.fileno()], remaining))


class Workers:
    """The supervisor's view of ``count`` workers. ``start`` takes a worker's index, and calls ``start_worker``."""

    def __init__(
        self,
        count: int,
        start: Callable[[int], tuple[int, socket.socket]],
        clock: Callable[[], float] = time.monotonic,
        processes: Processes | None = None,
    ) -> None:
        self._clock = clock
        self._processes = processes or Processes()
        self._slots = [_Slot() for _ in range(count)]
        self._start = start
        self._checked = clock()

    @property
    def controls(self) -> list[socket.socket]:
        return [slot.control for slot in self._slots if slot.control]

    @property
    def pids(self) -> list[int]:
        return [slot.pid for slot in self._slots if slot.control]

    @property
    def keep_dying(self) -> bool:
        """Whether one of them ends again and again. The others can't do its work, such as DNS."""
        return any(slot.keeps_dying(self._clock()) for slot in self._slots)

    def start_missing(self) -> list[socket.socket]:
        """Start the workers that don't run and needn't wait. Return their control sockets."""
        started = []
        for index, slot in enumerate(self._slots):
            if slot.control is None and self._clock() >= slot.started + slot.pause:
                slot.started = self._clock()
                slot.asked = slot.started
                slot.unanswered = 0
                slot.silent_seconds = 0.0
                slot.stats = Stats()
                slot.pid, slot.control = self._start(index)
                started.append(slot.control)
        return started

    def reap(self) -> list[str]:
        """Forget the workers that have ended. Return how each one did, such as "was killed by signal 9"."""
        endings = []
        for slot in self._slots:
            if slot.control is None:
                continue
            code = self._processes.exit_code(slot.pid)
            if code is None:
                continue
            slot.control.close()
            slot.control = None
            slot.last_life_seconds = self._clock() - slot.started
            slot.short_lives = slot.short_lives + 1 if slot.last_life_seconds < SHORT_LIFE_SECONDS else 0
            is_stable = slot.last_life_seconds > STABLE_SECONDS
            slot.pause = 0 if is_stable else min(2 * slot.pause + 0.25, MAX_PAUSE_SECONDS)
            if slot.is_hung:
                endings.append(f"has not answered for {HANG_SECONDS:g} s")
            elif code < 0:
                endings.append(f"was killed by signal {-code}")
            else:
                endings.append(f"ended with status {code}")
        return endings

    def kill_hung(self) -> None:
        """Ask each worker for a sign of life, and kill those that give none. Call this about once a second."""
        now = self._clock()
        # If the supervisor itself was held up or suspended, the workers may have been too.
        elapsed = min(now - self._checked, ASK_SECONDS)
        self._checked = now
        for slot in self._slots:
            if not slot.read_answers():
                continue
            if slot.unanswered:
                slot.silent_seconds += elapsed
            elif now >= slot.asked + ASK_SECONDS:
                self._ask(slot)
            if slot.is_hung:
                self._processes.kill(slot.pid)

    def await_answers(self, seconds: float = REPLY_SECONDS) -> bool:
        """Wait a while until the workers have obeyed the commands so far. Return False if one has ended."""
        for slot in self._slots:
            self._ask(slot)
        deadline = time.monotonic() + seconds
        return all([slot.await_answer(deadline) for slot in self._slots])  # noqa: C419 (each is waited for)

    def _ask(self, slot: _Slot) -> None:
        if slot.control:
            slot.asked = self._clock()
            slot.unanswered += 1
            self.send(SEND_STATS, only=[slot.control])

    def send(self, command: bytes, fds: Sequence[int] = (), only: Collection[socket.socket] | None = None) -> None:
        """Send a command. A worker that can't take it is killed, because it would go on with outdated rules."""
        for slot in self._slots:
            if slot.control and (only is None or slot.control in only):
                try:
                    socket.send_fds(slot.control, [command], fds)
                except OSError:
                    self._processes.kill(slot.pid)

    def replace_fd(self, fd: int) -> None:
        """Give the workers the file that one of their ``shared_fds`` now has in the supervisor."""
        self.send(b"%s%d" % (REPLACE_FD, fd), [fd])

    def drain(self) -> None:
        """Let each worker end once its connections have."""
        self.send(DRAIN)

    def stats(self) -> dict[str, Any]:
        """Return the sums of their counters. A worker that doesn't answer in time counts as ended."""
        self.await_answers()
        total = Stats()
        for slot in self._slots:
            if not slot.control or slot.unanswered:
                continue
            total.counters.update(slot.stats.counters)
            if slot.stats.last_failure:
                total.last_failure = slot.stats.last_failure
        return {**total.counters, "last_failure": total.last_failure}

    def are_busy(self, seconds: float) -> bool:
        """Return whether a worker has an open connection, or doesn't say in time that it has none."""
        self.await_answers(seconds)
        return any(slot.control and (slot.unanswered or slot.stats.counters["open"]) for slot in self._slots)

    def stop(self) -> None:
        deadline = time.monotonic() + REPLY_SECONDS
        for control in self.controls:
            control.shutdown(socket.SHUT_WR)
        for slot in self._slots:
            if slot.control:
                with slot.control:
                    if not slot.await_end(deadline):
                        self._processes.kill(slot.pid)
                self._processes.exit_code(slot.pid, waits=True)
                slot.control = None


def start_worker(namespace: Namespace, shared_fds: Collection[int], serve: Serve) -> tuple[int, socket.socket]:
    """Fork a worker into a namespace, and return its pid and control socket. It keeps only ``shared_fds``.

    This waits for the worker's final ids and capabilities, because ``doctor`` judges a proxy by them.
    """
    control, inner = socket.socketpair(type=socket.SOCK_SEQPACKET)
    control.setblocking(False)
    watched, held = socket.socketpair()
    with watched:
        with inner, held:
            kept_fds = {*shared_fds, inner.fileno(), held.fileno()}
            pid = fork(partial(_work, namespace, kept_fds, partial(serve, inner, held.close)))
        await_readable([watched.fileno()], REPLY_SECONDS)
    return pid, control


def _work(namespace: Namespace, shared_fds: set[int], serve: Callable[[], Coroutine[Any, Any, None]]) -> int:
    signal.set_wakeup_fd(-1)
    for number in HANDLED_SIGNALS:  # Ctrl-C and systemd signal both processes
        signal.signal(number, signal.SIG_IGN)
    try:
        if not namespace.is_current:
            setns(namespace.fd, CLONE_NEWNET)
        _give_up_fds(shared_fds)
        protect_output()
        gc.freeze()
        with asyncio.Runner(loop_factory=ProxyLoop) as runner:
            runner.run(serve())
    except (MeshnetError, OSError) as error:
        print_line(f"meshnet: error: a process of the proxy cannot go on: {describe_error(error)}")
        return 1
    return 0


def _give_up_fds(shared_fds: set[int]) -> None:
    """Drop the supervisor's locks, namespaces and other listeners. Objects refer to the numbers, which stay."""
    null = os.open(os.devnull, os.O_RDWR)
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    for fd in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        if fd >= limit:  # inherited from a shell with a higher limit
            os.close(fd)
        elif fd > STDERR_FD and fd not in shared_fds and fd != null:
            os.dup2(null, fd, inheritable=False)


async def obey(
    control: socket.socket,
    serve: Coroutine[Any, Any, None],
    log: LimitedLog,
    ledger: Ledger,
    drain: Callable[[], Awaitable[None]] | None,
    commands: Commands | None = None,
) -> None:
    """Serve until the control socket ends, or a drain has finished."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(log.warn_of_exception)
    serving = loop.create_task(serve)
    draining: list[asyncio.Future[None]] = []

    def read_command() -> None:
        command = b""
        fds = list[int]()
        with contextlib.suppress(ConnectionError):
            command, fds, _, _ = socket.recv_fds(control, MAX_COMMAND_BYTES, MAX_FDS_PER_MESSAGE)
        if commands and command in commands:
            try:
                commands[command](fds)
            except BaseException:  # a new worker is better than one with outdated rules
                serving.cancel()
                raise
        elif command.startswith(REPLACE_FD):
            for fd in fds:  # none arrives if the worker is out of descriptors
                os.dup2(fd, int(command.removeprefix(REPLACE_FD)), inheritable=False)
                os.close(fd)
        elif command == SEND_STATS:
            with contextlib.suppress(OSError):  # the supervisor has ended
                control.send(json.dumps(ledger.stats()).encode(), socket.MSG_DONTWAIT)
        elif command == DRAIN and drain is not None:
            draining.append(asyncio.ensure_future(drain()))
            draining[0].add_done_callback(lambda _: serving.cancel())
        else:
            loop.remove_reader(control)
            serving.cancel()

    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.wait([serving], timeout=START_SECONDS)
        loop.add_reader(control, read_command)
        await serving
