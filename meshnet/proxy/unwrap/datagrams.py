"""Unwrap UDP: remove the PROXY header from a datagram, and send the rest from the address that the header names.

For example, frp carries a player's datagrams to a game server on this host:

    client 203.0.113.7:5000 -> sender 127.0.0.1:41000 -> local 127.0.0.1:27016 -> destination 127.0.0.1:27015
           the player                 frp's socket             unwrap's listener              the application

1. ``_forward_requests`` reads a datagram, and checks that its sender is trusted. ``Framing`` returns its payload, and
   a ``Session`` that names the client.
2. ``_forward`` finds that client's ``Flow``. For a new one, ``open`` binds a transparent socket to 203.0.113.7:5000, so
   the application sees the player.
3. The application replies to 203.0.113.7:5000, and the rules deliver that to the same socket. ``_forward_replies``
   passes it to the sender, without a header.
"""

from __future__ import annotations

import functools
import random
import socket

from meshnet.core.kernel.netlink.client import ROUTE, Netlink
from meshnet.core.kernel.netlink.rtnetlink import source_address_for
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, reaches_wildcard_socket
from meshnet.core.model.errors import MeshnetError, NotAllowed
from meshnet.proxy.connection_log import error_text
from meshnet.proxy.events.event import Attempt
from meshnet.proxy.events.stream import Report, as_stream
from meshnet.proxy.ledger import Ledger
from meshnet.proxy.limited_log import LimitedLog
from meshnet.proxy.local_addresses import is_local
from meshnet.proxy.original_destination import Endpoint, endpoint_from_sockaddr
from meshnet.proxy.tcp.dial import MAX_BIND_ATTEMPTS
from meshnet.proxy.udp import sockets
from meshnet.proxy.udp.conntrack import Original, Timeouts, read_timeouts
from meshnet.proxy.udp.dial import Path, connect_from
from meshnet.proxy.udp.flows import Flow
from meshnet.proxy.udp.relay import ANCILLARY_BYTES, BATCH_SIZE, RECHECK_SECONDS, DatagramRelay
from meshnet.proxy.unwrap.addresses import CLIENT_PORTS, UNTRUSTED, Addresses
from meshnet.proxy.unwrap.framing import Framing, Session
from meshnet.proxy.unwrap.settings import to_endpoint
from meshnet.proxy.wire.proxy_header import V2_SIGNATURE, has_signature

ANY_SOURCE = Endpoint("", 0)
"""Lets the kernel choose the address and the port."""

_parse_destination = functools.lru_cache(maxsize=64)(sockets.parse_destination)


