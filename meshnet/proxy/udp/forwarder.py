"""Forward redirected UDP whose destination may be a name, with one outside port for each client socket."""

from __future__ import annotations

import socket

from meshnet.core.model.name_policy import SenderGroup
from meshnet.proxy.events.stream import Report
from meshnet.proxy.gateway import Gateway
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.udp.flows import Flow
from meshnet.proxy.udp.queueing import IDLE_TIMEOUT_SECONDS as IDLE_TIMEOUT_SECONDS
from meshnet.proxy.udp.queueing import MAX_PENDING_DATAGRAMS as MAX_PENDING_DATAGRAMS
from meshnet.proxy.udp.queueing import QueueingRelay as QueueingRelay
from meshnet.proxy.udp.relay import MAX_DATAGRAM_BYTES as MAX_DATAGRAM_BYTES
from meshnet.proxy.udp.routed import RoutedRelay
from meshnet.proxy.way_out import OWN_WAY, WayOut

MAX_FLOWS = 4096


class DatagramForwarder(RoutedRelay):
    """Forwards a sandbox's datagrams to their original destinations if its access rules allow it, and the replies back.

    ``conntrack_socket`` is a netlink socket opened inside the sandbox. ``report`` gets an event when a flow ends
    or is refused.
    """

    def __init__(self, gateway: Gateway, conntrack_socket: socket.socket, report: Report) -> None:
        super().__init__(gateway.router, MAX_FLOWS, conntrack_socket, report)
        self._sandbox = gateway.router
        self._rules = gateway.router.get_rules()

    def group(self, _flow: Flow, /) -> SenderGroup:
        return self._sandbox.get_rules().sender

    def before_reading(self) -> None:
        if (rules := self._sandbox.get_rules()) is not self._rules:
            self._rules = rules
            self.follow_policy()

    async def connect_flow(self, flow: Flow) -> None:
        route = self._sandbox.route_from(flow.client, flow.destination, "udp")
        route.describe(flow)
        route, addresses = await self._sandbox.resolve(route)
        self.ports.connect_directly(flow, Endpoint(addresses[0], flow.destination.port))
        self.note_route(flow, route._replace(host=addresses[0]))


def connect_datagrams(target: Endpoint, way: WayOut = OWN_WAY) -> socket.socket:
    sock = way.socket(socket.SOCK_DGRAM, target)
    try:
        sock.connect((target.host, target.port))
    except OSError:
        sock.close()
        raise
    return sock
