"""List a namespace's sockets via sock_diag, and find the processes that own them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import struct
import sys
import time

from meshnet.kernel.netlink import PROTOCOL_FAMILY, Netlink, parse_attributes
from meshnet.model.sockets import ListeningSocket, Process
from meshnet.model.text import printable
from meshnet.model.value import replace

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from meshnet.kernel.netns import Namespace
    from meshnet.model.cidr import Family
    from meshnet.model.ports import Transport

SOCK_DIAG, BY_FAMILY = 4, 20
"""NETLINK_SOCK_DIAG and SOCK_DIAG_BY_FAMILY (linux/sock_diag.h)."""

MESSAGE = struct.Struct("=BBBB 2s2s 16s16s I8s IIIII")
"""inet_diag_msg: family, state, timer, retries; source and destination port and address, interface, cookie; expiry, two
queues, uid, inode (linux/inet_diag.h)."""

REQUEST = struct.Struct("=BBBBI 2s2s 16s16s I8s")
"""inet_diag_req_v2: family, protocol, attributes, padding, states; then a socket as above."""

V6_ONLY, MARK, OPTIONS = 11, 15, 22
"""Reply attributes. The kernel only includes the mark for callers with CAP_NET_ADMIN."""

TRANSPARENT = 1 << 5
"""The IP_TRANSPARENT bit in the first byte of ``inet_diag_sockopt``."""

ALL_STATES, NO_COOKIE = 0xFFFFFFFF, b"\xff" * 8

TRANSPORTS: dict[Transport, tuple[int, int]] = {"tcp": (6, 1 << 10), "udp": (17, 1 << 7)}
"""(protocol number, state mask) of listening sockets: TCP_LISTEN for TCP, and TCP_CLOSE for unconnected UDP."""

NET_ADMIN = 1 << 12
SEARCH_TIMEOUT_SECONDS = 1.0
"""Time limit for finding the owners of listeners. A pod can have any number of processes and open files."""

CLIENT_SEARCH_TIMEOUT_SECONDS = 0.05
"""Time limit for finding the owner of one connection."""

SEARCH_TIME_FRACTION = 0.1
"""The largest fraction of time to spend on finding the owners of connections."""

MAX_RECENT_PIDS = 8
SIOCGSKNS = 0x894C
"""The ioctl that opens a socket's network namespace (linux/sockios.h)."""


def listening_sockets(namespace: Namespace) -> tuple[ListeningSocket, ...]:
    """Return a namespace's listening TCP and unconnected UDP sockets with their owners, sorted by port.

    Identical sockets of one process are listed once. Raises OSError or ToolError if the dump fails.
    """
    by_inode: dict[int, ListeningSocket] = {}
    with namespace.entered(), Netlink(SOCK_DIAG, "sockets") as netlink:
        families: tuple[Family, ...] = (4, 6)
        for transport, (protocol, states) in TRANSPORTS.items():
            for family in families:
                request = struct.pack("=BBBBI48x", PROTOCOL_FAMILY[family], protocol, 0, 0, states)
                for body in netlink.dump(BY_FAMILY, request):
                    inode, listener = _parse_socket(transport, family, body)
                    by_inode[inode] = listener
    owners = _find_owners(set(by_inode), os.fstat(namespace.fd), _all_pids(), time.monotonic() + SEARCH_TIMEOUT_SECONDS)
    sockets = dict.fromkeys(replace(listener, process=owners.get(inode)) for inode, listener in by_inode.items())
    return tuple(sorted(sockets, key=lambda item: (item.port, item.transport, item.family, item.address or 0)))


class ClientProcesses:
    """Finds the process that opened a TCP connection in one namespace.

    ``diag`` is a NETLINK_SOCK_DIAG socket created in that namespace. Raises OSError without CAP_NET_ADMIN there.
    """

    def __init__(self, diag: socket.socket) -> None:
        self._netlink = Netlink(SOCK_DIAG, "sockets", diag)
        self._namespace = socket_namespace(diag)
        self._recent_pids: list[int] = []
        self._next_search = 0.0

    def find_process(self, source: tuple[str, int, int], destination: tuple[str, int, int]) -> Process | None:
        """Return the process that connected from ``source`` to ``destination``, each (address, port, scope id).

        Returns None if the connection is closed, the process is inaccessible, or the time budget for searches is used
        up.
        """
        start = time.monotonic()
        inode = self._find_inode(source, destination) if start >= self._next_search else 0
        if not inode:
            return None
        for pids in (self._recent_pids, _all_pids()):
            owners = _find_owners({inode}, self._namespace, pids, start + CLIENT_SEARCH_TIMEOUT_SECONDS)
            if owners:
                break
        end = time.monotonic()
        # Rate limit: each search delays the next in proportion to its duration, with up to one second of credit.
        self._next_search = max(self._next_search, end - 1) + (end - start) / SEARCH_TIME_FRACTION
        process = owners.get(inode)
        if process is not None:
            self._recent_pids = [process.pid, *(pid for pid in self._recent_pids if pid != process.pid)][
                :MAX_RECENT_PIDS
            ]
        return process

    def _find_inode(self, source: tuple[str, int, int], destination: tuple[str, int, int]) -> int:
        """Return the inode of the TCP socket with these endpoints, or 0 if there is none."""
        source_address, _, scope_id = source
        family = socket.AF_INET6 if ":" in source_address else socket.AF_INET
        ports = (port.to_bytes(2, "big") for _, port, _ in (source, destination))
        addresses = (socket.inet_pton(family, address) for address, _, _ in (source, destination))
        request = REQUEST.pack(family, socket.IPPROTO_TCP, 0, 0, ALL_STATES, *ports, *addresses, scope_id, NO_COOKIE)
        code, body = self._netlink.request(BY_FAMILY, 0, request)
        return 0 if code else int(MESSAGE.unpack_from(body)[-1])


