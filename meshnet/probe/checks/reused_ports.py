"""Connect to a TPROXY pod from ports that were in use before. ``passes/port_clash.py`` explains each case.

Test listeners play the proxy and the application, so neither may be running.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack

from meshnet.core.model.cidr import format_address
from meshnet.core.model.names import UPSTREAM_PORTS
from meshnet.probe.cases.clash import connect_as_proxy
from meshnet.probe.cases.flows import Probe
from meshnet.probe.listen import Listeners
from meshnet.probe.traffic import connections
from meshnet.probe.traffic.connections import ConnectionFault, close_in_order, exchange
from meshnet.probe.traffic.network import ProbeTestbed

HOP_LIMIT = {4: (socket.SOL_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
MIN_HOP_LIMIT = {4: (socket.SOL_IP, 21), 6: (socket.IPPROTO_IPV6, 73)}  # IP_MINTTL and IPV6_MINHOPCOUNT
REFUSAL_SECONDS = 0.02
"""On a veth pair, a refusal normally arrives before ``connect`` returns."""

Ends = tuple[socket.socket, socket.socket]
"""The client's and the server's socket."""


class PortUser:
    """Opens connections from one source port, as a client in the peer namespace and as the proxy in its name."""

    def __init__(
        self, testbed: ProbeTestbed, listeners: Listeners, probe: Probe, port: int, sockets: ExitStack
    ) -> None:
        self._testbed = testbed
        self._probe = probe
        self._sockets = sockets
        self.flow = probe.flow
        self.port = port
        self._listeners = {config.name: server for server, config in listeners.servers.items()}

    def connect(self) -> Ends:
        client = self._send_syn()
        return client, connections.accept(self._listeners["inbound-proxy"], client, self._sockets)

    def connect_as_proxy(self, port: int | None = None) -> Ends:
        with self._testbed.pod.entered():
            upstream = connect_as_proxy(self._testbed.spec, self._probe, self.port if port is None else port)
        self._sockets.callback(upstream.close)
        if upstream.error:
            raise OSError(upstream.error)
        return upstream.socket, connections.accept(self._listeners["direct"], upstream.socket, self._sockets)

    def stop_application(self) -> None:
        """Close the application's listener, which nftables would take for the socket of an older connection."""
        self._listeners["direct"].close()

    def leave_closed_connection(self) -> None:
        """Leave a connection of the proxy in conntrack, without its sockets."""
        upstream, application = self.connect_as_proxy()
        application.close()
        next(connections.readable(upstream), None)
        upstream.close()

    def require_no_refusal(self, *, is_lost: bool = False) -> None:
        """Send one SYN, which may go unanswered. If it ``is_lost``, the listener ignores it after the rules."""
        with self._send_syn(is_lost=is_lost) as client:
            if any(connections.readable(client, seconds=REFUSAL_SECONDS)):
                raise ConnectionFault("rejected")

    def _send_syn(self, *, is_lost: bool = False) -> socket.socket:
        family = self.flow.family
        client = connections.open_socket(self._testbed.peer, family, self._sockets)
        if is_lost:
            self._listeners["inbound-proxy"].setsockopt(*MIN_HOP_LIMIT[family], 2)
            client.setsockopt(*HOP_LIMIT[family], 1)
        source = format_address(family, self.flow.source)
        destination = format_address(family, self.flow.destination)
        connections.start_connecting(client, (source, self.port), (destination, self.flow.port))
        return client


def converse(user: PortUser) -> None:
    exchange(*user.connect())


def _move_proxy_port(user: PortUser) -> None:
    _, application = user.connect_as_proxy(UPSTREAM_PORTS[1] + user.port)
    if application.getpeername()[1] > UPSTREAM_PORTS[1]:
        raise ConnectionFault("the proxy keeps a port that clients use")


def _reuse_own_port(user: PortUser) -> None:
    client, proxy = user.connect()
    close_in_order(proxy, client)
    _, proxy = user.connect()
    if proxy.getsockname()[1] != user.flow.port:
        raise ConnectionFault("redirected")


def _outlast_proxy_connection(user: PortUser) -> None:
    upstream, application = user.connect_as_proxy()
    ends = user.connect()
    exchange(upstream, application)
    application.close()
    user.stop_application()
    exchange(*ends)


def _reuse_closed_port(user: PortUser) -> None:
    user.leave_closed_connection()
    client, proxy = user.connect()
    if proxy.getpeername()[1] != user.port:
        raise ConnectionFault("the client's port is changed")
    exchange(client, proxy)


def _repeat_syn(user: PortUser) -> None:
    user.leave_closed_connection()
    user.require_no_refusal(is_lost=True)
    user.require_no_refusal()


def _clash_after_reset(user: PortUser) -> None:
    user.leave_closed_connection()
    client, proxy = user.connect()
    proxy.close()
    next(connections.readable(client), None)
    client.close()
    user.connect_as_proxy()
    user.require_no_refusal()


CASES: dict[str, tuple[Callable[[PortUser], None], tuple[str, ...]]] = {
    "the proxy avoids the clients' ports": (_move_proxy_port, ("nat.post.clash.ports",)),
    "of the client's closed connection": (_reuse_own_port, ()),  # only iptables needs a rule for it
    "of a proxy's connection that then closes": (
        _outlast_proxy_connection,
        ("mangle.in.clash.mark", "mangle.in.clash.accept", "nat.in.clash.open", "mangle.in.tproxy.translated"),
    ),
    "of the proxy's closed connection": (_reuse_closed_port, ("nat.in.clash.closed",)),
    "a repeated SYN is not refused": (_repeat_syn, ("mangle.out.clash.refusal",)),
    "a SYN after a reset is not refused": (
        _clash_after_reset,
        ("mangle.in.clash.enter", "mangle.in.clash.stale", "mangle.in.tproxy.tag"),
    ),
}
"""For each probe's name, its steps and the ids of the rules without which they fail."""
