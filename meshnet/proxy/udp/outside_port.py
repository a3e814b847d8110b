"""One port on the outside, which carries the datagrams between a client's socket and all of its peers.

A call or a game learns its address from one server and gives it to other peers, so all must see the same one
(RFC 4787 section 4.1). As behind Linux's NAT, only a peer that the client has sent to gets through.

If two names have the same address and port, the proxy uses a separate outside port for each, to tell their replies
apart.

For UDP through SOCKS, meshnet looks a name up through the upstream, and sends to its address. If that fails, the
upstream gets the name, and meshnet can match replies only by the server's port. Names with the same server port then
get separate outside ports.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import errno
import os
import socket
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.udp.flows import Flow, Send
from meshnet.proxy.wire import socks

RECEIVE_ERRORS = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""IP_RECVERR and IPV6_RECVERR. Without them, a socket that isn't connected gets no ICMP errors."""

KEEPALIVE_SECONDS = 2
KEEPALIVE_COUNT = 30
ERROR_BYTES = 128
MAX_ERRORS = 64
SEND_ATTEMPTS = 3

Peer = tuple[str, int]
"""An IP address or a name, and a port."""


class OutsidePort(abc.ABC):
    """A port that carries the datagrams between one client socket and all of its peers.

    ``flows`` has the client's flow for each peer. ``sockets`` starts with the one that carries the datagrams.
    """

    files = 1
    fatal_errnos: tuple[int, ...] = (errno.ENODEV, errno.ENXIO)
    """The socket can never send again: it is bound to an interface that is gone."""

    queue: OrderedDict[Any, None]

    def __init__(self, key: Hashable, first: Flow) -> None:
        self.key = key
        self.client = first.client
        self.direction = first.direction
        self.flows: dict[Peer, Flow] = {}
        self.sockets: tuple[socket.socket, ...] = ()
        self.last_used = first.last_used
        self.replies = 0

    def can_tell_apart(self, peer: Peer) -> bool:
        """Return whether a new peer's replies would differ from the others'. Two names may share an address."""
        return peer not in self.flows

    def add(self, peer: Peer, flow: Flow) -> None:
        self.flows[peer] = flow

    def remove(self, peer: Peer) -> None:
        self.last_used = max(self.last_used, self.flows.pop(peer).last_used)

    @abc.abstractmethod
    def sender(self, peer: Peer) -> Send:
        """Return a function that sends a datagram to ``peer``."""

    @abc.abstractmethod
    def receive(self, buffer: memoryview) -> tuple[Flow | None, memoryview]:
        """Read a datagram, and return its flow, if it has one, and its payload. Raises OSError."""

    def watch_closely(self) -> None:
        """Make sure that the port notices if it has become useless. Its peers have stopped answering."""
        return

    def close(self) -> None:
        for sock in self.sockets:
            sock.close()


