"""Forward a sandbox's UDP traffic, with one upstream socket per flow and the same access rules as for TCP."""

from __future__ import annotations

import asyncio
import select
import socket
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from meshnet.kernel.netlink.client import NETFILTER, Netlink
from meshnet.kernel.netlink.conntrack import original_destination
from meshnet.model.cidr import format_address, parse_address
from meshnet.model.errors import MeshnetError
from meshnet.sandbox.gateway.connect import Gateway
from meshnet.sandbox.gateway.names import UNASSIGNED_ADDRESS, is_synthetic
from meshnet.sidecar.connector import NotAllowed
from meshnet.sidecar.origin import Endpoint, endpoint_from_sockaddr
from meshnet.sidecar.record import ConnectionRecord, error_text

MAX_FLOWS = 4096
MAX_PENDING_DATAGRAMS = 256
"""Queue length during a name lookup. The queue's total size is also limited, to ``MAX_DATAGRAM_BYTES``."""

IDLE_TIMEOUT_SECONDS = 120.0
"""Matches the conntrack timeout for flows that have had replies (nf_conntrack_udp_timeout_stream)."""

RECHECK_DESTINATION_SECONDS = 25.0
"""Conntrack drops a flow without replies after 30 s (nf_conntrack_udp_timeout). Its destination may then change."""

MAX_DATAGRAM_BYTES = 65535
BATCH_SIZE = 64
"""Maximum number of datagrams to read before yielding to the event loop."""


class Flow:
    """The UDP traffic between one socket in the sandbox and one destination.

    ``pending`` queues datagrams while the upstream socket is being opened, and is None afterwards.
    """

    def __init__(self, client: Endpoint, destination: Endpoint) -> None:
        self.client = client
        self.destination = destination
        self.upstream: socket.socket | None = None
        self.pending: list[bytes] | None = []
        self.started = self.last_used = time.monotonic()
        self.sent = self.received = 0
        self.host: str | None = None
        self.refusal_reason: str | None = None
        self.error: str | None = None

    def has_room_for(self, data: bytes) -> bool:
        """Return whether ``data`` fits in the pending queue."""
        pending = self.pending or ()
        queued_bytes = sum(map(len, pending))
        return len(pending) < MAX_PENDING_DATAGRAMS and queued_bytes + len(data) <= MAX_DATAGRAM_BYTES


