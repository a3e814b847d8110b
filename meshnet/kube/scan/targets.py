"""Find the network namespaces of a host, and the pods and containers that they belong to."""

from __future__ import annotations

import contextlib
import os
import re
import socket
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from meshnet.core.kernel.netns import CURRENT_NAMESPACE_PATH, NETNS_DIRECTORIES, NamespaceRef, setns
from meshnet.core.model.errors import NamespaceError
from meshnet.core.model.text import printable

POD_UID = re.compile(r"[/-]pod([0-9a-f]{8}(?:[-_][0-9a-f]{4}){3}[-_][0-9a-f]{12}|[0-9a-f]{32})\b")
"""systemd's cgroups have underscores for hyphens, and a static pod has a hash."""
CONTAINER_ID = re.compile(r"[/:-]([0-9a-f]{12})[0-9a-f]{52}\b")
CLONE_NEWUTS = 0x04000000
START_TIME_FIELD = 19  # in /proc/PID/stat, after the command's name


@dataclass(frozen=True, slots=True)
class Target:
    """A network namespace to scan.

    ``pid`` is the oldest process in the namespace, or 0 if there is none. ``is_host``: process 1 is in it.
    """

    ref: NamespaceRef
    inode: int
    name: str
    pid: int = 0
    pod_uid: str = ""
    is_host: bool = False
    is_container: bool = False  # its cgroup is an engine's, and no pod's


def find_targets() -> tuple[list[Target], int]:
    """Return the namespaces, oldest first, and the number of processes that may not be inspected."""
    processes = []
    hidden_count = 0
    for pid in (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal()):
        try:
            inode = Path(f"/proc/{pid}/ns/net").stat().st_ino
            head, _, tail = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
            processes.append((int(tail.split()[START_TIME_FIELD]), pid, inode, head.partition("(")[2]))
        except PermissionError:
            hidden_count += Path(f"/proc/{pid}").exists()  # a process that has just exited gives this error too
        except (FileNotFoundError, ProcessLookupError):
            continue  # it has exited
    targets: dict[int, Target] = {}
    for _, pid, inode, command in sorted(processes):
        if inode not in targets or pid == 1:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                targets[inode] = _from_process(pid, inode, command)
    for ref, inode in _named_namespaces():
        target = targets.setdefault(inode, Target(ref, inode, ref.text))
        if not target.is_host and not ref.text.startswith(("cni-", "netns-")) and not target.pod_uid:
            targets[inode] = replace(target, ref=ref, name=ref.text)  # a person chose this name
    return list(targets.values()), hidden_count


def _from_process(pid: int, inode: int, command: str) -> Target:
    ref = NamespaceRef("pid", str(pid))
    if pid == 1:
        return Target(ref, inode, "host", pid, is_host=True)
    cgroups = Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
    # The first match counts, because a pod can name the cgroups below its own.
    pod = POD_UID.search(cgroups)
    container = CONTAINER_ID.search(cgroups)
    name = _read_hostname(pid) or (container[1] if container else command)
    if pod:
        return Target(ref, inode, printable(name, 100), pid, pod[1].replace("_", "-"))
    own_cgroups = Path("/proc/1/cgroup").read_text(errors="replace")  # this host may be a container itself
    is_container = any(container_id not in own_cgroups for container_id in CONTAINER_ID.findall(cgroups))
    return Target(ref, inode, printable(name, 100), pid, is_container=is_container)


def _read_hostname(pid: int) -> str:
    """Return a container's own host name, or "". Unlike its /etc/hostname, this can't hang."""
    own_name = socket.gethostname()
    try:
        with open("/proc/thread-self/ns/uts", "rb") as own, open(f"/proc/{pid}/ns/uts", "rb") as other:
            setns(other.fileno(), CLONE_NEWUTS)
            name = socket.gethostname()
            setns(own.fileno(), CLONE_NEWUTS)
    except OSError:  # the name is only a label
        return ""
    return "" if name == own_name else name


def _named_namespaces() -> Iterator[tuple[NamespaceRef, int]]:
    device = Path(CURRENT_NAMESPACE_PATH).stat().st_dev
    for path in sorted(path for directory in NETNS_DIRECTORIES for path in Path(directory).glob("*")):
        with contextlib.suppress(FileNotFoundError, NamespaceError):
            status = path.stat()
            if status.st_dev == device:  # otherwise it is left over from a deleted namespace
                yield NamespaceRef("name", os.fsencode(path.name).decode(errors="replace")), status.st_ino
