"""Deliver the data that a command sent before it exited, as the kernel would without a proxy.

For example, ``meshnet run -- sh -c 'cat backup.tar > /dev/tcp/server/9000'`` ends as soon as the last byte is in the
command's socket. The data may then be in any of these places, and would be lost if the proxy exited too:

    the command's socket -> the proxy's client socket -> the proxy's buffer -> the proxy's upstream socket -> the server

``Drain.run`` polls them until they are empty. A proxy from ``--with`` sits between the first two, and has its own
buffers, which can't be read. Giving up resets the connection, so that a partial upload doesn't look complete.

    Situation                                            Wait                 A successful command then exits with
    Ctrl-C or SIGTERM                                    none                 1
    No upload makes progress                             STALL_SECONDS        1
    The server is not connected yet                      CONNECT_SECONDS      0
    A background process still has the connection open   GRACE_SECONDS        0

Background processes keep running, but lose their connections. With ``--with``, meshnet also waits until that proxy
closes its connections or is silent for GRACE_SECONDS. A background process can then keep its connection, but the whole
wait is limited to STALL_SECONDS.
"""

import asyncio
import socket
import struct
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.client import Netlink
from meshnet.core.kernel.netlink.sockets import BY_FAMILY, SOCK_DIAG
from meshnet.core.model.errors import MeshnetError
from meshnet.core.model.hostname import join_host_port
from meshnet.proxy.tcp import bridge, tcp_socket
from meshnet.proxy.tcp.connections import Connection
from meshnet.proxy.tcp.server import Proxy
from meshnet.sandbox.journal import UNDELIVERED_ERROR, format_size
from meshnet.sandbox.notices import print_notice

STALL_SECONDS = 30.0
CONNECT_SECONDS = 5.0
"""Short, because a command that has timed out on an unreachable host leaves its request behind."""

GRACE_SECONDS = 2.0
"""How long to wait for a process that is still running: one in the background, or a silent --with proxy."""

FIRST_BYTE_SECONDS = GRACE_SECONDS / 4
"""How long to wait for a connection that has neither data nor a server yet."""

FIRST_NOTICE_SECONDS = 2.0
NOTICE_SECONDS = 5.0
MIN_POLL_SECONDS = 0.002
MAX_POLL_SECONDS = 0.05

FIN_WAIT1 = 4
LAST_ACK = 9
CLOSING = 11
WRITABLE_STATES = (tcp_socket.ESTABLISHED, tcp_socket.SYN_SENT, tcp_socket.CLOSE_WAIT)
CLOSING_STATES = (FIN_WAIT1, LAST_ACK, CLOSING)
"""The program has finished sending, but its data may still be queued."""

FIN_BYTES = 1
"""The kernel counts a FIN as one byte in a socket's queues."""

DUMP_REQUEST = struct.Struct("=BB2xI48x")
"""The family, protocol and mask of states in an inet_diag_req_v2 (linux/inet_diag.h)."""

STATE_AND_PORTS = struct.Struct("!xB2xHH")
"""The state, local port and remote port in an inet_diag_msg."""

QUEUE_LENGTHS = struct.Struct("=56xII")
"""The unread and the unsent bytes in an inet_diag_msg."""


class SandboxSocket(NamedTuple):
    """A TCP socket of the command or the --with proxy. ``is_writable``: a process could still add data."""

    is_writable: bool
    unread: int
    unsent: int


class Ports(NamedTuple):
    local: int
    remote: int


SocketTable = dict[Ports, SandboxSocket]
CLOSED_SOCKET = SandboxSocket(is_writable=False, unread=0, unsent=0)


