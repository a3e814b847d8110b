"""List and ask the abstract Unix sockets of the current network namespace. Any user in it can create one."""

from __future__ import annotations

import errno
import socket
import struct
from pathlib import Path

MAX_LISTING_BYTES = 32 << 20
CREDENTIALS = struct.Struct("iII")


def abstract_names(prefix: str) -> set[str]:
    """Return the names that start with ``prefix``, without it. Raises OSError if there are too many sockets."""
    names = set()
    size = 0
    start = f" @{prefix}"
    with Path("/proc/thread-self/net/unix").open(encoding="ascii", errors="replace") as listing:
        for line in listing:
            if (size := size + len(line)) > MAX_LISTING_BYTES:
                raise OSError(errno.E2BIG, "there are too many Unix sockets")
            if start in line:
                names.add(line.partition(start)[2].removesuffix("\n"))
    return names


def connect_abstract(name: str) -> tuple[socket.socket, int]:
    """Return a non-blocking SEQPACKET connection, and the uid that opened the listener. Raises OSError."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        sock.connect(f"\0{name}")
        _pid, uid, _gid = CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    except OSError:
        sock.close()
        raise
    return sock, uid
