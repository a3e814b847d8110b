"""Find listeners that don't answer. The kernel completes their handshakes, so rules and sockets look healthy.

A snapshot can't show such a listener, so the scan watches the accept queues itself.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from meshnet.core.kernel.netlink.sockets import find_all_owners, read_accept_queues, read_listeners
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.observed.sockets import ListeningSocket, Process
from meshnet.diagnosis.doctor.checks.health import fault_finding
from meshnet.diagnosis.observe.processes import OWNER_SEARCH_SECONDS
from meshnet.diagnosis.snapshot import Snapshot
from meshnet.kube.checkup import Checkup, Stall, to_problem

WAIT_SECONDS = 3.0
POLL_SECONDS = 0.05
HEALTH_PORT = 15021  # of meshnet's proxy, and of Istio's


def find_stalls(namespace: Namespace, sockets: Sequence[ListeningSocket], processes: Sequence[Process]) -> list[Stall]:
    """Return those of ``sockets`` whose process is stopped, or leaves connections waiting for WAIT_SECONDS."""
    owners = {(sock.transport, sock.port): sock.process for sock in sockets}
    if not owners:
        return []
    listeners = {
        inode: listener
        for inode, listener in read_listeners(namespace).items()
        if (listener.transport, listener.port) in owners
    }
    stopped = _held_by_stopped_processes(set(listeners), processes)
    running = {inode: listener for inode, listener in listeners.items() if inode not in stopped}
    for listener in running.values():
        if (listener.transport, listener.port, listener.address) == ("tcp", HEALTH_PORT, None):
            _knock(namespace, listener)
    stuck = stopped | _never_accepting(namespace, set(running))
    stalls = []
    for inode, listener in listeners.items():
        if inode in stuck:
            owner = owners[listener.transport, listener.port]
            name, pid = (owner.name, owner.pid) if owner else ("", 0)
            stalls.append(Stall(listener.transport, listener.port, name, pid, is_stopped=inode in stopped))
    return list(dict.fromkeys(stalls))


def without_repeated_hangs(checkup: Checkup, snapshot: Snapshot) -> Checkup:
    """Drop doctor's finding that a proxy hangs if a stall already names that proxy's process and the remedy."""
    pids = {stall.pid for stall in checkup.stalls if stall.port in checkup.proxy_ports}
    ports = {sock.port for sock in snapshot.sockets if sock.process and sock.process.pid in pids}
    repeated = {
        to_problem(fault_finding(proxy, fault))
        for proxy in snapshot.proxy_health
        for fault in proxy.faults
        if fault.kind == "worker-hung" and ports.intersection(proxy.ports)
    }
    return replace(checkup, problems=tuple(problem for problem in checkup.problems if problem not in repeated))


def _held_by_stopped_processes(inodes: set[int], processes: Sequence[Process]) -> set[int]:
    stopped = {process.pid for process in processes if _is_stopped(process.pid)}
    if not stopped:
        return set()
    # Workers share a socket, and one that runs is enough.
    running_first = sorted(processes, key=lambda process: process.pid in stopped)
    owners = find_all_owners(inodes, running_first, OWNER_SEARCH_SECONDS)
    return {inode for inode, owner in owners.items() if owner.pid in stopped}


def _is_stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"T"
    except (OSError, IndexError):  # it has exited
        return False


def _knock(namespace: Namespace, listener: ListeningSocket) -> None:
    """Connect as a TCP probe would, so that even an idle proxy has a connection to accept.

    Closing it at once gets it past TCP_DEFER_ACCEPT.
    """
    with namespace.entered(), contextlib.suppress(OSError):
        socket.create_connection(("127.0.0.1" if listener.family == 4 else "::1", listener.port), 0.5).close()


def _never_accepting(namespace: Namespace, inodes: set[int]) -> set[int]:
    """Return the listeners whose queue is never empty and never shrinks."""
    deadline = time.monotonic() + WAIT_SECONDS
    lengths = dict.fromkeys(inodes, 1)
    while lengths:
        current = read_accept_queues(namespace)
        lengths = {inode: current[inode] for inode, length in lengths.items() if current.get(inode, 0) >= length}
        if not lengths or time.monotonic() > deadline:
            break
        time.sleep(POLL_SECONDS)
    return set(lengths)
