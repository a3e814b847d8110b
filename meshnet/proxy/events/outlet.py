"""A worker's end of the stream: the log, and the sockets that lead to its supervisor."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
from dataclasses import dataclass, field

from meshnet.core.model.observed.sockets import Process
from meshnet.proxy.connection_log import ConnectionRecord, RecordWriter
from meshnet.proxy.events.budget import RefusalBudget, TokenBucket
from meshnet.proxy.events.owners import Owners
from meshnet.proxy.events.stream import EventStream
from meshnet.proxy.limited_log import LimitedLog

MAX_MESSAGE_BYTES = 8192
COUNT_BYTES = 8
MAX_REMEMBERED = 4096
ANSWER_SECONDS = 0.05
"""How long a worker waits for the name of one program."""
ASKING_SHARE = 0.02
"""How much of a worker's time all such waits may take."""
ASKING_BURST_SECONDS = 0.2


class SharedCount:
    """A number that forked processes add to without a lock, and that one process reads."""

    def __init__(self) -> None:
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._total = 0

    def fileno(self) -> int:
        return self._fd

    def add(self, count: int = 1) -> None:
        os.eventfd_write(self._fd, count)

    def total(self) -> int:
        with contextlib.suppress(BlockingIOError):
            self._total += os.eventfd_read(self._fd)
        return self._total

    def close(self) -> None:
        os.close(self._fd)


@dataclass(slots=True)
class Outlet:
    """A worker's end of the event stream: the log, and the sockets to its supervisor.

    Each worker writes to the log itself, so that a busy supervisor loses no line of it.

    ``records`` takes what the terminal and ``--learn`` read. ``questions`` asks for a socket's program, which only root
    can see. ``lost`` counts the events that weren't recorded, and ``unsent`` those that are only in the log.
    """

    writer: RecordWriter | None
    records: socket.socket
    questions: socket.socket
    sends_destinations: bool
    lost: SharedCount = field(default_factory=SharedCount)
    unsent: SharedCount = field(default_factory=SharedCount)
    _sent: set[object] = field(default_factory=set)
    _asking: TokenBucket = field(default_factory=lambda: TokenBucket(ASKING_SHARE, ASKING_BURST_SECONDS))

    def fds(self) -> list[int]:
        return [file.fileno() for file in (self.writer, self.records, self.questions, self.lost, self.unsent) if file]

    def open_stream(self, spec: str = "", warnings: LimitedLog | None = None) -> EventStream:
        """Return a stream that leads to the log."""
        stream = EventStream(self._write if self.writer else None, spec=spec, warnings=warnings)
        stream.budget = RefusalBudget()
        stream.on_lost = self.lost.add
        return stream

    def open_egress_stream(self, spec: str) -> EventStream:
        """Return a stream that also leads to the supervisor's terminal and ``--learn``."""
        from meshnet.proxy.events.repeats import Repeats  # a watcher without proxies has no use for asyncio
        from meshnet.proxy.events.search_noise import SearchNoise

        stream = self.open_stream(spec)
        stream.search_noise = SearchNoise(self._send)
        stream.repeats = None if self.writer else Repeats(stream.search_noise.add_repeats)
        stream.refusals = stream.search_noise.add
        stream.destinations = self._send_once if self.sends_destinations else None
        stream.find_owner = Owners(self._ask_for_program if self.writer else None).identify
        return stream

    def _write(self, record: ConnectionRecord) -> None:
        if self.writer and not self.writer.write(record):
            self.lost.add()

    def _send(self, record: ConnectionRecord, count: int = 1) -> bool:
        try:
            self.records.send(count.to_bytes(COUNT_BYTES) + record.pack())
        except OSError:
            (self.unsent if self.writer else self.lost).add(count)
            return False
        return True

    def _send_once(self, record: ConnectionRecord) -> None:
        key = record.host or record.address, record.server_name, record.port, record.kind
        if key not in self._sent and self._send(record):
            if len(self._sent) >= MAX_REMEMBERED:
                self._sent.clear()
            self._sent.add(key)

    def _ask_for_program(self, inode: int) -> Process | None:
        """Return the owner of a socket. This waits briefly, because a refused program ends at once. Raises OSError."""
        if not self._asking.has_room():
            return None
        started = time.monotonic()
        answers, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        try:
            with other_end:
                socket.send_fds(self.questions, [inode.to_bytes(8)], [other_end.fileno()])
            answers.settimeout(ANSWER_SECONDS)
            answer = answers.recv(MAX_MESSAGE_BYTES)
            return Process(*json.loads(answer)) if answer else None
        finally:
            answers.close()
            self._asking.spend(time.monotonic() - started)
