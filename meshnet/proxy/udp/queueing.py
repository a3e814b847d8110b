"""Connect each redirected UDP flow while its datagrams wait, and try again if that was refused or failed."""

from __future__ import annotations

import abc
import asyncio
import math
import select
import socket
import time
from collections.abc import Sequence

from meshnet.proxy.events.stream import Report
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.connector import NotAllowed
from meshnet.proxy.udp.conntrack import Conntrack, Original, Timeouts
from meshnet.proxy.udp.flows import Flow, Send, discard
from meshnet.proxy.udp.port_table import PortTable, ShareUsed
from meshnet.proxy.udp.relay import MAX_DATAGRAM_BYTES, DatagramRelay

MAX_PENDING_DATAGRAMS = 256
"""Queue length during a name lookup. The queue's total size is also limited, to ``MAX_DATAGRAM_BYTES``."""

IDLE_TIMEOUT_SECONDS = 120.0
"""Matches the conntrack timeout for flows that have had replies (nf_conntrack_udp_timeout_stream)."""


class QueueingRelay(DatagramRelay):
    """Relays redirected datagrams, and queues those of a new flow until ``connect_flow`` has finished.

    ``conntrack_socket`` is a netlink socket in the clients' namespace, or None for the current one. ``max_files``
    limits the sockets of the outside ports, by default to one for each flow.
    """

    def __init__(
        self,
        max_flows: int,
        conntrack_socket: socket.socket | None,
        report: Report,
        max_files: int | None = None,
    ) -> None:
        super().__init__("outbound", max_flows, Ledger(), report)
        self._conntrack = Conntrack(conntrack_socket)
        self._tasks: dict[Flow, asyncio.Task[None]] = {}
        self.ports = PortTable(self, max_files or max_flows, self._pass_error, self.note_limit)

    @abc.abstractmethod
    async def connect_flow(self, flow: Flow) -> None:
        """Give the flow to ``ports``. This is cancelled if the flow closes. Raises NotAllowed or OSError."""

    def refuse(self, _flow: Flow, /) -> Send:
        """Return what to do with the datagrams of a flow that has no upstream socket."""
        return discard

    def note_limit(self, _client: Endpoint, /) -> None:
        """Report that a client has reached its share of the flows or ports."""

    def fail(self, flow: Flow, error: OSError) -> None:
        super().fail(flow, error)
        port = self.ports.port_of(flow)
        if port is not None and error.errno in port.fatal_errnos:  # not now, because the caller may be reading it
            asyncio.get_running_loop().call_soon(self.ports.discard, flow)

    def send_reviewed(self, flow: Flow, data: memoryview) -> int:
        if flow.is_stopped and flow not in self._tasks:  # the outage may be over, or the rules may have changed
            self.open(flow)
        return flow.send(data)

    def _pass_error(self, flow: Flow, error: OSError) -> None:
        self.fail(flow, error)
        if isinstance(error, ConnectionRefusedError):
            self.refuse(flow)(memoryview(b""))

    async def serve(self, sockets: Sequence[socket.socket]) -> None:
        try:
            await super().serve(sockets)
        finally:
            self.ports.expire(math.inf)

    def sweep(self, now: float) -> None:
        super().sweep(now)
        self.ports.expire(now)

    def evict(self, flow: Flow) -> None:
        self.note_limit(flow.client)
        super().evict(flow)

    def close(self, flow: Flow) -> None:
        if task := self._tasks.pop(flow, None):
            task.cancel()
        self.ports.release(flow)
        super().close(flow)

    def has_unsent(self, sockets: list[socket.socket]) -> bool:
        """Return whether datagrams are waiting in ``sockets``, or for a name lookup."""
        poll = select.poll()
        for listener in sockets:
            poll.register(listener, select.POLLIN)
        return bool(self._tasks or poll.poll(0))

    def timeouts(self) -> Timeouts:
        return Timeouts(IDLE_TIMEOUT_SECONDS, IDLE_TIMEOUT_SECONDS)

    def find_original(self, sender: Endpoint, local: Endpoint) -> Original | None:
        original = self._conntrack.find(local, sender)
        return None if original is None or original.destination == local else original

    def open(self, flow: Flow) -> None:
        pending: list[bytes] = []

        def enqueue(data: memoryview) -> int:
            if len(pending) < MAX_PENDING_DATAGRAMS and sum(map(len, pending)) + len(data) <= MAX_DATAGRAM_BYTES:
                pending.append(bytes(data))
            return 0

        flow.send = enqueue
        self._tasks[flow] = asyncio.create_task(self._open_upstream(flow, pending))

    async def _open_upstream(self, flow: Flow, pending: list[bytes]) -> None:
        """Connect the flow and send the queued datagrams. A refused flow stays, so that it is logged only once."""
        try:
            await self.connect_flow(flow)
        except ShareUsed as refusal:
            flow.refusal_reason = refusal.rule
            self.refuse(flow)(memoryview(b""))
            self.close(flow)  # the client's next datagram may find room
        except NotAllowed as refusal:
            flow.refusal_reason = refusal.rule
            flow.rejected_by = refusal.label
            flow.error = None
            flow.send = self.refuse(flow)
            flow.is_stopped = True
            if flow.uid is None and not flow.is_published:
                self.events.identify(flow)
            self.report(flow)
        except OSError as error:
            self.fail(flow, error)
            flow.send = self.refuse(flow)
            flow.refusal_reason = None
            flow.is_stopped = True
        else:
            if flow.is_stopped:  # the time without a connection gets a record of its own
                self.report(flow)
                flow.refusal_reason = None
                flow.error = None
                flow.is_stopped = False
                flow.started = time.monotonic()
                flow.is_published = False
                flow.rejected_by = ""
            self.events.announce(flow)
        finally:
            self._tasks.pop(flow, None)
        for data in pending:
            try:
                flow.sent += flow.send(memoryview(data))
            except OSError as error:
                self.fail(flow, error)
