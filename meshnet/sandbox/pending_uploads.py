"""Deliver the data that a command sent before it exited, as the kernel would without a proxy.

Background processes keep running, but lose their connections. Giving up resets the connection, so that a partial upload
doesn't look complete.

meshnet gives up, and turns the command's success into exit code 1, on Ctrl-C, on SIGTERM, or if no upload makes
progress for 30 seconds. It gives up but keeps the exit code if a server is not connected after 5 seconds, or if a
background process still sends after 2.

With ``--with``, it also waits until that proxy closes its connections or is silent for 2 seconds. If a background
process has a connection open, the whole wait is limited to 30 seconds.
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

FIRST_NOTICE_SECONDS = 2.0
NOTICE_SECONDS = 5.0
MIN_POLL_SECONDS = 0.002
MAX_POLL_SECONDS = 0.05

WRITABLE_STATES = (tcp_socket.ESTABLISHED, tcp_socket.SYN_SENT, tcp_socket.CLOSE_WAIT)
CLOSING_STATES = (4, 9, 11)
"""FIN_WAIT1, LAST_ACK and CLOSING: the program has finished, but its data may still be queued."""


class SandboxSocket(NamedTuple):
    is_writable: bool
    unread: int
    unsent: int


SocketTable = dict[tuple[int, int], SandboxSocket]
"""Keyed by (local port, remote port)."""


class Drain:
    """Waits for the uploads of ``proxy``. ``has_datagrams`` says whether UDP is waiting to be sent.

    ``diag_sockets`` has a sock_diag socket for the --with proxy's namespace, if any, and then one for the command's.
    """

    def __init__(self, proxy: Proxy, diag_sockets: Sequence[socket.socket], has_datagrams: Callable[[], bool]) -> None:
        self._proxy = proxy
        self._netlinks = [Netlink(SOCK_DIAG, subject="sockets", sock=sock) for sock in diag_sockets]
        self._has_transparent_proxy = len(diag_sockets) > 1
        self._has_datagrams = has_datagrams
        self._started = self._last_progress = time.monotonic()
        self._next_notice = self._started + FIRST_NOTICE_SECONDS
        self._acknowledged = 0
        self._uploads: dict[Connection, int] = {}  # the bytes left to send
        self._may_be_endless = False  # whether a background process could be feeding the uploads

    async def run(self) -> None:
        """Return when everything is delivered. If that stalls or is cancelled, reset the unfinished connections."""
        if not self._has_transparent_proxy:
            self._proxy.stop_accepting()
        delay = MIN_POLL_SECONDS
        try:
            while self._poll():
                now = time.monotonic()
                if now - (self._started if self._may_be_endless else self._last_progress) > STALL_SECONDS:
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
        for connection, size in self._uploads.items():
            # A few bytes, such as a TLS close_notify, are often left when a server closes.
            if connection.error is not None and size > bridge.CHUNK_BYTES:
                print_notice(f"the upload to {_target(connection)} failed after the command exited: {connection.error}")
        tables = [self._list_sockets(netlink) for netlink in self._netlinks]
        sockets = tables[0] | tables[-1]
        sizes = {connection: self._bytes_left(connection, sockets) for connection in self._proxy.connections()}
        self._uploads = {connection: size for connection, size in sizes.items() if size is not None}
        upstreams = [connection.upstream for connection in self._proxy.connections() if connection.upstream]
        acknowledged = sum(map(tcp_socket.acknowledged_bytes, (*upstreams, *bridge.UPSTREAMS.values())))
        has_progress = acknowledged != self._acknowledged
        self._acknowledged = acknowledged
        now = time.monotonic()
        if has_progress:
            self._last_progress = now
        if self._has_transparent_proxy:
            # The --with proxy may hold data in its memory, and may not even have connected yet.
            self._may_be_endless |= any(
                sock.is_writable and ports[::-1] in tables[0] for ports, sock in tables[1].items()
            )
            if tables[0] and now - self._last_progress < GRACE_SECONDS:
                return True
            if any(sock.unread > 1 for sock in tables[0].values()):  # an unread FIN counts as 1
                return True
        if bridge.UPSTREAMS and (has_progress or bridge.queued_bytes()):
            return True
        return bool(self._uploads) or (self._has_datagrams() and now - self._started < CONNECT_SECONDS)

    def _bytes_left(self, connection: Connection, sockets: SocketTable) -> int | None:
        """Return how much the connection has yet to send, or None if it is not worth waiting for."""
        elapsed = time.monotonic() - max(self._started, connection.started)
        sender = sockets.get((connection.client.port, connection.destination.port), SandboxSocket(False, 0, 0))
        size = max(0, sender.unsent - 1) + tcp_socket.unread_bytes(connection.client_socket)  # without the FIN
        if connection.upstream is None:
            if size and elapsed > CONNECT_SECONDS:
                self._reset(connection, f"still not connected {CONNECT_SECONDS:g} s after the command exited")
                return None
            return size if size or elapsed < GRACE_SECONDS / 4 else None
        size += self._proxy.buffered_bytes(connection) + tcp_socket.unsent_bytes(connection.upstream)
        if not sender.is_writable:
            return size if size or not connection.upload_finished else None
        if elapsed > GRACE_SECONDS and not self._has_transparent_proxy:
            self._reset(connection, "a background process was still using it")
            return None
        return size or None

    def _list_sockets(self, netlink: Netlink) -> SocketTable:
        states = sum(1 << state for state in (*WRITABLE_STATES, *CLOSING_STATES))
        table = {}
        try:
            for family in (socket.AF_INET, socket.AF_INET6):
                for body in netlink.dump(BY_FAMILY, struct.pack("=BB2xI48x", family, socket.IPPROTO_TCP, states)):
                    state, local_port, remote_port = struct.unpack_from("!xB2xHH", body)  # struct inet_diag_msg
                    queues = struct.unpack_from("=56xII", body)
                    table[local_port, remote_port] = SandboxSocket(state in WRITABLE_STATES, *queues)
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


def _target(connection: Connection) -> str:
    return join_host_port(connection.host or connection.destination.host, connection.destination.port)
