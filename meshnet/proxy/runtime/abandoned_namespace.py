"""Notice that only the proxy keeps its network namespace alive, as after ``docker restart``. Needs no privileges."""

from __future__ import annotations

import re
from collections.abc import Collection
from pathlib import Path

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.rtnetlink import addresses
from meshnet.core.kernel.netns import CURRENT_NAMESPACE_PATH, NamespaceRef
from meshnet.core.model.errors import MeshnetError

MOUNTED = 0
"""The holder of a namespace that was opened by its name or mount point. Other holders are pids."""


def holder_of(ref: NamespaceRef) -> int | None:
    """Return what keeps the current namespace, which ``ref`` named, alive. None means that it needs no watching."""
    if ref.kind == "pid":
        return int(ref.text)
    if match := re.match(r"/proc/(\d+)/", ref.text):
        return int(match[1]) if match.string.endswith("/ns/net") else None
    return MOUNTED if ref.kind != "current" and _is_mounted() else None


def find_holder(holder: int, own_pids: Collection[int]) -> int | None:
    """Return what keeps the namespace alive now, or None if only ``own_pids`` do.

    The last ``holder`` may end while the namespace lives on, as in a pod whose application restarts.
    """
    with debug.suppress(OSError, MeshnetError):  # what can't be read is no reason to stop
        is_held = (holder != MOUNTED and _is_here(holder)) or _is_mounted()
        if not is_held:
            is_connected = any(address.is_reachable for address in (*addresses(4), *addresses(6)))
            return _find_neighbour(own_pids) if is_connected else None
    return holder


def _is_mounted() -> bool:
    name = f" net:[{Path(CURRENT_NAMESPACE_PATH).stat().st_ino}] "
    return name.encode() in Path("/proc/self/mountinfo").read_bytes()


def _is_here(pid: int) -> bool:
    """Each namespace has its own /proc/net/dev, which unlike /proc/PID/ns/net is open to other users."""
    own = Path("/proc/self/net/dev").stat().st_ino
    try:
        return Path(f"/proc/{pid}/net/dev").stat().st_ino == own
    except (FileNotFoundError, ProcessLookupError):
        return not Path("/proc/1").exists()  # with hidepid, nothing is known


def _find_neighbour(own_pids: Collection[int]) -> int | None:
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit())
    return next((pid for pid in pids if pid not in own_pids and _is_here(pid)), None)
