"""Read the packets that NFLOG rules report (nfnetlink_log)."""

from __future__ import annotations

import contextlib
import os
import socket
import struct

from meshnet.core.kernel.netlink import client
from meshnet.core.kernel.netlink.client import attribute

# From linux/netfilter/nfnetlink_log.h.
ULOG = 4
LOG_PACKET = ULOG << 8 | 0
LOG_CONFIG = ULOG << 8 | 1
LOG_MARK = 2
LOG_PAYLOAD = 9
LOG_PREFIX = 10
LOG_UID = 11
LOG_SEQUENCE = 12
CONFIG_COMMAND = 1
CONFIG_MODE = 2
CONFIG_BATCH_BYTES = 3
CONFIG_DELAY = 4
CONFIG_THRESHOLD = 5
CONFIG_FLAGS = 6
COMMAND_BIND = b"\1"
COPY_PACKET = 2
NUMBERED = 1

SO_RCVBUFFORCE = 33
SO_MEMINFO = 55
NO_ENOBUFS = 5
MEMINFO_DROPS = struct.Struct("=32xI")
BATCH_BYTES = 15000
BATCH_PACKETS = 1000
BATCH_DELAY_SECONDS = 0.01


def open_socket(buffer_bytes: int) -> socket.socket:
    """Return a socket for the current namespace's log. When its buffer is full, the kernel drops datagrams."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, client.NETFILTER)
    sock.setsockopt(client.SOL_NETLINK, NO_ENOBUFS, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
    with contextlib.suppress(PermissionError):  # as in a user namespace
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, buffer_bytes)
    return sock


def bind_group(sock: socket.socket, group: int, copy_bytes: int, *, in_batches: bool = False) -> None:
    """Have the start of each packet of a group sent with a sequence number. Batches cost less, but need more buffer.

    Raises OSError, which is a PermissionError if another socket reads the group.
    """
    settings = (
        attribute(CONFIG_COMMAND, COMMAND_BIND)
        + attribute(CONFIG_MODE, struct.pack("!IBx", copy_bytes, COPY_PACKET))
        + attribute(CONFIG_THRESHOLD, (BATCH_PACKETS if in_batches else 1).to_bytes(4))
        + attribute(CONFIG_DELAY, round(BATCH_DELAY_SECONDS * 100).to_bytes(4))
        + attribute(CONFIG_FLAGS, NUMBERED.to_bytes(2))
        + (attribute(CONFIG_BATCH_BYTES, BATCH_BYTES.to_bytes(4)) if in_batches else b"")
    )
    netlink = client.Netlink(client.NETFILTER, "the packet log", sock)
    code, _ = netlink.request(LOG_CONFIG, 0, client.nfgenmsg(0, resource=group) + settings)
    if code:
        raise OSError(code, os.strerror(code))


def count_drops(sock: socket.socket) -> int:
    """Return how many datagrams have found the socket's buffer full, modulo 2**32."""
    return int(MEMINFO_DROPS.unpack(sock.getsockopt(socket.SOL_SOCKET, SO_MEMINFO, MEMINFO_DROPS.size))[0])


def read_groups() -> tuple[int, ...] | None:
    """Return the groups that have a reader in the current namespace, or None if that is unknown."""
    try:
        with open("/proc/thread-self/net/netfilter/nfnetlink_log", "rb") as file:
            return tuple(int(line.split()[0]) for line in file)
    except FileNotFoundError:  # the first reader loads the module
        return ()
    except OSError:
        return None
