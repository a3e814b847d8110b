"""The connection log, which has one line of JSON for each closed or refused connection."""

from __future__ import annotations

import json
import os
import select
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from meshnet.model.value import value

if TYPE_CHECKING:
    from meshnet.sidecar.connections import Connection
    from meshnet.sidecar.ledger import Direction


@value
class ConnectionRecord:
    """One entry in the connection log.

    ``time`` is the start as a Unix timestamp, and ``seconds`` is the duration. ``sent`` and ``received`` count bytes
    from the client's point of view. ``rule`` is the reason for a refusal, and ``error`` the reason for a failure.
    """

    time: float
    direction: Direction
    client: str
    process: str | None
    pid: int | None
    host: str | None
    server_name: str | None
    address: str | None
    port: int
    protocol: str
    sent: int
    received: int
    seconds: float
    allowed: bool
    rule: str | None = None
    error: str | None = None

    def to_json(self) -> str:
        """Return the record as one line of JSON, without a trailing newline."""
        fields = {name: getattr(self, name) for name in self.__match_args__}
        fields["time"] = (
            datetime.fromtimestamp(self.time, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        )
        fields["seconds"] = round(self.seconds, 3)
        return json.dumps(fields)

    @staticmethod
    def from_json(line: str) -> ConnectionRecord:
        """Parse the output of ``to_json``. Raises ValueError or TypeError if it is malformed."""
        fields = json.loads(line)
        return ConnectionRecord(**fields | {"time": datetime.fromisoformat(fields["time"]).timestamp()})


class RecordWriter:
    """Appends records to a file, or to standard error if the path is ``-``. Raises OSError if it cannot be opened.

    Writing never blocks the proxy. If the disk is full or the reader is slow, records are dropped and counted in
    ``lost``.
    """

    def __init__(self, path: str) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
        self._fd = 2 if path == "-" else os.open(path, flags, 0o600)
        self._poll = select.poll()
        self._poll.register(self._fd, select.POLLOUT)
        self._unwritten = b""
        self.lost = 0

    def write(self, record: ConnectionRecord) -> None:
        """Write a whole line, or count the record as lost."""
        try:
            if self._poll.poll(0):
                if self._unwritten:
                    self._unwritten = self._unwritten[os.write(self._fd, self._unwritten) :]
                if not self._unwritten:
                    line = record.to_json().encode() + b"\n"
                    # A full disk can cause a partial write. The remainder is written before the next record.
                    self._unwritten = line[os.write(self._fd, line) :]
                    return
        except OSError:
            pass
        self.lost += 1


def build_record(connection: Connection) -> ConnectionRecord:
    """Return the log record for a connection that has just closed."""
    seconds = time.monotonic() - connection.started
    return ConnectionRecord(
        time=time.time() - seconds,
        direction=connection.direction,
        client=str(connection.source),
        process=connection.process.name if connection.process else None,
        pid=connection.process.pid if connection.process else None,
        host=connection.host,
        server_name=connection.server_name,
        address=connection.address,
        port=connection.destination.port,
        protocol="tcp",
        sent=connection.sent,
        received=connection.received,
        seconds=seconds,
        allowed=connection.rule is None,
        rule=connection.rule,
        error=connection.error,
    )


def error_text(error: OSError) -> str:
    """Return a short, lower-case description of a socket error, such as "connection refused"."""
    if error.errno is None:
        return str(error) or "timed out"  # asyncio's TimeoutError has no message
    return os.strerror(error.errno).lower()
