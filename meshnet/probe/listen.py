"""Test listeners that take the place of the proxy and the application, and identify themselves in their replies.

A listener sends its name to every client. A client with a spoofed source address never completes the handshake, so each
listener can also be identified from its SYN-ACK alone, by a distinctive maximum segment size (MSS).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable

from meshnet.core.model.cidr import Family
from meshnet.core.model.errors import BusyError, ToolError
from meshnet.core.model.flow import Disposition
from meshnet.core.model.ports import Transport
from meshnet.core.model.spec import Spec
from meshnet.core.model.value import value

MSS_BY_LISTENER: dict[Disposition, int] = {
    "direct": 1111,
    "inbound-proxy": 1112,
    "outbound-proxy": 1113,
    "dns-proxy": 1114,
}
LISTENER_BY_MSS = {size: name for name, size in MSS_BY_LISTENER.items()}
IPV6_TRANSPARENT = 75  # linux/in6.h
IP_PKTINFO = 8  # linux/in.h
ADDRESS_FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
WILDCARD_ADDRESS = {4: "0.0.0.0", 6: "::"}  # noqa: S104 (only inside the pod's namespace, while the probes run)


@value
class ListenerConfig:
    """One test listener. ``name`` is its role, such as "inbound-proxy", or "direct" for the application."""

    name: Disposition
    family: Family
    transport: Transport
    port: int
    transparent: bool = False


def listener_configs(
    spec: Spec, family: Family, app_ports: Iterable[tuple[Transport, int]]
) -> tuple[ListenerConfig, ...]:
    """Return the listeners to open: one for each proxy port in the spec, and one for each of ``app_ports``."""
    configs: dict[tuple[Transport, int], ListenerConfig] = {}

    def add(name: Disposition, transport: Transport, port: int, transparent: bool = False) -> None:
        configs.setdefault((transport, port), ListenerConfig(name, family, transport, port, transparent))

    if spec.inbound.active or spec.inbound.redirects_own_pod_like_istio:
        for port in range(spec.inbound.port.first, spec.inbound.port.last + 1):
            add("inbound-proxy", "tcp", port, transparent=spec.inbound.mode == "tproxy")
    for port, _ in spec.inbound.udp_listeners:
        add("inbound-proxy", "udp", port, transparent=spec.inbound.mode == "tproxy")
    for transport, port in spec.outbound.listeners:
        add("outbound-proxy", transport, port, transparent=spec.outbound.mode == "tproxy")
    if spec.dns.capture != "off":
        add("dns-proxy", "tcp", spec.dns.port)
        add("dns-proxy", "udp", spec.dns.port)
    for transport, port in app_ports:
        add("direct", transport, port)  # traffic that arrives here has bypassed the proxy
    return tuple(configs.values())


def needs_relay_to_answer(config: ListenerConfig) -> bool:
    """Return whether a listener's own replies would come from the wrong port, so that arrival must count instead."""
    return config.transport == "udp" and (config.transparent or config.name == "inbound-proxy")


class Listeners:
    """Opens test listeners in the current namespace. Use it as a context manager to close them."""

    def __init__(self, configs: Iterable[ListenerConfig]) -> None:
        self.servers: dict[socket.socket, ListenerConfig] = {}
        self.accepted: list[socket.socket] = []
        try:
            for config in configs:
                self.servers[_open_listener(config)] = config
        except BaseException:
            self.close()
            raise

    def reply(self, server: socket.socket) -> None:
        """Accept a pending connection or datagram, and reply with the listener's name."""
        config = self.servers[server]
        try:
            if config.transport == "udp":
                _reply_to_datagram(server, config)
                return
            connection, _ = server.accept()
        except (BlockingIOError, ConnectionError):
            return  # the client reset the connection before it was accepted
        self.accepted.append(connection)
        connection.setblocking(False)
        try:
            connection.send(config.name.encode())
        except ConnectionError:
            return

    def close(self) -> None:
        for sock in (*self.accepted, *self.servers):
            sock.close()
        self.accepted.clear()
        self.servers.clear()

    def __enter__(self) -> Listeners:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _reply_to_datagram(server: socket.socket, config: ListenerConfig) -> None:
    """Receive a datagram and reply with the listener's name, from the address that the datagram was sent to.

    A wildcard socket would otherwise use the route's preferred source address. Conntrack would then not recognise the
    reply, and would not reverse the NAT.
    """
    _, ancillary, _, sender = server.recvmsg(2048, socket.CMSG_SPACE(32))
    level, pktinfo_type = (
        (socket.SOL_IP, IP_PKTINFO) if config.family == 4 else (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO)
    )
    pktinfo = next(
        (data for cmsg_level, cmsg_type, data in ancillary if (cmsg_level, cmsg_type) == (level, pktinfo_type)), b""
    )
    # Passing pktinfo to sendmsg sets the reply's source address. For IPv6, the received value works unchanged.
    if config.family == 4:  # struct in_pktinfo: interface index, source address, destination address (ip(7))
        local_address = pktinfo[8:12]
        pktinfo = struct.pack("=I4s4s", 0, local_address, b"")
    server.sendmsg([config.name.encode()], [(level, pktinfo_type, pktinfo)], 0, sender)


def _open_listener(config: ListenerConfig) -> socket.socket:
    """Open a listening socket. Raises BusyError if the port is in use, and ToolError on other failures."""
    socket_type = socket.SOCK_STREAM if config.transport == "tcp" else socket.SOCK_DGRAM
    server = socket.socket(ADDRESS_FAMILY[config.family], socket_type | socket.SOCK_NONBLOCK)
    try:
        if config.transport == "tcp":  # with UDP, this would take datagrams from a running server
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if config.family == 6:
            server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if config.transparent:
            make_transparent(server, config.family)
        if config.transport == "udp" and config.family == 4:
            server.setsockopt(socket.SOL_IP, IP_PKTINFO, 1)
        elif config.transport == "udp":
            server.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        if config.transport == "tcp":
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, MSS_BY_LISTENER[config.name])
        server.bind((WILDCARD_ADDRESS[config.family], config.port))
        if config.transport == "tcp":
            server.listen(64)
    except OSError as error:
        server.close()
        if error.errno == errno.EADDRINUSE:
            raise BusyError(
                f"cannot start a test listener: port {config.port}/{config.transport} is in use in the namespace",
                hint="run `meshnet verify` before the proxy and the application start",
            ) from error
        raise ToolError(f"cannot listen on port {config.port}/{config.transport}: {error.strerror}") from error
    return server


def make_transparent(sock: socket.socket, family: Family) -> None:
    """Allow a socket to use non-local addresses (IP_TRANSPARENT in ip(7)). Requires CAP_NET_ADMIN."""
    if family == 6:
        sock.setsockopt(socket.IPPROTO_IPV6, IPV6_TRANSPARENT, 1)
    else:
        sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
