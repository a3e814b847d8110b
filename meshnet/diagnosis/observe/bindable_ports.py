"""Find the transparent UDP proxies that may not bind low ports."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from meshnet.core.kernel.links import read_sysctl
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.observed.sockets import ListeningSocket

NET_BIND_SERVICE = 1 << 10
MAX_PROXIES = 64


def read_first_bindable_ports(namespace: Namespace, sockets: Iterable[ListeningSocket]) -> tuple[tuple[int, int], ...]:
    """Return (pid, lowest port) for each such proxy. One with NET_RAW is left out, because it may need no port."""
    owners = (socket.process for socket in sockets if socket.transport == "udp" and socket.transparent)
    pids = sorted({owner.pid for owner in owners if owner and not owner.net_raw})
    limited = list(filter(_lacks_capability, pids[:MAX_PROXIES]))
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
