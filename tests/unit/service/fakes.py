"""A clock, workers and jobs that a test moves forward itself."""

import contextlib
import json
import socket
from functools import partial

from meshnet.proxy.runtime.workers import DRAIN, SEND_STATS, Processes
from meshnet.service.watch.forked_job import Runner


class Clock:
    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


class HeldRunner(Runner):
    """Runs a job only when it is told to finish, like a child that waits for a lock."""

    def __init__(self):
        self._held = None

    @property
    def is_busy(self):
        return self._held is not None

    def start(self, job, on_done):
        assert not self.is_busy
        self._held = partial(super().start, job, on_done)

    def finish(self):
        held = self._held
        self._held = None
        if held:
            held()


class FakeWorker(socket.socket):
    """The supervisor's end of a control socket, whose worker obeys at once."""

    def __init__(self, started):
        own, self.peer = socket.socketpair(type=socket.SOCK_SEQPACKET)
        super().__init__(fileno=own.detach())
        self.setblocking(False)
        self.started = started
        self.stats = {"open": 0}
        self.is_hung = False
        self.code = None

    def sendmsg(self, buffers, *_):
        if self.is_hung or self.code is not None:
            return
        if buffers == [SEND_STATS]:
            self.peer.send(json.dumps(self.stats).encode())
        elif buffers == [DRAIN] and not self.stats["open"]:
            self.end(0)

    def shutdown(self, _how):
        self.end(0)

    def end(self, code):
        self.code = code
        self.peer.close()


class WorkerFactory(Processes, contextlib.AbstractContextManager):
    """Starts fake workers. A worker's pid is its position in ``started``."""

    def __init__(self, clock):
        self.clock = clock
        self.started = []

    def start(self, _index):
        self.started.append(FakeWorker(self.clock()))
        return len(self.started) - 1, self.started[-1]

    def exit_code(self, pid, *, waits=False):
        return self.started[pid].code

    def kill(self, pid):
        self.started[pid].end(-9)

    def __exit__(self, *_):
        for worker in self.started:
            worker.peer.close()
            worker.close()