class Drain:
    """Waits for the uploads of ``proxy``. ``has_datagrams`` says whether UDP is waiting to be sent.

    ``diag_sockets`` has a sock_diag socket for the --with proxy's namespace, if any, and then one for the command's.
    """

    def __init__(self, proxy: Proxy, diag_sockets: Sequence[socket.socket], has_datagrams: Callable[[], bool]) -> None:
        self._proxy = proxy
        netlinks = [Netlink(SOCK_DIAG, subject="sockets", sock=sock) for sock in diag_sockets]
        self._command_netlink = netlinks.pop()
        self._with_proxy_netlink = netlinks.pop() if netlinks else None
        self._has_with_proxy = self._with_proxy_netlink is not None
        self._has_datagrams = has_datagrams
        self._started = time.monotonic()
        self._last_progress = self._started
        self._next_notice = self._started + FIRST_NOTICE_SECONDS
        self._acknowledged_bytes = 0
        self._uploads: dict[Connection, int] = {}  # the bytes left to send
        self._may_be_endless = False  # whether a background process could be feeding the uploads

    async def run(self) -> None:
        """Return when everything is delivered. If that stalls or is cancelled, reset the unfinished connections."""
        if not self._has_with_proxy:
            self._proxy.stop_accepting()
        delay = MIN_POLL_SECONDS
        try:
            while self._poll():
                now = time.monotonic()
                waiting_since = self._started if self._may_be_endless else self._last_progress
                if now - waiting_since > STALL_SECONDS:
                    self._give_up(f"timed out after {STALL_SECONDS:g} s")
                    return
                if now > self._next_notice:
                    self._next_notice = now + NOTICE_SECONDS
                    self._show_progress()
                await asyncio.sleep(delay)
                delay = min(2 * delay, MAX_POLL_SECONDS)
        except asyncio.CancelledError:
            self._give_up("interrupted")
            raise

    def _poll(self) -> bool:
        """Update the uploads, and return whether there is anything to wait for."""
        self._report_failed_uploads()
        with_proxy_sockets: SocketTable = {}
        if self._with_proxy_netlink is not None:
            with_proxy_sockets = self._list_sockets(self._with_proxy_netlink)
        command_sockets = self._list_sockets(self._command_netlink)
        self._update_uploads(with_proxy_sockets | command_sockets)
        has_progress = self._update_acknowledged_bytes()
        now = time.monotonic()
        if has_progress:
            self._last_progress = now

        if _still_writes_to(command_sockets, with_proxy_sockets):
            self._may_be_endless = True
        if self._with_proxy_may_hold_data(with_proxy_sockets, now):
            return True
        if bridge.UPSTREAMS and (has_progress or bridge.queued_bytes()):
            return True
        if self._uploads:
            return True
        return self._has_datagrams() and now - self._started < CONNECT_SECONDS

    def _report_failed_uploads(self) -> None:
        for connection, size in self._uploads.items():
            # A few bytes, such as a TLS close_notify, are often left when a server closes.
            if connection.error is not None and size > bridge.CHUNK_BYTES:
                print_notice(f"the upload to {_target(connection)} failed after the command exited: {connection.error}")

    def _update_uploads(self, sockets: SocketTable) -> None:
        self._uploads = {}
        for connection in self._proxy.connections():
            ports = Ports(local=connection.client.port, remote=connection.destination.port)
            size = self._bytes_left(connection, sockets.get(ports, CLOSED_SOCKET))
            if size is not None:
                self._uploads[connection] = size

    def _update_acknowledged_bytes(self) -> bool:
        """Count the bytes that the servers have acknowledged, and return whether that count has changed."""
        upstreams = [connection.upstream for connection in self._proxy.connections() if connection.upstream]
        previous_bytes = self._acknowledged_bytes
        self._acknowledged_bytes = sum(map(tcp_socket.acknowledged_bytes, (*upstreams, *bridge.UPSTREAMS.values())))
        return self._acknowledged_bytes != previous_bytes

    def _with_proxy_may_hold_data(self, sockets: SocketTable, now: float) -> bool:
        """Return whether the --with proxy has unread data, or may have some in its memory, even before it connects."""
        if sockets and now - self._last_progress < GRACE_SECONDS:
            return True
        return any(sock.unread > FIN_BYTES for sock in sockets.values())

    def _bytes_left(self, connection: Connection, sender: SandboxSocket) -> int | None:
        """Return how much the connection has yet to send, or None if it is not worth waiting for.

        ``sender`` is the other end of the proxy's client socket. A connection whose wait is over is reset.
        """
        elapsed = time.monotonic() - max(self._started, connection.started)
        size = max(0, sender.unsent - FIN_BYTES)
        size += tcp_socket.unread_bytes(connection.client_socket)
        if connection.upstream is None:
            if not size:
                return 0 if elapsed < FIRST_BYTE_SECONDS else None
            if elapsed > CONNECT_SECONDS:
                self._reset(connection, f"still not connected {CONNECT_SECONDS:g} s after the command exited")
                return None
            return size

        size += self._proxy.buffered_bytes(connection)
        size += tcp_socket.unsent_bytes(connection.upstream)
        if not sender.is_writable:
            is_delivered = not size and connection.upload_finished
            return None if is_delivered else size
        if elapsed > GRACE_SECONDS and not self._has_with_proxy:
            self._reset(connection, "a background process was still using it")
            return None
        return size or None

    def _list_sockets(self, netlink: Netlink) -> SocketTable:
        """Return a namespace's TCP sockets that may still have data to send."""
        states = sum(1 << state for state in (*WRITABLE_STATES, *CLOSING_STATES))
        table = {}
        try:
            for family in (socket.AF_INET, socket.AF_INET6):
                request = DUMP_REQUEST.pack(family, socket.IPPROTO_TCP, states)
                for message in netlink.dump(BY_FAMILY, request):
                    state, local_port, remote_port = STATE_AND_PORTS.unpack_from(message)
                    unread, unsent = QUEUE_LENGTHS.unpack_from(message)
                    table[Ports(local_port, remote_port)] = SandboxSocket(state in WRITABLE_STATES, unread, unsent)
        except (OSError, MeshnetError) as error:
            debug.log_discarded(error)
            self._may_be_endless = True  # unknown, so wait for every connection, with a deadline
        return table

    def _show_progress(self) -> None:
        if size := sum(self._uploads.values()) + bridge.queued_bytes():
            targets = sorted(set(map(_target, self._uploads))) or ["the proxy"]
            target = targets[0] if len(targets) == 1 else f"{len(targets)} hosts"
            print_notice(f"the command has exited; still sending {format_size(size)} to {target} (Ctrl-C to give up)")

    def _give_up(self, reason: str) -> None:
        # After the client's EOF, the kernel delivers the rest by itself, unless it has to cross a bridge.
        unfinished = [
            connection
            for connection in self._proxy.connections()
            if not connection.upload_finished or bridge.is_sending(connection.upstream)
        ]
        for connection in unfinished:
            self._reset(connection, f"{UNDELIVERED_ERROR}: {reason}")
        if not unfinished and (bridge.queued_bytes() or not self._uploads):
            print_notice(f"{UNDELIVERED_ERROR} to the proxy: {reason}")

    def _reset(self, connection: Connection, reason: str) -> None:
        print_notice(f"reset the connection to {_target(connection)}: {reason}")
        self._proxy.abort(connection, reason)


def _still_writes_to(senders: SocketTable, receivers: SocketTable) -> bool:
    """Return whether one of ``senders`` is open for writing, and has its other end in ``receivers``."""
    for ports, sender in senders.items():
        other_end = Ports(local=ports.remote, remote=ports.local)
        if sender.is_writable and other_end in receivers:
            return True
    return False


def _target(connection: Connection) -> str:
    return join_host_port(connection.host or connection.destination.host, connection.destination.port)
