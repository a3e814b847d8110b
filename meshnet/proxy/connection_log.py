"""The connection log, which has one line of JSON for each closed or refused connection."""

from __future__ import annotations

import json
import os
import select
import time
from dataclasses import dataclass
from datetime import UTC, datetime

from meshnet.core.model.name_policy import unqualified
from meshnet.proxy.events.event import Event, Kind
from meshnet.proxy.ledger import Direction

STDERR_FD = 2
OPEN_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


@dataclass(frozen=True, slots=True)
class ConnectionRecord:
    """One entry in the connection log.

    ``time`` is the start as a Unix timestamp, and ``seconds`` is the duration. ``sent`` and ``received`` count bytes
    from the client's point of view. ``error`` describes why an allowed connection failed. ``uid`` is the user of a
    local client. ``rule`` of ``spec`` decided, and ``upstream`` carried the connection. ``kind`` is "lookup" for a DNS
    query, and "packet" for a refusal by the kernel.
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
    refusal_reason: str | None = None
    error: str | None = None
    uid: int | None = None
    spec: str | None = None
    rule: str | None = None
    upstream: str | None = None
    kind: Kind = "connection"

    def to_json(self) -> str:
        """Return the record as one line of JSON, without a trailing newline."""
        fields = {name: getattr(self, name) for name in self.__match_args__}  # all of the record's fields
        fields["time"] = (
            datetime.fromtimestamp(self.time, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        )
        fields["seconds"] = round(self.seconds, 3)
        return json.dumps(fields)

    @staticmethod
    def from_json(line: str) -> ConnectionRecord:
        """Parse the output of ``to_json``. Raises ValueError or TypeError if it is malformed."""
        fields = json.loads(line)
        fields["time"] = datetime.fromisoformat(fields["time"]).timestamp()
        return ConnectionRecord(**fields)

    def pack(self) -> bytes:
        """Return the record for another process of the same version. This is cheaper than ``to_json``."""
        return json.dumps([getattr(self, name) for name in self.__match_args__]).encode()

    @staticmethod
    def unpack(data: bytes) -> ConnectionRecord:
        return ConnectionRecord(*json.loads(data))


class RecordWriter:
    """Appends records to a file, or to standard error if the path is ``-``. Raises OSError if opening fails.

    Writing never blocks the proxy. If the disk is full or the reader is slow, records are dropped and counted in
    ``lost``. Unless ``opens`` is set, so are all records before a successful ``reopen``.
    """

    def __init__(self, path: str, *, opens: bool = True) -> None:
        self._path = path
        if path == "-":
            self._fd = STDERR_FD
        else:
            self._fd = os.open(path if opens else "/dev/full", OPEN_FLAGS, 0o600)
        self._poll = select.poll()
        self._poll.register(self._fd, select.POLLOUT)
        self._unwritten = b""
        self.lost = 0

    def fileno(self) -> int:
        return self._fd

    def reopen(self) -> None:
        """Open the path again under the same descriptor, as after a rotation. Raises OSError."""
        if self._path != "-" and not self._is_in_place():
            fd = os.open(self._path, OPEN_FLAGS, 0o600)
            os.dup2(fd, self._fd, inheritable=False)
            os.close(fd)

    def _is_in_place(self) -> bool:
        """A process that has left root may be unable to open the file again."""
        return os.path.exists(self._path) and os.path.samestat(os.stat(self._path), os.fstat(self._fd))  # noqa: PTH110, PTH116

    def write(self, record: ConnectionRecord) -> bool:
        """Append the record without blocking. If that is not possible, count it as lost and return False."""
        try:
            is_writable = self._poll.poll(0)
            if is_writable:
                if self._unwritten:  # finish the previous line, which a full disk may have cut short
                    bytes_written = os.write(self._fd, self._unwritten)
                    self._unwritten = self._unwritten[bytes_written:]
                if not self._unwritten:
                    line = record.to_json().encode() + b"\n"
                    bytes_written = os.write(self._fd, line)
                    self._unwritten = line[bytes_written:]
                    return True
        except OSError:
            pass
        self.lost += 1
        return False


def build_record(event: Event, spec: str = "") -> ConnectionRecord:
    """Return the record of an event as it is now. ``spec`` owns its rule, unless the rule's label names another."""
    seconds = time.monotonic() - event.started if event.kind == "connection" else 0.0
    label = event.rejected_by if event.refusal_reason else event.rule
    rule, owner = unqualified(label) if spec or event.kind == "packet" else (label, "")
    return ConnectionRecord(
        time=time.time() - seconds,
        direction=event.direction,
        client=str(event.real_client),
        process=event.process.name if event.process else None,
        pid=event.process.pid if event.process else None,
        host=event.host,
        server_name=event.server_name,
        address=event.address,
        port=event.destination.port,
        protocol=event.protocol,
        sent=event.sent,
        received=event.received,
        seconds=seconds,
        allowed=event.refusal_reason is None,
        refusal_reason=event.refusal_reason,
        error=event.error,
        uid=event.uid,
        spec=owner or spec or None,
        rule=rule or None,
        upstream=event.via or None,
        kind=event.kind,
    )


def error_text(error: OSError) -> str:
    """Return a short, lower-case description of a socket error, such as "connection refused"."""
    if error.errno is None:
        return str(error) or "timed out"  # asyncio's TimeoutError has no message
    return os.strerror(error.errno).lower()
