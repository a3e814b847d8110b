"""Translate user and group ids for a pod that has its own user namespace.

Specs and rules have the pod's ids. The node's /proc, and the sockets that meshnet opens, have the node's.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn, TypeVar

from meshnet.core.kernel.netns import Namespace, setns
from meshnet.core.kernel.process.run import start_fork
from meshnet.core.kernel.process.userns import CLONE_NEWUSER, open_owner
from meshnet.core.model.errors import NamespaceError, PermissionMissing
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process

MEMBER_SECONDS = 30
NOBODY = 65534
"""What the kernel shows in a pod for an id that isn't mapped there."""

Socket = TypeVar("Socket", ListeningSocket, Connection)


@dataclass(frozen=True, slots=True)
class IdMap:
    """The rows of a uid_map or gid_map, as (the pod's ids, the node's ids). Without rows, both are the same."""

    rows: tuple[tuple[range, range], ...] = ()

    def on_node(self, number: int) -> int:
        """Return the node's id. A made-up id that the pod lacks stays as it is, because no rule can name it."""
        for pod_ids, node_ids in self.rows:
            if number in pod_ids:
                return node_ids[pod_ids.index(number)]
        return number

    def in_pod(self, number: int) -> int:
        for pod_ids, node_ids in self.rows:
            if number in node_ids:
                return pod_ids[node_ids.index(number)]
        return NOBODY if self.rows else number


@dataclass(frozen=True, slots=True)
class PodIds:
    users: IdMap = IdMap()
    groups: IdMap = IdMap()

    def process_in_pod(self, process: Process) -> Process:
        groups = tuple(map(self.groups.in_pod, process.groups))
        return replace(process, uid=self.users.in_pod(process.uid), gid=self.groups.in_pod(process.gid), groups=groups)

    def socket_in_pod(self, sock: Socket) -> Socket:
        process = self.process_in_pod(sock.process) if sock.process else None
        return replace(sock, uid=self.users.in_pod(sock.uid), process=process)


_current: ContextVar[PodIds] = ContextVar("pod_ids")


def current_ids() -> PodIds:
    """Return the ids of the pod that this thread is probing."""
    return _current.get(PodIds())


@contextmanager
def using_ids_of(namespace: Namespace) -> Iterator[None]:
    """Send probes with a pod's ids. Like entering its network namespace, this affects only the calling thread."""
    token = _current.set(_read_ids(namespace))
    try:
        yield
    finally:
        _current.reset(token)


def _read_ids(namespace: Namespace) -> PodIds:
    try:
        owner = open_owner(namespace)
    except (NamespaceError, PermissionMissing):  # its user namespace is not below ours
        return PodIds()
    if owner is None:
        return PodIds()
    with ExitStack() as stack:
        stack.callback(os.close, owner)
        folder = _start_member(owner, stack)
        return PodIds(_read_map(folder / "uid_map"), _read_map(folder / "gid_map"))


def _start_member(user_namespace: int, stack: ExitStack) -> Path:
    """Return the /proc folder of a new process in a user namespace. Only a process shows the maps."""
    reader, writer = os.pipe()
    stack.callback(os.close, reader)

    def join(*_: int) -> NoReturn:
        setns(user_namespace, CLONE_NEWUSER)
        os.write(writer, bytes(Path("/proc/self").resolve()))
        time.sleep(MEMBER_SECONDS)  # the parent ends it sooner
        os._exit(0)

    try:
        stack.enter_context(start_fork("reading the pod's ids", join, timeout=MEMBER_SECONDS))
    finally:
        os.close(writer)
    folder = os.read(reader, 64).decode()
    if not folder:
        raise PermissionMissing("cannot enter the pod's user namespace", hint="run meshnet as root on the node")
    return Path(folder)


def _read_map(file: Path) -> IdMap:
    rows = []
    for line in file.read_text(encoding="ascii").splitlines():
        in_pod, on_node, count = map(int, line.split())
        rows.append((range(in_pod, in_pod + count), range(on_node, on_node + count)))
    return IdMap(tuple(rows))
