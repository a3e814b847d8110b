"""UDP of a sandbox: one socket outside for each flow, by the same rules as for connections."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import OrderedDict
from typing import TYPE_CHECKING

from meshnet.kernel.conntrack import original_destination
from meshnet.kernel.netlink import NETFILTER, Netlink
from meshnet.model.cidr import format_address, parse_address
from meshnet.model.errors import MeshnetError
from meshnet.sandbox.names import is_reserved
from meshnet.sidecar.connector import NotAllowed
from meshnet.sidecar.origin import Endpoint, endpoint_from_sockaddr
from meshnet.sidecar.record import ConnectionRecord, error_text

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from meshnet.sandbox.gateway import Gateway

MOST_FLOWS = 4096
MOST_WAITING = 32
"""Datagrams that are kept while a host name is looked up, with at most as many bytes as the largest one."""

IDLE_SECONDS = 120.0
"""As long as conntrack remembers a flow with answers (nf_conntrack_udp_timeout_stream)."""

SURE_SECONDS = 25.0
"""Without answers it is 30 s (nf_conntrack_udp_timeout). Then datagrams of the same socket may be for another host."""

LARGEST = 65535
TURN = 64
"""Datagrams in a row before others have their turn."""


class Flow:
    """What one socket in the sandbox exchanges with one host. ``waiting`` is None as soon as the way out is known."""

    def __init__(self, client: Endpoint, destination: Endpoint) -> None:
        self.client, self.destination = client, destination
        self.upstream: socket.socket | None = None
        self.waiting: list[bytes] | None = []
        self.started = self.last_used = time.monotonic()
        self.sent = self.received = 0
        self.host: str | None = None
        self.rule: str | None = None
        self.error: str | None = None

    def has_room_for(self, data: bytes) -> bool:
        """Whether one more datagram may wait."""
        waiting = self.waiting or ()
        return len(waiting) < MOST_WAITING and sum(map(len, waiting), len(data)) <= LARGEST


class DatagramForwarder:
    """``connections`` is a netlink socket of the sandbox. ``report`` gets a record of each flow at its end."""

    def __init__(
        self, gateway: Gateway, connections: socket.socket, report: Callable[[ConnectionRecord], None]
    ) -> None:
        self._gateway = gateway
        self._netlink = Netlink(NETFILTER, "connections of the sandbox", connections)
        self._report = report
        self._flows: OrderedDict[tuple[int, Any], Flow] = OrderedDict()  # the longest unused first
        self._tasks: set[asyncio.Task[None]] = set()

    async def serve(self, sockets: list[socket.socket]) -> None:
        """Forward what arrives at these sockets until cancelled."""
        loop = asyncio.get_running_loop()
        for item in sockets:
            loop.add_reader(item, self._receive, item)
        try:
            while True:
                await asyncio.sleep(IDLE_SECONDS / 4)
                while self._flows and next(iter(self._flows.values())).last_used < time.monotonic() - IDLE_SECONDS:
                    self._end(next(iter(self._flows)))
        finally:
            for item in sockets:
                loop.remove_reader(item)
            for task in self._tasks:
                task.cancel()
            for key in list(self._flows):
                self._end(key)

    def _receive(self, source: socket.socket) -> None:
        for _ in range(TURN):
            try:
                data, client = source.recvfrom(LARGEST)
            except OSError:
                return
            flow = self._flow_of(source, client)
            if flow is None:
                continue
            self._flows.move_to_end((source.fileno(), client))
            flow.last_used = time.monotonic()
            if flow.upstream is not None:
                self._send(flow, data)
            elif flow.waiting is not None and flow.has_room_for(data):
                flow.waiting.append(data)

    def _flow_of(self, source: socket.socket, client: Any) -> Flow | None:
        """Return the flow of a datagram; None if it wasn't redirected but sent to this port."""
        key = (source.fileno(), client)
        flow = self._flows.get(key)
        if flow is not None and time.monotonic() - flow.last_used < SURE_SECONDS:
            return flow
        destination = self._destination(endpoint_from_sockaddr(source.getsockname()), endpoint_from_sockaddr(client))
        if flow is not None:
            if flow.destination == destination:
                return flow
            self._end(key)
        if destination is None:
            return None
        if len(self._flows) >= MOST_FLOWS:
            self._end(next(iter(self._flows)))
        flow = self._flows[key] = Flow(endpoint_from_sockaddr(client), destination)
        task = asyncio.create_task(self._open(flow, source, client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return flow

    def _destination(self, own: Endpoint, sender: Endpoint) -> Endpoint | None:
        try:
            found = original_destination(self._netlink, own.family, _numeric(own), _numeric(sender))
        except (OSError, MeshnetError):
            return None
        if found is None or found == _numeric(own):
            return None
        return Endpoint(format_address(own.family, found[0]), found[1])

    async def _open(self, flow: Flow, source: socket.socket, client: Any) -> None:
        """Open the way out, and send what has come meanwhile."""
        flow.host = self._gateway.names.name_of(flow.destination.host)
        upstream = None
        try:
            if flow.host is None and is_reserved(flow.destination.host):
                raise ConnectionRefusedError("no host has this address")
            host, port = flow.host or flow.destination.host, flow.destination.port
            address = (await self._gateway.allowed_addresses(host, port))[0]
            upstream = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
            upstream.setblocking(False)
            upstream.connect((address, port))
        except NotAllowed as refusal:
            flow.rule = refusal.rule
        except OSError as error:
            flow.error = error_text(error)
        waiting, flow.waiting = flow.waiting or [], None
        has_ended = self._flows.get((source.fileno(), client)) is not flow
        if has_ended or flow.rule is not None or flow.error is not None or upstream is None:
            if upstream is not None:
                upstream.close()
            return
        flow.upstream = upstream
        asyncio.get_running_loop().add_reader(upstream, self._answer, flow, source, client)
        for data in waiting:
            self._send(flow, data)

    def _send(self, flow: Flow, data: bytes) -> None:
        assert flow.upstream is not None
        try:
            flow.sent += flow.upstream.send(data)
        except OSError as error:  # the host is out of reach, or a buffer is full: datagrams may be lost
            flow.error = error_text(error)

    def _answer(self, flow: Flow, source: socket.socket, client: Any) -> None:
        assert flow.upstream is not None
        for _ in range(TURN):
            try:
                data = flow.upstream.recv(LARGEST)
                flow.received += len(data)
                flow.last_used = time.monotonic()
                source.sendto(data, client)  # conntrack gives it the source that the client expects
            except BlockingIOError:
                return
            except OSError as error:
                flow.error = error_text(error)
                return

    def _end(self, key: tuple[int, Any]) -> None:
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
                allowed=flow.rule is None,
                rule=flow.rule,
                error=flow.error,
            )
        )


def _numeric(endpoint: Endpoint) -> tuple[int, int]:
    return parse_address(endpoint.host)[1], endpoint.port
