"""The sockets of a namespace, over sock_diag, and the processes that hold them."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import struct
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
"""Attributes of an answer. The mark is there only for who has CAP_NET_ADMIN."""

TRANSPARENT = 1 << 5
"""Of the first byte of ``inet_diag_sockopt``."""

TRANSPORTS: dict[Transport, tuple[int, int]] = {"tcp": (6, 1 << 10), "udp": (17, 1 << 7)}
"""Each protocol's number, and the state in which its sockets wait: TCP_LISTEN, or TCP_CLOSE for one without a peer."""

NET_ADMIN = 1 << 12
SEARCH_TIME = 1.0
"""Seconds for the search for processes: a pod can have any number of them, with any number of files open."""

CLIENT_SEARCH_TIME = 0.05
"""The same for the process of one connection."""

SEARCH_SHARE = 0.1
"""The part of a second that searches for the processes of connections may take together."""

RECENT_PROCESSES = 8
SIOCGSKNS = 0x894C
"""linux/sockios.h: opens the network namespace of a socket."""


def listening_sockets(namespace: Namespace) -> tuple[ListeningSocket, ...]:
    """Every TCP and UDP socket that waits for a first packet in a namespace, by port.

    Several sockets of one program on the same port count once. ToolError, OSError of the kernel.
    """
    found: dict[int, ListeningSocket] = {}
    with namespace.entered(), Netlink(SOCK_DIAG, "sockets") as netlink:
        families: tuple[Family, ...] = (4, 6)
        for transport, (number, states) in TRANSPORTS.items():
            for family in families:
                request = struct.pack("=BBBBI48x", PROTOCOL_FAMILY[family], number, 0, 0, states)
                for body in netlink.dump(BY_FAMILY, request):
                    inode, made = _socket(transport, family, body)
                    found[inode] = made
    holders = _holders(set(found), os.fstat(namespace.fd), _processes(), time.monotonic() + SEARCH_TIME)
    sockets = dict.fromkeys(replace(made, process=holders.get(inode)) for inode, made in found.items())
    return tuple(sorted(sockets, key=lambda item: (item.port, item.transport, item.family, item.address or 0)))


class ClientProcesses:
    """Finds the processes that open TCP connections in one namespace.

    ``diag`` is a socket of NETLINK_SOCK_DIAG that was created there. OSError without CAP_NET_ADMIN in the namespace.
    """

    def __init__(self, diag: socket.socket) -> None:
        self._netlink = Netlink(SOCK_DIAG, "sockets", diag)
        self._namespace = socket_namespace(diag)
        self._recent: list[int] = []
        self._next_search = 0.0

    def find_process(self, source: tuple[str, int, int], destination: tuple[str, int, int]) -> Process | None:
        """Return the process that connected from ``source`` to ``destination`` (address, port, scope of the address).

        None if it has closed the connection, if this process may not see it, or if searches take too much time.
        """
        start = time.monotonic()
        inode = self._inode(source, destination) if start >= self._next_search else 0
        if not inode:
            return None
        for pids in (self._recent, _processes()):
            holders = _holders({inode}, self._namespace, pids, start + CLIENT_SEARCH_TIME)
            if holders:
                break
        end = time.monotonic()
        self._next_search = max(self._next_search, end - 1) + (end - start) / SEARCH_SHARE
        process = holders.get(inode)
        if process is not None:
            self._recent = [process.pid, *(pid for pid in self._recent if pid != process.pid)][:RECENT_PROCESSES]
        return process

    def _inode(self, source: tuple[str, int, int], destination: tuple[str, int, int]) -> int:
        """The number of a connected socket, or 0 if there is none."""
        family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
        ports = (item[1].to_bytes(2, "big") for item in (source, destination))
        addresses = (socket.inet_pton(family, item[0]) for item in (source, destination))
        request = REQUEST.pack(family, 6, 0, 0, 0xFFFFFFFF, *ports, *addresses, source[2], b"\xff" * 8)
        code, body = self._netlink.request(BY_FAMILY, 0, request)
        return 0 if code else int(MESSAGE.unpack_from(body)[-1])


def _socket(transport: Transport, family: Family, body: bytes) -> tuple[int, ListeningSocket]:
    *_, port, _, source, _, _, _, _, _, _, uid, inode = MESSAGE.unpack_from(body)
    more = parse_attributes(body, MESSAGE.size)
    address = int.from_bytes(source[: 4 if family == 4 else 16], "big")
    return inode, ListeningSocket(
        transport,
        family,
        address or None,
        int.from_bytes(port, "big"),
        uid,
        int.from_bytes(more.get(MARK, b""), "little" if struct.pack("=H", 1)[0] else "big"),
        bool(more.get(OPTIONS, b"\0")[0] & TRANSPARENT),
        family == 6 and not address and more.get(V6_ONLY, b"\1") == b"\0",
    )


def _processes() -> Iterator[int]:
    """All process ids, the youngest first."""
    yield from sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True)


def socket_namespace(opened: socket.socket) -> os.stat_result:
    """Return the identity of the network namespace that a socket was created in. OSError without CAP_NET_ADMIN."""
    namespace = fcntl.ioctl(opened, SIOCGSKNS)
    try:
        return os.fstat(namespace)
    finally:
        os.close(namespace)


def processes_in(namespace: os.stat_result) -> list[Process]:
    """Return the processes in a network namespace that may be looked at."""
    found = []
    for pid in _processes():
        with contextlib.suppress(OSError):
            here = os.stat(f"/proc/{pid}/ns/net")
            if (here.st_dev, here.st_ino) == (namespace.st_dev, namespace.st_ino):
                found.append(_process(pid))
    return found


def _holders(inodes: set[int], namespace: os.stat_result, pids: Iterable[int], deadline: float) -> dict[int, Process]:
    """The process that holds each socket, of those in the namespace that can be looked at."""
    found: dict[int, Process] = {}
    for pid in pids:
        if len(found) == len(inodes) or time.monotonic() > deadline:
            break
        with contextlib.suppress(OSError):  # it ended, or it is somebody else's
            here = os.stat(f"/proc/{pid}/ns/net")
            if (here.st_dev, here.st_ino) != (namespace.st_dev, namespace.st_ino):
                continue
            held = {inode for inode in _open_sockets(pid, deadline) if inode in inodes and inode not in found}
            if held:
                found |= dict.fromkeys(held, _process(pid))
    return found


def _open_sockets(pid: int, deadline: float) -> Iterator[int]:
    with os.scandir(f"/proc/{pid}/fd") as files:
        for file in files:
            if time.monotonic() > deadline:
                return
            with contextlib.suppress(OSError):
                kind, _, number = os.readlink(file.path).partition(":[")
                if kind == "socket":
                    yield int(number[:-1])


def _process(pid: int) -> Process:
    with open(f"/proc/{pid}/status", encoding="utf-8", errors="replace") as file:
        fields = dict(line.partition(":")[::2] for line in file.read(1 << 16).split("\n"))
    uid, gid = (int(fields[name].split()[1]) for name in ("Uid", "Gid"))
    groups = tuple(int(group) for group in fields["Groups"].split()[:100])
    net_admin = bool(int(fields["CapEff"], 16) & NET_ADMIN)
    return Process(pid, printable(fields["Name"].strip()), uid, gid, groups, net_admin)
