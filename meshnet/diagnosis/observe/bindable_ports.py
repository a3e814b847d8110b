"""Find the transparent UDP proxies that may not bind low ports."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

from meshnet.core.kernel.links import read_sysctl
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.observed.sockets import ListeningSocket

NET_BIND_SERVICE = 1 << 10
MAX_PROXIES = 64
MAX_DESCRIPTORS = 1024
INODE_COLUMN = 9


def read_first_bindable_ports(namespace: Namespace, sockets: Iterable[ListeningSocket]) -> tuple[tuple[int, int], ...]:
    """Return (pid, lowest port) for each such proxy. One that can answer through a raw socket needs no port."""
    owners = (socket.process for socket in sockets if socket.transport == "udp" and socket.transparent)
    pids = sorted({owner.pid for owner in owners if owner and not owner.net_raw})
    limited = [pid for pid in pids[:MAX_PROXIES] if _lacks_capability(pid) and not _may_have_raw_socket(pid)]
    if not limited:
        return ()
    first_port = int(read_sysctl(namespace, "net.ipv4.ip_unprivileged_port_start"))
    return tuple((pid, first_port) for pid in limited)


def _lacks_capability(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False
    permitted = re.search(rb"^CapPrm:\s*([0-9a-f]+)$", status, re.MULTILINE)
    return permitted is not None and not int(permitted[1], 16) & NET_BIND_SERVICE


def _may_have_raw_socket(pid: int) -> bool:
    """Return whether a process may have kept a raw socket from before it gave up NET_RAW, as the sidecar does."""
    try:
        raw_sockets = _raw_sockets(pid)
        with os.scandir(f"/proc/{pid}/fd") as descriptors:
            for descriptor in islice(descriptors, MAX_DESCRIPTORS):
                with suppress(FileNotFoundError):  # it has just been closed
                    if str(Path(descriptor).readlink()) in raw_sockets:
                        return True
    except OSError:
        return True
    return False


def _raw_sockets(pid: int) -> set[str]:
    """Return the raw sockets of a process's namespace, as the links in /proc/PID/fd name them."""
    names = set()
    for table in ("raw", "raw6"):
        with suppress(FileNotFoundError), open(f"/proc/{pid}/net/{table}", encoding="ascii") as file:
            for line in islice(file, 1, MAX_DESCRIPTORS):
                inode = line.split()[INODE_COLUMN]
                names.add(f"socket:[{inode}]")
    return names
