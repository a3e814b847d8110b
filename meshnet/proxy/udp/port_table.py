"""Give each client socket its outside port, and share the open files for these ports fairly between clients."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import partial

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.proxy_address import ProxyAddress
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.udp.flows import ByClient, Flow
from meshnet.proxy.udp.outside_port import DirectPort, OutsidePort, Peer, SocksPort, direct_peer
from meshnet.proxy.udp.relay import BATCH_SIZE, MAX_DATAGRAM_BYTES, DatagramRelay
from meshnet.proxy.upstream.socks_datagrams import open_relay
from meshnet.proxy.way_out import OWN_WAY, WayOut

KEEP_SECONDS = 120.0
"""How long a silent client keeps its port, if no other needs the file (RFC 4787 section 4.3)."""

BUSY_SECONDS = 30.0
EVICTION_CANDIDATES = 16


class ShareUsed(NotAllowed):
    """The client has its share of the ports, and all are busy."""


class PortTable:
    """The outside ports of ``relay``, which take at most ``max_files``.

    ``on_error`` gets a peer's ICMP errors, and ``on_limit`` each client that loses a port or is refused one.
    """

    def __init__(
        self,
        relay: DatagramRelay,
        max_files: int,
        on_error: Callable[[Flow, OSError], None],
        on_limit: Callable[[Endpoint], None],
    ) -> None:
        self._relay = relay
        self._on_error = on_error
        self._on_limit = on_limit
        self._free_files = self._max_files = max(max_files, SocksPort.files)
        self._shared: dict[Hashable, OutsidePort] = {}
        self._by_flow: dict[Flow, tuple[OutsidePort, Peer]] = {}
        self._by_client: ByClient[OutsidePort] = ByClient()
        self._unused: OrderedDict[OutsidePort, None] = OrderedDict()
        self._buffer = memoryview(bytearray(MAX_DATAGRAM_BYTES))

    def occupancy(self) -> tuple[int, int]:
        """Return the number of open files, and its limit."""
        return self._max_files - self._free_files, self._max_files

    def connect_directly(self, flow: Flow, target: Endpoint, way: WayOut = OWN_WAY) -> None:
        """Send a flow to ``target`` from its client's port. Raises OSError or NotAllowed."""
        host, _, scope = target.host.partition("%")
        target = Endpoint(host, target.port, int(scope or target.scope))
        key = (flow.client, way.route_key(socket.SOCK_DGRAM, target), target.scope)
        peer = direct_peer(target)
        port = self._shared.get(key)
        if port is None or not port.can_tell_apart(peer):
            self._make_room(flow, DirectPort.files)
            port = DirectPort(key, flow, way.socket(socket.SOCK_DGRAM, target), self._on_error, target.scope)
            self._relay.watch(port.sockets[0], partial(self._forward_replies, port))
            self._add(port)
        self._join(port, peer, flow)
        flow.send = port.sender(peer)

    async def connect_through(
        self, flow: Flow, proxy: ProxyAddress, peer: Peer, timeout: float, way: WayOut = OWN_WAY
    ) -> None:
        """Send a flow to ``peer`` through its client's association. Raises NotAllowed, or like ``open_relay``."""
        key = (flow.client, proxy, way)
        port = self._shared.get(key)
        if not isinstance(port, SocksPort) or not port.can_tell_apart(peer):
            self._make_room(flow, SocksPort.files)
            port = SocksPort(key, flow)
            port.opening = asyncio.create_task(self._associate(port, proxy, timeout, way))
            self._add(port)
        self._join(port, peer, flow)
        try:
            await asyncio.shield(port.opening)
        except BaseException:
            self.release(flow)
            raise
        flow.send = port.sender(peer)

    async def _associate(self, port: SocksPort, proxy: ProxyAddress, timeout: float, way: WayOut) -> None:
        port.sockets = datagrams, control = await open_relay(proxy, timeout, way)
        self._relay.watch(datagrams, partial(self._forward_replies, port))
        self._relay.watch(control, lambda _now: self._close(port))  # the proxy has ended the association

    def port_of(self, flow: Flow) -> OutsidePort | None:
        return self._by_flow[flow][0] if flow in self._by_flow else None

    def discard(self, flow: Flow) -> None:
        """Close a flow's port with all of its flows."""
        if port := self.port_of(flow):
            self._close(port)

    def release(self, flow: Flow, *, keeps_port: bool = True) -> None:
        """Stop taking a flow's replies. With ``keeps_port``, its client may get the same port again."""
        if flow not in self._by_flow:
            return
        port, peer = self._by_flow.pop(flow)
        port.remove(peer)
        if port.flows:
            return
        # Without a reply, the client can't have learnt its outside address.
        if keeps_port and port.replies and self._shared.get(port.key) is port:
            self._unused[port] = None
        else:
            self._close(port)

    def expire(self, now: float) -> None:
        for port in [port for port in self._unused if now - port.last_used >= KEEP_SECONDS]:
            self._close(port)

    def _add(self, port: OutsidePort) -> None:
        self._shared.setdefault(port.key, port)
        self._by_client.add(port)
        self._free_files -= port.files

    def _join(self, port: OutsidePort, peer: Peer, flow: Flow) -> None:
        port.add(peer, flow)
        self._by_flow[flow] = port, peer
        self._unused.pop(port, None)

    def _close(self, port: OutsidePort) -> None:
        if self._shared.get(port.key) is port:
            del self._shared[port.key]
        self._unused.pop(port, None)
        self._by_client.remove(port)
        self._free_files += port.files
        for flow in port.flows.values():
            del self._by_flow[flow]
            self._relay.close(flow)
        for sock in port.sockets:
            self._relay.unwatch(sock)
        port.close()

    def _make_room(self, flow: Flow, files: int) -> None:
        while self._free_files < files:
            self._close(next(iter(self._unused), None) or self._port_to_evict(flow))

    def _port_to_evict(self, flow: Flow) -> OutsidePort:
        """Return a port of the client that has the most. A busy one goes only to a client that has fewer."""
        now = time.monotonic()
        for _ in range(EVICTION_CANDIDATES):
            port = self._by_client.oldest_of_largest_client()
            is_busy = port.replies > 1 and now - port.last_used < BUSY_SECONDS
            if not is_busy:
                break
            port.queue.move_to_end(port)
        if is_busy and len(port.queue) <= self._by_client.count_of(flow) + 1:
            self._on_limit(flow.client)
            raise ShareUsed("the client has its share of the UDP ports")
        self._on_limit(port.client)
        return port

    def _forward_replies(self, port: OutsidePort, now: float) -> None:
        for _ in range(BATCH_SIZE):
            try:
                flow, data = port.receive(self._buffer)
            except BlockingIOError:
                return
            except OSError as error:
                for flow in port.flows.values():
                    self._relay.fail(flow, error)
                return
            if flow is None:
                continue
            if not self._relay.takes_replies(flow, now):
                return  # the port may have closed with the flow
            port.replies += 1
            port.last_used = now
            self._relay.pass_reply(flow, data, now)
