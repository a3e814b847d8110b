"""List a namespace's sockets via sock_diag or else /proc/net, and find the processes that own them."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import socket
import struct
import sys
import time
from collections.abc import Iterable, Iterator
from enum import IntEnum
from itertools import islice
from typing import NamedTuple

from meshnet.core.kernel.modules import feature_error
from meshnet.core.kernel.netlink import proc_sockets
from meshnet.core.kernel.netlink.client import PROTOCOL_FAMILY, Netlink, parse_attributes
from meshnet.core.kernel.netlink.proc_sockets import MARK, OPTIONS, TRANSPARENT, UNKNOWN_OPTIONS, V6_ONLY
from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.core.model.features import SOCKET_LISTS
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.traffic import Attempt, Progress, untracked_attempt
from meshnet.core.model.ports import Transport
from meshnet.core.model.text import printable
from meshnet.core.model.value import replace

# NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY and SOCK_DESTROY (linux/sock_diag.h).
SOCK_DIAG = 4
BY_FAMILY = 20
DESTROY = 21

MESSAGE = struct.Struct("=4x 2s2x 16s16x 24x II")
"""The local port, local address, uid and inode in an inet_diag_msg (linux/inet_diag.h)."""

SOCKET_ID = slice(4, 52)
"""The part of an inet_diag_msg that identifies its socket in a request."""

QUEUE = struct.Struct("=56x I 8x I")
"""The length of the receive queue, and the inode."""

REQUEST = struct.Struct("=BB2xI 2s2s 16s16s I8s")
"""inet_diag_req_v2: family, protocol, states, both ports, both addresses, interface and cookie."""

ALL_STATES = 0xFFFFFFFF
NO_COOKIE = b"\xff" * 8

TRANSPORTS: dict[Transport, tuple[int, int]] = {"tcp": (6, 1 << 10), "udp": (17, 1 << 7)}
"""(protocol number, state mask) of listening sockets: TCP_LISTEN for TCP, and TCP_CLOSE for unconnected UDP."""

PEER = struct.Struct("!xB4x H 16x16s")
"""The state, peer port and peer address in an inet_diag_msg."""

CONNECTION_STATES = {1: "established", 2: "syn-sent", 4: "closing", 5: "closing", 8: "closing"}
"""The states in which a connection can have an owner (net/tcp_states.h)."""

SYN_SENT = 2
SYN_RECEIVED = 3
MAX_HANDSHAKES = 2_000
MAX_MARKED = 30_000

NET_ADMIN = 1 << 12
NET_RAW = 1 << 13
SEARCH_TIMEOUT_SECONDS = 1.0
"""Time limit for finding the owners of listeners. A pod can have any number of processes and open files."""

CLIENT_SEARCH_TIMEOUT_SECONDS = 0.05
"""Time limit for each of the two passes that look for the owner of one connection."""

SEARCH_TIME_FRACTION = 0.1
"""The largest fraction of time to spend on finding the owners of connections."""

SEARCH_BURST_SECONDS = 1.0
MAX_RECENT_PIDS = 8
MAX_STATUS_CHARS = 1 << 16
MAX_GROUPS = 100
SIOCGSKNS = 0x894C
"""The ioctl that opens a socket's network namespace (linux/sockios.h)."""


class SocketState(IntEnum):
    """The states of a TCP socket that listens or may still send data, from net/tcp_states.h."""

    ESTABLISHED = 1
    SYN_SENT = 2
    SYN_RECEIVED = 3
    FIN_WAIT_1 = 4
    FIN_WAIT_2 = 5
    CLOSE_WAIT = 8
    LAST_ACK = 9
    LISTEN = 10
    CLOSING = 11


class TcpSocket(NamedTuple):
    """A TCP socket, whether or not a process has it open. Each end is an address and a port."""

    family: Family
    local: tuple[int, int]
    peer: tuple[int, int]
    state: SocketState
    is_transparent: bool = False

    @property
    def port(self) -> int:
        return self.local[1]


def read_tcp_sockets() -> list[TcpSocket]:
    """Return the current namespace's TCP sockets, including those that wait to be accepted or were closed."""
    states = {state.value: state for state in SocketState}
    with Netlink(SOCK_DIAG, "sockets") as netlink:
        messages = list(dump_transport(netlink, "tcp", sum(1 << number for number in states), once=True))
    tcp_sockets = []
    for transport, family, body in messages:
        _, sock = _parse_socket(transport, family, body)
        number, peer_port, padded_peer = PEER.unpack_from(body)
        local = (sock.address or 0, sock.port)
        peer = (_parse_address(family, padded_peer)[1], peer_port)
        if number in states:  # it may have closed during the dump
            tcp_sockets.append(TcpSocket(sock.family, local, peer, states[number], sock.transparent))
    return tcp_sockets