def _parse_socket(transport: Transport, family: Family, body: bytes) -> tuple[int, ListeningSocket]:
    """Parse an inet_diag_msg into (inode, socket)."""
    *_, port, _, source, _, _, _, _, _, _, uid, inode = MESSAGE.unpack_from(body)
    attrs = parse_attributes(body, MESSAGE.size)
    address = int.from_bytes(source[: 4 if family == 4 else 16], "big")
    return inode, ListeningSocket(
        transport,
        family,
        address or None,
        int.from_bytes(port, "big"),
        uid,
        int.from_bytes(attrs.get(MARK, b""), sys.byteorder),
        bool(attrs.get(OPTIONS, b"\0")[0] & TRANSPARENT),
        family == 6 and not address and attrs.get(V6_ONLY, b"\1") == b"\0",  # also accepts IPv4
    )


def _all_pids() -> Iterator[int]:
    """Yield all process ids, highest (usually newest) first."""
    yield from sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True)


def socket_namespace(sock: socket.socket) -> os.stat_result:
    """Return the stat result that identifies a socket's network namespace. Raises OSError without CAP_NET_ADMIN."""
    namespace = fcntl.ioctl(sock, SIOCGSKNS)
    try:
        return os.fstat(namespace)
    finally:
        os.close(namespace)


def processes_in(namespace: os.stat_result) -> list[Process]:
    """Return the processes in a network namespace, skipping those that the caller may not inspect."""
    processes = []
    for pid in _all_pids():
        with contextlib.suppress(OSError):
            process_ns = os.stat(f"/proc/{pid}/ns/net")
            if (process_ns.st_dev, process_ns.st_ino) == (namespace.st_dev, namespace.st_ino):
                processes.append(_read_process(pid))
    return processes


def _find_owners(
    inodes: set[int], namespace: os.stat_result, pids: Iterable[int], deadline: float
) -> dict[int, Process]:
    """Map socket inodes to their owning processes, searching those ``pids`` that are in the namespace.

    The result is incomplete if the deadline passes first.
    """
    owners: dict[int, Process] = {}
    for pid in pids:
        if len(owners) == len(inodes) or time.monotonic() > deadline:
            break
        with contextlib.suppress(OSError):  # the process exited or belongs to another user
            process_ns = os.stat(f"/proc/{pid}/ns/net")
            if (process_ns.st_dev, process_ns.st_ino) != (namespace.st_dev, namespace.st_ino):
                continue
            owned = {inode for inode in _socket_inodes(pid, deadline) if inode in inodes and inode not in owners}
            if owned:
                owners |= dict.fromkeys(owned, _read_process(pid))
    return owners


def _socket_inodes(pid: int, deadline: float) -> Iterator[int]:
    """Yield the inodes of a process's open sockets, stopping at the deadline."""
    with os.scandir(f"/proc/{pid}/fd") as files:
        for file in files:
            if time.monotonic() > deadline:
                return
            with contextlib.suppress(OSError):
                kind, _, number = os.readlink(file.path).partition(":[")
                if kind == "socket":
                    yield int(number[:-1])


def _read_process(pid: int) -> Process:
    """Read a process's name, effective ids, groups and CAP_NET_ADMIN status from /proc."""
    with open(f"/proc/{pid}/status", encoding="utf-8", errors="replace") as file:
        fields = dict(line.partition(":")[::2] for line in file.read(1 << 16).split("\n"))
    uid, gid = (int(fields[name].split()[1]) for name in ("Uid", "Gid"))
    groups = tuple(int(group) for group in fields["Groups"].split()[:100])
    net_admin = bool(int(fields["CapEff"], 16) & NET_ADMIN)
    return Process(pid, printable(fields["Name"].strip()), uid, gid, groups, net_admin)
