"""Read which connections wait in the queues of TCP listeners."""

from __future__ import annotations

import struct

from meshnet.core.kernel.netlink.client import Netlink
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, dump_transport
from meshnet.core.model.observed.recording import Backlog

ESTABLISHED = 1
CLOSE_WAIT = 8
LISTEN = 10

# Parts of an inet_diag_msg. For a listener, the counts are its queue's length and limit, and then the inode.
PORTS = struct.Struct("!4xHH")
COUNTS = struct.Struct("=56x II 4x I")


def read_backlogs() -> list[Backlog]:
    """Return the current namespace's listeners that have a connection waiting."""
    listeners = ((PORTS.unpack_from(body)[0], *COUNTS.unpack_from(body)) for body in _dump(1 << LISTEN))
    return [Backlog(port, length, limit) for port, length, limit, _ in listeners if length]


def read_unaccepted() -> set[tuple[int, int]]:
    """Return the local port and the client's port of each connection that no program has accepted yet."""
    connections = _dump(1 << ESTABLISHED | 1 << CLOSE_WAIT)
    return {PORTS.unpack_from(body) for body in connections if not COUNTS.unpack_from(body)[2]}


def _dump(states: int) -> list[bytes]:
    with Netlink(SOCK_DIAG, "sockets") as netlink:
        return [body for _, _, body in dump_transport(netlink, "tcp", states, once=True)]