def listening_sockets(namespace: Namespace) -> tuple[ListeningSocket, ...]:
    """Return a namespace's listening TCP and unconnected UDP sockets with their owners, sorted by port.

    Identical sockets of one process are listed once. Raises OSError or ToolError if the dump fails.
    """
    by_inode = read_listeners(namespace)
    deadline = time.monotonic() + SEARCH_TIMEOUT_SECONDS
    return with_owners(by_inode, _find_owners(set(by_inode), os.fstat(namespace.fd), _all_pids(), deadline))


def with_owners(by_inode: dict[int, ListeningSocket], owners: dict[int, Process]) -> tuple[ListeningSocket, ...]:
    sockets = dict.fromkeys(replace(listener, process=owners.get(inode)) for inode, listener in by_inode.items())
    return tuple(sorted(sockets, key=lambda sock: (sock.port, sock.transport, sock.family, sock.address or 0)))


def _dump(
    namespace: Namespace, states: int | None = None, *, once: bool = False
) -> list[tuple[Transport, Family, bytes]]:
    """Return the inet_diag_msg of each socket in one of ``states``, or by default of each listener."""
    messages: list[tuple[Transport, Family, bytes]] = []
    with namespace.entered(), Netlink(SOCK_DIAG, "sockets") as netlink:
        for transport, (_, listening) in TRANSPORTS.items():
            messages += dump_transport(netlink, transport, states or listening, once=once)
    return messages


def dump_transport(
    netlink: Netlink, transport: Transport, states: int, *, once: bool
) -> Iterator[tuple[Transport, Family, bytes]]:
    """Yield the inet_diag_msg of the current namespace's sockets in ``states``. Only CAP_NET_ADMIN sees their marks."""
    protocol, _ = TRANSPORTS[transport]
    families: tuple[Family, ...] = (4, 6)
    for family in families:
        request = struct.pack("=BB2xI48x", PROTOCOL_FAMILY[family], protocol, states)
        try:
            bodies = netlink.dump(BY_FAMILY, request, repeat_until_stable=not once)
        except FileNotFoundError:  # the kernel has no handler for this family or protocol
            bodies = _dump_from_proc(transport, family, states)
        yield from ((transport, family, body) for body in bodies)


def _dump_from_proc(transport: Transport, family: Family, states: int) -> list[bytes]:
    try:
        return proc_sockets.dump(transport, family, states)
    except (OSError, ValueError) as error:
        raise feature_error(SOCKET_LISTS, f"the kernel cannot list {transport.upper()} sockets") from error


@functools.cache
def _has_handler(transport: Transport) -> bool:
    """Return whether sock_diag knows a protocol. A lookup gives the same error for that as for a missing socket."""
    protocol, _ = TRANSPORTS[transport]
    with Netlink(SOCK_DIAG, "sockets") as netlink:
        try:
            netlink.dump(BY_FAMILY, struct.pack("=BB54x", socket.AF_INET, protocol))
        except FileNotFoundError:
            return False
    return True


def read_listeners(namespace: Namespace) -> dict[int, ListeningSocket]:
    """Return the listeners by inode, without their owners."""
    return dict(_parse_socket(*message) for message in _dump(namespace))


def read_accept_queues(namespace: Namespace) -> dict[int, int]:
    """Return how many connections wait to be accepted by each TCP listener, by inode."""
    queues = (QUEUE.unpack_from(body) for transport, _, body in _dump(namespace, once=True) if transport == "tcp")
    return {inode: length for length, inode in queues}


def read_connections(namespace: Namespace, listeners: Iterable[ListeningSocket]) -> dict[int, Connection]:
    """Return the connections by inode, without their owners."""
    with namespace.entered(), open("/proc/sys/net/ipv4/ip_local_port_range", encoding="ascii") as file:
        first_port, last_port = map(int, file.read().split())
    served = {(listener.transport, listener.port) for listener in listeners}
    connections = {}
    for transport, family, body in _dump(namespace, sum(1 << state for state in CONNECTION_STATES), once=True):
        inode, local = _parse_socket(transport, family, body)
        state_number, peer_port, padded_peer = PEER.unpack_from(body)
        if not inode:  # closed by its owner, or not accepted yet
            continue
        state = CONNECTION_STATES.get(state_number, "closing")
        is_ephemeral = first_port <= local.port <= last_port and (transport, local.port) not in served
        connections[inode] = Connection(
            transport,
            local.family,
            local.address or 0,
            local.port,
            _parse_address(family, padded_peer)[1],
            peer_port,
            state,
            outgoing=state == "syn-sent" or is_ephemeral,
            uid=local.uid,
            mark=local.mark,
            transparent=local.transparent,
        )
    return connections


