"""List sockets from /proc/net, on a kernel without tcp_diag or udp_diag.

The results are in the format of sock_diag, so that one parser serves both. /proc/net lacks a socket's options, which
are therefore read from a duplicate of its owner's descriptor. Without the right to trace the owner, they are unknown.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
import time
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from meshnet.core.kernel import libc
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, attribute
from meshnet.core.model.cidr import Family
from meshnet.core.model.ports import Transport

# Attributes of an inet_diag_msg (linux/inet_diag.h).
V6_ONLY = 11
MARK = 15
OPTIONS = 22
UNKNOWN_OPTIONS = 0x3FFF
"""Not one of the kernel's. It stands for the three above if they could not be read."""

TRANSPARENT = 1 << 5
"""The IP_TRANSPARENT bit in the first byte of ``inet_diag_sockopt``."""

UNCONNECTED_STATES = (7, 10)  # TCP_CLOSE and TCP_LISTEN
MAPPED_PREFIX = bytes(10) + b"\xff\xff"
MAX_SOCKETS = 200_000
SEARCH_TIMEOUT_SECONDS = 1.0

End = tuple[bytes, int]


class Row(NamedTuple):
    """A line of /proc/net/tcp or one of its relatives. ``queued`` is the length of the receive or accept queue."""

    family: Family
    state: int
    local: End
    peer: End
    retransmissions: int
    queued: int
    uid: int
    inode: int


def dump(transport: Transport, family: Family, states: int) -> list[bytes]:
    """Return an inet_diag_msg for each socket of the current namespace whose state is in the bit mask."""
    rows = [row for row in _read_rows(transport, family) if states >> row.state & 1]
    options = _read_options({row.inode for row in rows} - {0})
    return [_encode(row, options.get(row.inode)) for row in rows]


def look_up(transport: Transport, local: End, peer: End, *, with_options: bool) -> bytes:
    """Return the inet_diag_msg of the socket with these ends, or else of the listener for them, or b""."""
    families: tuple[Family, ...] = (4, 6) if len(local[0]) == 4 else (6,)
    rows = [row for family in families for row in _read_rows(transport, family) if row.local[1] == local[1]]
    bound = [row for row in rows if _unmapped(row.local[0]) == local[0]]
    connected = [row for row in bound if (_unmapped(row.peer[0]), row.peer[1]) == peer]
    wildcards = [row for row in rows if not any(_unmapped(row.local[0]))]
    listeners = [row for row in (*bound, *wildcards) if row.state in UNCONNECTED_STATES and not row.peer[1]]
    for row in (*connected, *listeners):
        options = _read_options({row.inode} - {0}) if with_options else {}
        return _encode(row, options.get(row.inode))
    return b""


def peer_of(family: Family, inode: int) -> End | None:
    """Return the far end of a TCP socket of the current namespace, or None if there is no such socket."""
    return next((row.peer for row in _read_rows("tcp", family) if row.inode == inode), None)


def _read_rows(transport: Transport, family: Family) -> Iterator[Row]:
    path = f"/proc/thread-self/net/{transport}{'6' if family == 6 else ''}"
    if family == 6 and not os.path.exists(path):  # a kernel without IPv6
        return
    with open(path, encoding="ascii") as file:
        for line in islice(file, 1, MAX_SOCKETS):
            _, local, peer, state, queues, _, retransmissions, uid, _, inode, *_ = line.split()
            queued = int(queues.partition(":")[2], 16)
            ends = (_parse_end(local), _parse_end(peer))
            yield Row(family, int(state, 16), *ends, int(retransmissions, 16), queued, int(uid), int(inode))


def _parse_end(text: str) -> End:
    """Parse an address and a port. The address is printed as 32-bit numbers in the machine's byte order."""
    address, _, port = text.partition(":")
    words = (int(address[start : start + 8], 16) for start in range(0, len(address), 8))
    return b"".join(word.to_bytes(4, sys.byteorder) for word in words), int(port, 16)


def _unmapped(address: bytes) -> bytes:
    return address.removeprefix(MAPPED_PREFIX)


def _encode(row: Row, options: bytes | None) -> bytes:
    header = struct.pack("=BBxB", PROTOCOL_FAMILY[row.family], row.state, min(row.retransmissions, 255))
    socket_id = struct.pack("!HH16s16s12x", row.local[1], row.peer[1], row.local[0], row.peer[0])
    counts = struct.pack("=4xI4xII", row.queued, row.uid, row.inode)
    return header + socket_id + counts + (options or attribute(UNKNOWN_OPTIONS, b""))


def _read_options(inodes: set[int]) -> dict[int, bytes]:
    """Return the attributes of the sockets whose owners are found in time, by inode."""
    options: dict[int, bytes] = {}
    remaining = {f"socket:[{inode}]": inode for inode in inodes}
    if not remaining:
        return options
    for pid, fd, target in _open_files():
        if target in remaining:
            with contextlib.suppress(OSError):
                options[remaining[target]] = _options_of(pid, fd, remaining[target])
            del remaining[target]
            if not remaining:
                break
    return options


def _open_files() -> Iterator[tuple[int, int, str]]:
    """Yield (pid, descriptor, target) until the time is up, first for the processes in the current namespace."""
    deadline = time.monotonic() + SEARCH_TIMEOUT_SECONDS
    namespace = _read_link("/proc/thread-self/ns/net")
    pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
    for pid in sorted(pids, key=lambda pid: _read_link(f"/proc/{pid}/ns/net") != namespace):
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as files:
            for file in files:
                if time.monotonic() > deadline:
                    return
                yield pid, int(file.name), _read_link(file.path)


def _read_link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:  # the process has exited, or is not ours to inspect
        return ""


def _options_of(pid: int, fd: int, inode: int) -> bytes:
    """Return a socket's attributes. Raises OSError."""
    with contextlib.ExitStack() as stack:
        pidfd = libc.pidfd_open(pid)
        stack.callback(os.close, pidfd)
        duplicate = libc.pidfd_getfd(pidfd, fd)
        stack.callback(os.close, duplicate)
        if os.fstat(duplicate).st_ino != inode:
            raise FileNotFoundError("the socket was closed")
        # A socket object could switch the owner's socket to non-blocking mode.
        is_transparent = libc.socket_option(duplicate, socket.SOL_IP, socket.IP_TRANSPARENT)
        mark = libc.socket_option(duplicate, socket.SOL_SOCKET, socket.SO_MARK)
        attributes = attribute(OPTIONS, bytes([TRANSPARENT if is_transparent else 0]))
        attributes += attribute(MARK, mark.to_bytes(4, sys.byteorder))
        if libc.socket_option(duplicate, socket.SOL_SOCKET, socket.SO_DOMAIN) == socket.AF_INET6:
            is_v6_only = libc.socket_option(duplicate, socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
            attributes += attribute(V6_ONLY, bytes([is_v6_only]))
        return attributes