class UnwrapRelay(DatagramRelay):
    """Relays datagrams to the application from the address of the client that a sender reports.

    A flow belongs to its client, so it keeps its source port when the sender changes its socket.
    """

    def __init__(
        self,
        max_flows: int,
        addresses: Addresses,
        framing: Framing,
        report: Report,
        log: LimitedLog,
    ) -> None:
        super().__init__("inbound", max_flows, Ledger(), as_stream(report, log))
        self._addresses = addresses
        self._framing = framing
        self._log = log
        self._routes = Netlink(ROUTE, "routes")
        self._sockets = Netlink(SOCK_DIAG, "sockets")

    def timeouts(self) -> Timeouts:
        return read_timeouts()

    def find_original(self, sender: Endpoint, local: Endpoint) -> Original | None:
        """Return the addresses as they are, because no NAT leads to this listener."""
        return Original(sender, local)

    def is_tracked(self, flow: Flow) -> bool:
        """Return whether the flow still leads to the right address of the application.

        An application that has not answered may have started since, on other addresses than ``open`` assumed.
        """
        if flow.replies or flow.upstream_flow is None:
            return True
        if flow.destination != self._addresses.target(flow.client, flow.local.port):
            return False
        source, target = flow.upstream_flow
        replying_address = self._replying_address(source, flow.destination)
        if replying_address is None:
            # ``open`` doesn't warn, because some applications reply from the address that they were asked on.
            text = f"the application has not replied to {source.host}, and has no route to it"
            self._log.warn("route", f"{text}; bind it to {target.host}")
            return target == flow.destination
        return target == replying_address

    def _forward_requests(self, listener: socket.socket, now: float) -> None:
        """Read a batch of datagrams from senders, and forward or refuse each."""
        for _ in range(BATCH_SIZE):
            try:
                size, ancillary, _flags, sockaddr = listener.recvmsg_into((self._buffer,), ANCILLARY_BYTES)
            except OSError:
                return
            if not ancillary:  # the kernel reports no destination for port 0
                continue
            _level, _type, packed_destination = ancillary[0]
            sender = endpoint_from_sockaddr(sockaddr)
            local = _parse_destination(packed_destination)
            datagram = self._buffer[:size]
            if not self._addresses.is_trusted(sender.host):
                self._refuse(sender, local, datagram, UNTRUSTED, is_trusted=False)
                continue
            try:
                session, payload = self._framing.read((sender, local), datagram, now)
            except NotAllowed as refusal:
                self._refuse(sender, local, datagram, refusal.rule, is_trusted=True)
                continue
            self.ledger.outcomes.accept_header(now)
            self._forward(listener, sender, local, session, payload, now)

    def _refuse(
        self, sender: Endpoint, local: Endpoint, datagram: memoryview, reason: str, *, is_trusted: bool
    ) -> None:
        """Count and log a dropped datagram. A stranger's counts against the proxy's health only if it has a header."""
        self.ledger.headers_refused += 1
        if is_trusted or has_signature(bytes(datagram[: len(V2_SIGNATURE)])):
            self.ledger.outcomes.refuse_header(sender, reason, is_trusted=is_trusted)
        event = Attempt(kind="connection", protocol="udp", client=sender, destination=local, refusal_reason=reason)
        event.direction = "inbound"
        self.events.publish(event)

    def _forward(
        self,
        listener: socket.socket,
        sender: Endpoint,
        local: Endpoint,
        session: Session,
        payload: memoryview,
        now: float,
    ) -> None:
        """Send a payload to the application on its client's flow, and start that flow if there is none."""
        # A plain tuple, because this runs for every datagram.
        key = (session.client, session.dialled, local.port)
        flow = self.table.by_key.get(key)
        try:
            if flow is not None and now >= flow.review_at:
                flow = self._check(flow, now)
            if flow is None:
                new_flow = Flow(
                    direction="inbound",
                    key=key,
                    sender=sender,
                    local=local,
                    client=session.client,
                    destination=self._addresses.target(session.client, local.port),
                    started=now,
                    last_used=now,
                    review_at=now + RECHECK_SECONDS,
                )
                flow = self._start(listener, new_flow, payload)
                if flow is None:
                    return
            elif sender != flow.sender or local != flow.local:
                # The sender has moved the client to another socket, so the replies must follow.
                flow.sender = sender
                flow.local = local
                flow.reply = sockets.sender_from_listener(listener, local, sender)
            flow.last_used = now
            flow.queue.move_to_end(flow)
            flow.sent += flow.send(payload)
        except OSError as error:
            assert flow is not None
            self.fail(flow, error)

    def _check(self, flow: Flow, now: float) -> Flow | None:
        """Return a flow that is due for its check, or close it and return None if it has expired."""
        if not self._is_alive(flow, now):
            self._expire(flow)
            return None
        if flow.replies and not flow.is_established:
            self.table.establish(flow)
        flow.review_at = now + RECHECK_SECONDS
        return flow

    def _forward_replies(self, flow: Flow, now: float) -> None:
        super()._forward_replies(flow, now)
        if session := self._framing.sessions.get((flow.sender, flow.local)):  # a reply keeps frp's socket open too
            session.last_used = max(session.last_used, flow.last_used)

    def open(self, flow: Flow) -> None:
        """Connect a socket to the application, from the client's address if possible. Raises OSError."""
        source = self._addresses.source(flow.client, flow.destination)
        if source is None:
            path = Path(source=ANY_SOURCE, target=flow.destination)
            ports = [ANY_SOURCE.port]
        else:
            target = self._replying_address(source, flow.destination) or flow.destination
            path = Path(source=source, target=target, is_transparent=True)
            ports = _source_ports(source)
        if flow.client == flow.sender:
            advice = "that is normal for a health check; for a UDP client, send version 2"
            self._log.warn("no client", f"a header from {flow.sender} names no client; {advice}")
        usable_ports = (port for port in ports if port != path.target.port)
        upstream = connect_from(path, usable_ports, mark=None)
        bound_source = endpoint_from_sockaddr(upstream.getsockname())
        flow.upstream_flow = (bound_source, path.target)
        self.attach(flow, upstream)

    def _replying_address(self, source: Endpoint, target: Endpoint) -> Endpoint | None:
        """Return the address from which the application will reply to ``source``, or None if it has no route there.

        An application on 0.0.0.0 replies from the address of its route to the client, such as 192.0.2.1, even if the
        request went to 127.0.0.1. That reply would match no flow, and leave this host. So requests go to 192.0.2.1.
        """
        if source.is_loopback or not is_local(target.host):
            return target
        try:
            if not reaches_wildcard_socket(self._sockets, target.family, target.packed, target.port):
                return target
            address = source_address_for(self._routes, source.family, int.from_bytes(source.packed))
        except MeshnetError as error:
            raise OSError(error.message) from error
        if address is None:
            return None
        replying_address = to_endpoint(source.family, address, target.port)
        is_link_local = replying_address.host.startswith("fe80:")
        return target if is_link_local else replying_address

    def evict(self, flow: Flow) -> None:
        self._log.warn("evicted", f"closed the flow from {flow.client} at the limit (--max-connections)")
        super().evict(flow)

    def fail(self, flow: Flow, error: OSError) -> None:
        self._log.warn("lost", f"lost a datagram between {flow.client} and {flow.destination}: {error_text(error)}")
        super().fail(flow, error)


def _source_ports(client: Endpoint) -> list[int]:
    """Return the source ports to try for a client: its own, and then random ones."""
    random_ports = random.choices(CLIENT_PORTS, k=MAX_BIND_ATTEMPTS)  # noqa: S311
    if client.port and not is_local(client.host):  # on this host's address, a service may need the port
        return [client.port, *random_ports]
    return random_ports