def destroy_sockets(namespace: Namespace, inodes: set[int]) -> set[int]:
    """Reset the connections with these inodes, and return those that ended. Some kernels can't do that."""
    destroyed: set[int] = set()
    if not inodes:
        return destroyed
    messages = _dump(namespace, sum(1 << state for state in CONNECTION_STATES), once=True)
    with namespace.entered(), Netlink(SOCK_DIAG, "sockets") as netlink:
        for transport, family, body in messages:
            *_, inode = MESSAGE.unpack_from(body)
            if inode in inodes:
                header = struct.pack("=BB2xI", PROTOCOL_FAMILY[family], TRANSPORTS[transport][0], ALL_STATES)
                code, _ = netlink.request(DESTROY, flags=0, body=header + body[SOCKET_ID])
                destroyed |= set() if code else {inode}
    return destroyed


def read_handshakes(namespace: Namespace) -> list[Attempt]:
    """Return the TCP connections that are being opened. One has failed once the kernel retransmits."""
    attempts = []
    for transport, family, body in _dump(namespace, 1 << SYN_SENT | 1 << SYN_RECEIVED, once=True)[:MAX_HANDSHAKES]:
        _, local = _parse_socket(transport, family, body)
        state, peer_port, padded_peer = PEER.unpack_from(body)
        own = (local.address or 0, local.port)
        peer = (_parse_address(family, padded_peer)[1], peer_port)
        failure: Progress = "unanswered" if state == SYN_SENT else "half-open"
        client, server = (own, peer) if state == SYN_SENT else (peer, own)
        retransmissions = body[3]
        attempts.append(
            untracked_attempt("tcp", local.family, client, server, failure if retransmissions else "pending")
        )
    return attempts


def read_tcp_marks(namespace: Namespace) -> dict[tuple[int, int, int, int], int]:
    """Return each TCP socket's mark, by its address and port and its peer's. A closed one stays for a minute."""
    marks = {}
    families: tuple[Family, ...] = (4, 6)
    for family in families:
        request = struct.pack("=BB2xI48x", PROTOCOL_FAMILY[family], socket.IPPROTO_TCP, ALL_STATES)
        with namespace.entered(), Netlink(SOCK_DIAG, "sockets") as netlink:
            if _has_handler("tcp"):
                bodies: Iterable[bytes] = netlink.stream(BY_FAMILY, request)
            else:
                bodies = _dump_from_proc("tcp", family, ALL_STATES)
            for body in islice(bodies, MAX_MARKED):
                _, local = _parse_socket("tcp", family, body)
                if not local.has_known_options:
                    continue
                _, peer_port, padded_peer = PEER.unpack_from(body)
                marks[local.address or 0, local.port, _parse_address(family, padded_peer)[1], peer_port] = local.mark
    return marks


def find_all_owners(inodes: set[int], residents: Iterable[Process], seconds: float) -> dict[int, Process]:
    """Map socket inodes to their owners. The result is incomplete if the time runs out.

    ``residents`` are the namespace's processes. Others are searched next, because a node proxy stays outside.
    """
    deadline = time.monotonic() + seconds
    # A root process that shares a socket with other users is a supervisor. Its workers make the connections.
    pids = [process.pid for process in sorted(residents, key=lambda process: process.uid == 0)]
    return _find_owners(inodes, None, dict.fromkeys((*pids, *_all_pids())), deadline)


class ProcessSearch:
    """Finds the owners of sockets among the processes of a namespace, or among all."""

    def __init__(self, namespace: os.stat_result | None) -> None:
        self._namespace = namespace
        self._recent_pids: list[int] = []
        self._unreached_pids: list[int] = []
        self._next_search_allowed_at = 0.0  # searching /proc is slow, so searches are rate-limited

    def find_owner(self, inode: int) -> Process | None:
        """Return the process that has a socket open, or None if there is none or the limit is reached."""
        start = time.monotonic()
        if not inode or start < self._next_search_allowed_at:
            return None
        newest_first = _all_pids()
        for pids in (self._recent_pids, newest_first):
            owners = _find_owners({inode}, self._namespace, pids, start + CLIENT_SEARCH_TIMEOUT_SECONDS)
            if owners:
                break
        if not owners and (unreached := list(newest_first)):
            owners = self._continue_search(inode, unreached)
        end = time.monotonic()
        # Limit searching to SEARCH_TIME_FRACTION of the elapsed time, but allow short bursts.
        delay = (end - start) / SEARCH_TIME_FRACTION
        self._next_search_allowed_at = max(self._next_search_allowed_at, end - SEARCH_BURST_SECONDS) + delay
        process = owners.get(inode)
        if process is not None:
            other_pids = [pid for pid in self._recent_pids if pid != process.pid]
            self._recent_pids = [process.pid, *other_pids][:MAX_RECENT_PIDS]
        return process

    def _continue_search(self, inode: int, unreached: list[int]) -> dict[int, Process]:
        """Search the older processes, from where the last call stopped, so that a busy machine hides none for ever."""
        pids = iter(self._unreached_pids or unreached)
        owners = _find_owners({inode}, self._namespace, pids, time.monotonic() + CLIENT_SEARCH_TIMEOUT_SECONDS)
        self._unreached_pids = list(pids)
        return owners


