"""Copy datagrams between clients and the sockets that lead to their destinations."""

from __future__ import annotations

import abc
import asyncio
import errno
import select
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from meshnet.proxy.connection_log import error_text
from meshnet.proxy.events.stream import Report, as_stream
from meshnet.proxy.ledger import Direction, Ledger
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.udp.conntrack import Original, Timeouts
from meshnet.proxy.udp.flows import Flow, FlowTable, discard
from meshnet.proxy.udp.sockets import parse_destination, report_destinations, sender_from_listener

MAX_DATAGRAM_BYTES = 65535
ANCILLARY_BYTES = 64
BATCH_SIZE = 64
"""Maximum number of datagrams to read from one socket, and of sockets to serve, before the others get a turn."""

MAX_POLLS = 8
RECHECK_SECONDS = 0.5
"""After this long without a datagram, a flow's conntrack entry may have been deleted, or reused."""

SWEEP_SECONDS = 2.0
UNREACHABLE_ERRNOS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH)


class DatagramRelay(abc.ABC):
    """The flows of one direction. ``report`` gets an event when a flow ends or is refused.

    Like the TCP relay, it has its own epoll instance, because asyncio's callbacks are several times slower.
    """

    def __init__(
        self,
        direction: Direction,
        max_flows: int,
        ledger: Ledger,
        report: Report,
    ) -> None:
        self.direction: Direction = direction
        self.ledger = ledger
        self.table = FlowTable(max_flows)
        self.events = as_stream(report)
        self._timeouts = Timeouts()
        self._listeners: dict[int, socket.socket] = {}
        self._readers: dict[int, Callable[[float], None]] = {}
        self._buffer = memoryview(bytearray(MAX_DATAGRAM_BYTES))
        self._epoll: select.epoll

    @abc.abstractmethod
    def timeouts(self) -> Timeouts: ...

    @abc.abstractmethod
    def find_original(self, sender: Endpoint, local: Endpoint) -> Original | None:
        """Return a datagram's addresses before NAT, or None to ignore it. Raises OSError if that is unknown."""

    @abc.abstractmethod
    def open(self, flow: Flow) -> None:
        """Call ``attach``, now or later. Raise OSError to end the flow."""

    def is_tracked(self, flow: Flow) -> bool:
        """Return whether an answer would still match the client's conntrack entry."""
        return self.find_original(flow.sender, flow.local) == (flow.client, flow.destination)

    def before_reading(self) -> None:
        """Prepare for the datagrams that are waiting."""
        return

    def send_reviewed(self, flow: Flow, data: memoryview) -> int:
        """Send a datagram that arrived after ``flow.review_at``."""
        return flow.send(data)

    async def serve(self, sockets: Sequence[socket.socket]) -> None:
        """Relay the datagrams that arrive on ``sockets``, until cancelled."""
        loop = asyncio.get_running_loop()
        with select.epoll() as self._epoll:
            self.listen_on(sockets)
            loop.add_reader(self._epoll, self._handle_events)
            try:
                while True:
                    self.sweep(time.monotonic())
                    await asyncio.sleep(SWEEP_SECONDS)
            finally:
                loop.remove_reader(self._epoll)
                for flow in list(self.table.by_key.values()):
                    self.close(flow)

    def sweep(self, now: float) -> None:
        """Close what has been idle for too long."""
        self._timeouts = self.timeouts()
        for flow in [flow for flow in self.table.by_key.values() if flow.has_expired(now, self._timeouts)]:
            self._expire(flow)

    def listen_on(self, sockets: Sequence[socket.socket]) -> None:
        """Read from these listeners, and from no others. Call this while ``serve`` runs."""
        for fd in self._listeners:
            self._epoll.unregister(fd)
        self._listeners = {listener.fileno(): listener for listener in sockets}
        for listener in sockets:
            report_destinations(listener)
            self._epoll.register(listener, select.EPOLLIN)

    def attach(self, flow: Flow, upstream: socket.socket) -> None:
        """Give a flow its connected socket, which the relay closes."""
        flow.upstream = upstream
        flow.send = upstream.send
        flow.receive = upstream.recv_into
        self.watch(upstream, partial(self._forward_replies, flow))

    def watch(self, sock: socket.socket, read: Callable[[float], None]) -> None:
        """Call ``read`` with the time whenever the socket is readable."""
        self._readers[sock.fileno()] = read
        self._epoll.register(sock, select.EPOLLIN)

    def unwatch(self, sock: socket.socket) -> None:
        """Forget a socket that is about to be closed."""
        del self._readers[sock.fileno()]

    def is_open(self, flow: Flow) -> bool:
        return self.table.by_key.get(flow.key) is flow

    def close(self, flow: Flow) -> None:
        self.table.remove(flow)
        self.ledger.remove((flow.client, flow.destination), flow.upstream_flow)
        if flow.upstream is not None:
            self.unwatch(flow.upstream)
            flow.upstream.close()
        flow.send = flow.receive = flow.reply = discard  # they may refer to the flow
        self.report(flow)

    def report(self, flow: Flow) -> None:
        if not flow.is_published:
            flow.is_published = True
            self.ledger.finished[self.direction].add(flow.sent, flow.received)
            self.events.publish(flow)

    def admit(self, _flow: Flow, _data: memoryview, /) -> bool:
        """Return whether to open a flow. A refused one must not take another's place in the table."""
        return True

    def fail(self, flow: Flow, error: OSError) -> None:
        """Note a lost datagram. The flow stays, because the next one may get through."""
        flow.error = error_text(error)
        self.events.announce(flow)
        self.ledger.record_failure(f"{flow.client} -> {flow.destination}: {flow.error}")
        if self.direction == "inbound" and error.errno in UNREACHABLE_ERRNOS:
            self.ledger.outcomes.fail_to_reach(_target(flow), error)

    def evict(self, flow: Flow) -> None:
        self.ledger.evicted += 1
        self.close(flow)

    def _expire(self, flow: Flow) -> None:
        self.ledger.expired += 1
        self.close(flow)

    def _handle_events(self) -> None:
        for _ in range(MAX_POLLS):
            events = self._epoll.poll(0, BATCH_SIZE)
            if not events:
                return
            now = time.monotonic()
            self.before_reading()
            for fd, _mask in events:
                if read := self._readers.get(fd):
                    read(now)
                elif listener := self._listeners.get(fd):
                    self._forward_requests(listener, now)

    def _forward_requests(self, listener: socket.socket, now: float) -> None:
        buffer = self._buffer
        flows = self.table.by_key
        for _ in range(BATCH_SIZE):
            try:
                size, ancillary, _flags, sender = listener.recvmsg_into((buffer,), ANCILLARY_BYTES)
            except OSError:
                return
            if not ancillary:  # the kernel reports no destination for port 0
                continue
            key = (sender, ancillary[0][2])
            flow = flows.get(key)
            if flow is None or now >= flow.review_at:
                self._review(listener, key, buffer[:size], now)
                continue
            flow.last_used = now
            flow.queue.move_to_end(flow)
            try:
                flow.sent += flow.send(buffer[:size])
            except OSError as error:
                self.fail(flow, error)

    def _review(self, listener: socket.socket, key: tuple[Any, bytes], data: memoryview, now: float) -> None:
        """Forward a datagram whose flow is new, or due for a check."""
        flow = self.table.by_key.get(key)
        try:
            if flow is not None and now - flow.last_used >= RECHECK_SECONDS and not self._is_alive(flow, now):
                self._expire(flow)
                flow = None
            flow = flow or self._create(listener, key, data, now)
            if flow is None:
                return
            if flow.replies and not flow.is_established:
                self.table.establish(flow)
            flow.last_used = now
            flow.review_at = now + RECHECK_SECONDS
            flow.queue.move_to_end(flow)
            flow.sent += self.send_reviewed(flow, data)
        except OSError as error:
            if flow is None:
                self.ledger.record_failure(f"{endpoint_from_sockaddr(key[0])}: {error_text(error)}")
            else:
                self.fail(flow, error)

    def _is_alive(self, flow: Flow, now: float) -> bool:
        return not flow.has_expired(now, self._timeouts) and self.is_tracked(flow)

    def _create(self, listener: socket.socket, key: tuple[Any, bytes], data: memoryview, now: float) -> Flow | None:
        sender = endpoint_from_sockaddr(key[0])
        local = parse_destination(key[1])
        original = self.find_original(sender, local)
        if original is None:
            return None
        flow = Flow(self.direction, key, sender, local, original.source, original.destination, now, now)
        return self._start(listener, flow, data)

    def _start(self, listener: socket.socket, flow: Flow, data: memoryview) -> Flow | None:
        self.ledger.accepted[self.direction] += 1
        if self.events.log is not None and self.direction == "outbound":
            self.events.identify(flow)
        if not self.admit(flow, data):
            return None
        if evicted := self.table.flow_to_evict():
            self.evict(evicted)
        flow.reply = sender_from_listener(listener, flow.local, flow.sender)
        self.table.add(flow)
        self.ledger.add((flow.client, flow.destination))
        try:
            self.open(flow)
        except OSError as error:
            self.fail(flow, error)
            self.close(flow)
            return None
        return flow

    def _forward_replies(self, flow: Flow, now: float) -> None:
        if not self.takes_replies(flow, now):
            return
        buffer = self._buffer
        for _ in range(BATCH_SIZE):
            try:
                size = flow.receive(buffer)
            except BlockingIOError:
                return
            except OSError as error:  # an ICMP error, such as "port unreachable"
                self.fail(flow, error)
                return
            self.pass_reply(flow, buffer[:size], now)

    def takes_replies(self, flow: Flow, now: float) -> bool:
        """Return whether conntrack still knows a flow, and close it if not."""
        try:
            # Without its entry, an answer would leave from the wrong port, or start an entry in the wrong direction.
            if now - flow.last_used < RECHECK_SECONDS or self._is_alive(flow, now):
                return True
            self._expire(flow)
        except OSError as error:
            self.fail(flow, error)
            self.close(flow)
        return False

    def pass_reply(self, flow: Flow, data: memoryview, now: float) -> None:
        if (not flow.replies or flow.error) and self.direction == "inbound":
            self.ledger.outcomes.reach(_target(flow), now)
        if not flow.replies:
            flow.review_at = 0.0  # the client's next datagram establishes the flow
        flow.replies += 1
        flow.last_used = now
        flow.queue.move_to_end(flow)
        try:
            flow.received += flow.reply(data)
        except OSError as error:
            self.fail(flow, error)


def _target(flow: Flow) -> Endpoint:
    """Return the address that the proxy sends a flow's datagrams to."""
    return flow.upstream_flow[1] if flow.upstream_flow else flow.destination