class DirectPort(OutsidePort):
    """A socket of this host. ``on_error`` gets each ICMP error with the flow that caused it."""

    def __init__(
        self, key: Hashable, first: Flow, sock: socket.socket, on_error: Callable[[Flow, OSError], None], scope: int
    ) -> None:
        super().__init__(key, first)
        self.sockets = (sock,)
        self._on_error = on_error
        self._scope = scope
        sock.setsockopt(*RECEIVE_ERRORS[sock.family], 1)

    def sender(self, peer: Peer) -> Send:
        sock = self.sockets[0]
        address = Endpoint(*peer, self._scope).sockaddr

        def send(data: memoryview) -> int:
            for _ in range(SEND_ATTEMPTS - 1):
                try:
                    return sock.sendto(data, address)
                except OSError:  # an ICMP error fails the next call, whichever peer that is for
                    self._read_errors()
            return sock.sendto(data, address)

        return send

    def receive(self, buffer: memoryview) -> tuple[Flow | None, memoryview]:
        try:
            size, source = self.sockets[0].recvfrom_into(buffer)
        except OSError:
            self._read_errors()
            raise BlockingIOError from None
        return self.flows.get(source[:2]), buffer[:size]

    def _read_errors(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(MAX_ERRORS):
                _, ancillary, _, peer = self.sockets[0].recvmsg(0, ERROR_BYTES, socket.MSG_ERRQUEUE)
                if peer and (flow := self.flows.get(peer[:2])):
                    code = int.from_bytes(ancillary[0][2][:4], sys.byteorder)  # struct sock_extended_err
                    self._on_error(flow, OSError(code, os.strerror(code)))


@dataclass(slots=True)
class _NamedPeer:
    """A peer that a flow addresses by name.

    ``address`` gave the last reply, and ``sent`` is how much the flow had sent by then.
    """

    flow: Flow
    address: str | None = None
    sent: int = -1


class SocksPort(OutsidePort):
    """An association with a SOCKS proxy. ``opening`` sets ``sockets``, of which the second is the control connection.

    Most proxies label a reply with an address even if the request had a name. Such a reply is known only by its port
    number, so a name shares that number only with addresses that are known to differ from its own.
    """

    files = 2
    fatal_errnos = (*OutsidePort.fatal_errnos, errno.EINVAL, errno.EADDRNOTAVAIL, errno.ENETUNREACH)
    """This socket is connected, so it also keeps a source address that is gone."""

    opening: asyncio.Task[None]

    def __init__(self, key: Hashable, first: Flow) -> None:
        super().__init__(key, first)
        self._named: dict[int, _NamedPeer] = {}
        self._peer_counts: Counter[int] = Counter()

    def can_tell_apart(self, peer: Peer) -> bool:
        host, port = peer
        if socks.is_name(host):
            return port not in self._peer_counts
        named = self._named.get(port)
        return peer not in self.flows and (named is None or named.address not in (None, host))

    def add(self, peer: Peer, flow: Flow) -> None:
        super().add(peer, flow)
        host, port = peer
        self._peer_counts[port] += 1
        if socks.is_name(host):
            self._named[port] = _NamedPeer(flow)

    def remove(self, peer: Peer) -> None:
        super().remove(peer)
        host, port = peer
        self._peer_counts[port] -= 1
        if not self._peer_counts[port]:
            del self._peer_counts[port]
        if socks.is_name(host):
            del self._named[port]

    def sender(self, peer: Peer) -> Send:
        sock = self.sockets[0]
        header = socks.datagram_header(*peer)
        return lambda data: sock.sendmsg((header, data)) - len(header)

    def receive(self, buffer: memoryview) -> tuple[Flow | None, memoryview]:
        datagram = buffer[: self.sockets[0].recv_into(buffer)]
        start = socks.datagram_header_size(datagram)
        if start is None:
            return None, datagram
        return self._find_flow(socks.datagram_source(bytes(datagram[:start]))), datagram[start:]

    def _find_flow(self, source: Peer) -> Flow | None:
        host, port = source
        flow = self.flows.get(source)
        named = self._named.get(port)
        if not port and len(self.flows) == 1:  # the proxy doesn't label its replies
            return next(iter(self.flows.values()))
        if named is None or flow not in (None, named.flow):
            return flow
        # The proxy may look the name up again, so the answer to a new request may come from another address.
        if host != named.address and named.flow.sent == named.sent:
            return flow
        named.address = host
        named.sent = named.flow.sent
        return named.flow

    def watch_closely(self) -> None:
        """A proxy whose host has restarted sends no FIN. It resets the control connection only if that sends."""
        for control in self.sockets[1:]:
            control.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            control.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
            control.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_COUNT)
            control.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)

    def close(self) -> None:
        self.opening.cancel()
        super().close()


def direct_peer(target: Endpoint) -> Peer:
    """Return a peer in the form in which the kernel reports the source of its replies."""
    return socket.inet_ntop(target.address_family, target.packed), target.port