class ClientProcesses(ProcessSearch):
    """Finds the process that opened a connection in one namespace.

    ``diag`` is a NETLINK_SOCK_DIAG socket created in that namespace. Raises OSError if CAP_NET_ADMIN is missing.
    """

    def __init__(self, diag: socket.socket) -> None:
        self._netlink = Netlink(SOCK_DIAG, subject="sockets", sock=diag)
        super().__init__(socket_namespace(diag))

    def find_process(
        self, source: tuple[str, int, int], destination: tuple[str, int, int], transport: Transport = "tcp"
    ) -> Process | None:
        """Return the process that connected from ``source`` to ``destination``, each (address, port, scope id).

        Returns None if the process cannot be found. Searching /proc is slow, so searches are rate-limited, and a call
        that exceeds the limit also returns None.
        """
        if time.monotonic() < self._next_search_allowed_at:
            return None
        return self.find_owner(self._find_inode(source, destination, transport))

    def _find_inode(self, source: tuple[str, int, int], destination: tuple[str, int, int], transport: Transport) -> int:
        """Return the inode of a socket, or 0 if it isn't found. Each endpoint is (address, port, IPv6 scope id)."""
        source_address, _, scope_id = source
        ends = (destination, source) if transport == "udp" else (source, destination)
        family = socket.AF_INET6 if ":" in source_address else socket.AF_INET
        ports = (port.to_bytes(2, "big") for _, port, _ in ends)
        addresses = (socket.inet_pton(family, address) for address, _, _ in ends)
        request = REQUEST.pack(family, TRANSPORTS[transport][0], ALL_STATES, *ports, *addresses, scope_id, NO_COOKIE)
        code, body = self._netlink.request(BY_FAMILY, flags=0, body=request)
        if code:
            return 0
        *_, inode = MESSAGE.unpack_from(body)
        return int(inode)


def reaches_wildcard_socket(netlink: Netlink, family: Family, address: bytes, port: int) -> bool:
    """Return whether a datagram to this local address and port would go to a socket that is bound to all addresses."""
    listener = find_listener(netlink, "udp", family, address, port)
    return listener is not None and listener.address is None


def find_listener(
    netlink: Netlink, transport: Transport, family: Family, address: bytes, port: int
) -> ListeningSocket | None:
    """Return the socket that would get a new client of this local address and port, without its owner."""
    return find_socket(netlink, transport, family, (address, port), (b"", 0))[1]


def find_client_socket(
    netlink: Netlink, transport: Transport, family: Family, local: tuple[bytes, int], peer: tuple[bytes, int]
) -> ListeningSocket | None:
    """Return the socket that sends from ``local`` to ``peer``, or None if its owner has closed it."""
    inode, sock = find_socket(netlink, transport, family, local, peer)
    return sock if inode else None


def find_socket(
    netlink: Netlink,
    transport: Transport,
    family: Family,
    local: tuple[bytes, int],
    peer: tuple[bytes, int],
    *,
    with_options: bool = False,
) -> tuple[int, ListeningSocket | None]:
    """Return the inode and the socket with these two ends. The inode is 0 if no process has it open.

    Without sock_diag, the current namespace is searched, and the socket has its options only ``with_options``.
    """
    ends = (peer, local) if transport == "udp" else (local, peer)  # for UDP, the kernel takes the sender first
    ports = (port.to_bytes(2, "big") for _, port in ends)
    addresses = (address for address, _ in ends)
    protocol, _ = TRANSPORTS[transport]
    request = REQUEST.pack(PROTOCOL_FAMILY[family], protocol, ALL_STATES, *ports, *addresses, 0, NO_COOKIE)
    code, body = netlink.request(BY_FAMILY, flags=0, body=request)
    if code and not _has_handler(transport):
        body = proc_sockets.look_up(transport, local, peer, with_options=with_options)
    if not body:
        return 0, None
    return _parse_socket(transport, 4 if body[0] == socket.AF_INET else 6, body)