class DatagramForwarder:
    """Forwards redirected UDP datagrams to their original destinations, and the replies back.

    ``conntrack_socket`` is a netlink socket opened inside the sandbox. ``report`` is called with a log record when a
    flow ends.
    """

    def __init__(
        self, gateway: Gateway, conntrack_socket: socket.socket, report: Callable[[ConnectionRecord], None]
    ) -> None:
        self._gateway = gateway
        self._netlink = Netlink(NETFILTER, subject="the sandbox's conntrack table", sock=conntrack_socket)
        self._report = report
        # Keyed by (listener fd, client address), least recently used first.
        self._flows: OrderedDict[tuple[int, Any], Flow] = OrderedDict()
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, sockets: list[socket.socket]) -> None:
        """Forward datagrams from ``sockets`` and expire idle flows, until cancelled."""
        loop = asyncio.get_running_loop()
        for listener in sockets:
            loop.add_reader(listener, self._receive, listener)
        try:
            while True:
                await asyncio.sleep(IDLE_TIMEOUT_SECONDS / 4)
                self._close_idle_flows()
        finally:
            for listener in sockets:
                loop.remove_reader(listener)
            for task in self._tasks:
                task.cancel()
            for key in list(self._flows):
                self._close_flow(key)

    def has_unsent(self, sockets: list[socket.socket]) -> bool:
        """Return whether datagrams are waiting in ``sockets``, or for a name lookup."""
        poll = select.poll()
        for listener in sockets:
            poll.register(listener, select.POLLIN)
        return bool(self._tasks or poll.poll(0))

    def _close_idle_flows(self) -> None:
        while self._flows:
            key, oldest_flow = next(iter(self._flows.items()))
            if time.monotonic() - oldest_flow.last_used <= IDLE_TIMEOUT_SECONDS:
                break
            self._close_flow(key)

    def _receive(self, listener: socket.socket) -> None:
        """Read a batch of datagrams from the sandbox, and forward, queue or drop each one."""
        for _ in range(BATCH_SIZE):
            try:
                data, client = listener.recvfrom(MAX_DATAGRAM_BYTES)
            except OSError:
                return
            flow = self._get_or_create_flow(listener, client)
            if flow is None:
                continue
            self._flows.move_to_end((listener.fileno(), client))
            flow.last_used = time.monotonic()
            if flow.upstream is not None:
                self._send(flow, data)
            elif flow.pending is not None and flow.has_room_for(data):
                flow.pending.append(data)

    def _get_or_create_flow(self, listener: socket.socket, client: Any) -> Flow | None:
        """Return the client's flow, creating it if needed. Return None if the datagram was not redirected here."""
        key = (listener.fileno(), client)
        flow = self._flows.get(key)
        if flow is not None and time.monotonic() - flow.last_used < RECHECK_DESTINATION_SECONDS:
            return flow
        # After a pause, the conntrack entry may have expired, and this datagram may be for another destination.
        destination = self._original_destination(
            endpoint_from_sockaddr(listener.getsockname()), endpoint_from_sockaddr(client)
        )
        if flow is not None:
            if flow.destination == destination:
                return flow
            self._close_flow(key)
        if destination is None:
            return None
        if len(self._flows) >= MAX_FLOWS:
            self._close_flow(next(iter(self._flows)))  # the least recently used flow
        flow = self._flows[key] = Flow(endpoint_from_sockaddr(client), destination)
        task = asyncio.create_task(self._open_upstream(flow, listener, client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return flow

    def _original_destination(self, listener: Endpoint, sender: Endpoint) -> Endpoint | None:
        """Look up in conntrack where a datagram was going before it was redirected to ``listener``.

        Return None if the lookup fails or the datagram was not redirected.
        """
        try:
            original = original_destination(
                self._netlink, listener.family, _numeric_endpoint(listener), _numeric_endpoint(sender)
            )
        except (OSError, MeshnetError):
            return None
        if original is None or original == _numeric_endpoint(listener):
            return None
        address, port = original
        return Endpoint(format_address(listener.family, address), port)

    async def _open_upstream(self, flow: Flow, listener: socket.socket, client: Any) -> None:
        """Check the access rules, open the flow's upstream socket and send the queued datagrams."""
        flow.host = self._gateway.names.find_name(flow.destination.host)
        upstream = None
        try:
            if flow.host is None and is_synthetic(flow.destination.host):
                raise ConnectionRefusedError(UNASSIGNED_ADDRESS)
            host, port = flow.host or flow.destination.host, flow.destination.port
            address = (await self._gateway.allowed_addresses(host, port))[0]
            upstream = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
            upstream.setblocking(False)
            upstream.connect((address, port))
        except NotAllowed as refusal:
            flow.refusal_reason = refusal.rule
        except OSError as error:
            flow.error = error_text(error)
        pending = flow.pending or []
        flow.pending = None  # stop queueing new datagrams
        closed_during_lookup = self._flows.get((listener.fileno(), client)) is not flow
        if closed_during_lookup or flow.refusal_reason is not None or flow.error is not None or upstream is None:
            if upstream is not None:
                upstream.close()
            return
        flow.upstream = upstream
        asyncio.get_running_loop().add_reader(upstream, self._forward_replies, flow, listener, client)
        for data in pending:
            self._send(flow, data)

    def _send(self, flow: Flow, data: bytes) -> None:
        assert flow.upstream is not None
        try:
            flow.sent += flow.upstream.send(data)
        except OSError as error:  # unreachable host or full buffer: drop the datagram
            flow.error = error_text(error)

    def _forward_replies(self, flow: Flow, listener: socket.socket, client: Any) -> None:
        """Forward a batch of replies from the upstream socket to the client."""
        assert flow.upstream is not None
        for _ in range(BATCH_SIZE):
            try:
                data = flow.upstream.recv(MAX_DATAGRAM_BYTES)
                flow.received += len(data)
                self._flows.move_to_end((listener.fileno(), client))
                flow.last_used = time.monotonic()
                listener.sendto(data, client)  # conntrack restores the source address
            except BlockingIOError:
                return
            except OSError as error:
                flow.error = error_text(error)
                return

    def _close_flow(self, key: tuple[int, Any]) -> None:
        """Close a flow and report its log record."""
        flow = self._flows.pop(key)
        if flow.upstream is not None:
            asyncio.get_running_loop().remove_reader(flow.upstream)
            flow.upstream.close()
        seconds = time.monotonic() - flow.started
        self._report(
            ConnectionRecord(
                time=time.time() - seconds,
                direction="outbound",
                client=str(flow.client),
                process=None,
                pid=None,
                host=flow.host,
                server_name=None,
                address=None if flow.host else flow.destination.host,
                port=flow.destination.port,
                protocol="udp",
                sent=flow.sent,
                received=flow.received,
                seconds=seconds,
                allowed=flow.refusal_reason is None,
                refusal_reason=flow.refusal_reason,
                error=flow.error,
            )
        )


def _numeric_endpoint(endpoint: Endpoint) -> tuple[int, int]:
    _family, address = parse_address(endpoint.host)
    return address, endpoint.port