def _parse_address(family: Family, padded: bytes) -> tuple[Family, int]:
    """Return an address and the family of its packets. Java binds IPv4 addresses as ::ffff:a.b.c.d."""
    address = int.from_bytes(padded[:4] if family == 4 else padded, "big")
    return (4, address & 0xFFFFFFFF) if address >> 32 == 0xFFFF else (family, address)


def _parse_socket(transport: Transport, family: Family, body: bytes) -> tuple[int, ListeningSocket]:
    """Parse an inet_diag_msg into (inode, socket)."""
    port, padded_address, uid, inode = MESSAGE.unpack_from(body)
    attrs = parse_attributes(body, MESSAGE.size)
    family, address = _parse_address(family, padded_address)
    is_wildcard = address == 0
    has_known_options = UNKNOWN_OPTIONS not in attrs
    is_v6_only = has_known_options and attrs.get(V6_ONLY) != b"\0"  # the kernel's default is dual stack
    option_bits = attrs[OPTIONS][0] if OPTIONS in attrs else 0
    return inode, ListeningSocket(
        transport,
        family,
        address=None if is_wildcard else address,
        port=int.from_bytes(port, "big"),
        uid=uid,
        mark=int.from_bytes(attrs.get(MARK, b""), sys.byteorder),
        transparent=bool(option_bits & TRANSPARENT),
        dual_stack=family == 6 and is_wildcard and not is_v6_only,
        has_known_options=has_known_options,
    )


def _all_pids() -> Iterator[int]:
    """Yield all process ids, highest (usually newest) first."""
    yield from sorted((int(name) for name in os.listdir("/proc") if name.isdigit()), reverse=True)


def socket_namespace(sock: socket.socket) -> os.stat_result:
    """Return the stat result that identifies a socket's network namespace. Raises OSError without CAP_NET_ADMIN."""
    namespace_fd = fcntl.ioctl(sock, SIOCGSKNS)
    try:
        return os.fstat(namespace_fd)
    finally:
        os.close(namespace_fd)


def processes_in(namespace_stat: os.stat_result) -> list[Process]:
    """Return the processes in a network namespace, skipping those that the caller may not inspect."""
    processes = []
    for pid in _all_pids():
        with contextlib.suppress(OSError):
            process_stat = os.stat(f"/proc/{pid}/ns/net")
            if (process_stat.st_dev, process_stat.st_ino) == (namespace_stat.st_dev, namespace_stat.st_ino):
                processes.append(_read_process(pid))
    return processes


def _find_owners(
    inodes: set[int], netns_stat: os.stat_result | None, pids: Iterable[int], deadline: float
) -> dict[int, Process]:
    """Map socket inodes to the processes that own them. Searches ``pids``, skipping those outside ``netns_stat``.

    The result is incomplete if the deadline passes first. An iterator then keeps the pids that weren't reached.
    """
    owners: dict[int, Process] = {}
    remaining = iter(pids)
    while len(owners) < len(inodes) and time.monotonic() <= deadline:
        if (pid := next(remaining, None)) is None:
            break
        with contextlib.suppress(OSError):  # the process exited or belongs to another user
            if netns_stat is not None and not os.path.samestat(os.stat(f"/proc/{pid}/ns/net"), netns_stat):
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
                target = os.readlink(file.path)  # such as "socket:[12345]"
                if target.startswith("socket:["):
                    yield int(target.removeprefix("socket:[").removesuffix("]"))


def _read_process(pid: int) -> Process:
    """Read a process's name, effective ids, groups and network capabilities from /proc."""
    with open(f"/proc/{pid}/status", encoding="utf-8", errors="replace") as file:
        lines = file.read(MAX_STATUS_CHARS).split("\n")
    fields = {name: text for name, _, text in (line.partition(":") for line in lines)}
    uid = int(fields["Uid"].split()[1])  # the second column is the effective id
    gid = int(fields["Gid"].split()[1])
    groups = tuple(int(group) for group in fields["Groups"].split()[:MAX_GROUPS])
    # A long list of groups can push this line past the limit.
    capabilities = int(fields.get("CapEff", "").strip() or "0", 16)
    net_admin = bool(capabilities & NET_ADMIN)
    net_raw = bool(capabilities & NET_RAW)
    return Process(pid, printable(fields["Name"].strip()), uid, gid, groups, net_admin, net_raw)
