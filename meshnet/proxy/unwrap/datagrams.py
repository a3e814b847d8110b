"""Unwrap UDP: give each client that a sender reports a socket with its address."""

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
from meshnet.proxy.unwrap.framing import Framing, Link, Session
from meshnet.proxy.unwrap.settings import to_endpoint
from meshnet.proxy.wire.proxy_header import V2_SIGNATURE, has_signature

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
        return Original(sender, local)

    def is_tracked(self, flow: Flow) -> bool:
        """An application that has not answered may have started since, on other addresses than was assumed."""
        if flow.replies or flow.upstream_flow is None:
            return True
        source, target = flow.upstream_flow
        if flow.destination != self._addresses.target(flow.client, flow.local.port):
            return False
        replying = self._replying_address(source, flow.destination)
        if replying is None:  # only now, because some applications reply from the address that they were asked on
            text = f"the application has not replied to {source.host}, and has no route to it"
            self._log.warn("route", f"{text}; bind it to {target.host}")
        return target == (replying or flow.destination)

    def _forward_requests(self, listener: socket.socket, now: float) -> None:
        for _ in range(BATCH_SIZE):
            try:
                size, ancillary, _flags, sockaddr = listener.recvmsg_into((self._buffer,), ANCILLARY_BYTES)
            except OSError:
                return
            if not ancillary:  # the kernel reports no destination for port 0
                continue
            link = sender, _ = endpoint_from_sockaddr(sockaddr), _parse_destination(ancillary[0][2])
            is_trusted = self._addresses.is_trusted(sender.host)
            try:
                if not is_trusted:
                    raise NotAllowed(UNTRUSTED)
                session, payload = self._framing.read(link, self._buffer[:size], now)
            except NotAllowed as refusal:
                self.ledger.headers_refused += 1
                if is_trusted or has_signature(bytes(self._buffer[: min(size, len(V2_SIGNATURE))])):
                    self.ledger.outcomes.refuse_header(sender, refusal.rule, is_trusted=is_trusted)
                event = Attempt("connection", "udp", *link, refusal_reason=refusal.rule)
                event.direction = "inbound"
                self.events.publish(event)
            else:
                self.ledger.outcomes.accept_header(now)
                self._forward(listener, link, session, payload, now)

    def _forward(self, listener: socket.socket, link: Link, session: Session, data: memoryview, now: float) -> None:
        key = session.client, session.dialled, link[1].port
        flow = self.table.by_key.get(key)
        try:
            if flow is not None and now >= flow.review_at:
                flow = self._check(flow, now)
            if flow is None:
                target = self._addresses.target(session.client, link[1].port)
                new = Flow("inbound", key, *link, session.client, target, now, now, review_at=now + RECHECK_SECONDS)
                if (flow := self._start(listener, new, data)) is None:
                    return
            elif link != (flow.sender, flow.local):
                flow.sender, flow.local = link
                flow.reply = sockets.sender_from_listener(listener, flow.local, flow.sender)
            flow.last_used = now
            flow.queue.move_to_end(flow)
            flow.sent += flow.send(data)
        except OSError as error:
            assert flow is not None
            self.fail(flow, error)

    def _check(self, flow: Flow, now: float) -> Flow | None:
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
        source = self._addresses.source(flow.client, flow.destination)
        if source is None:
            path = Path(Endpoint("", 0), flow.destination)
            ports = [0]
        else:
            target = self._replying_address(source, flow.destination) or flow.destination
            path = Path(source, target, is_transparent=True)
            ports = random.choices(CLIENT_PORTS, k=MAX_BIND_ATTEMPTS)  # noqa: S311
            if source.port and not is_local(source.host):  # a local port is a service's to take
                ports.insert(0, source.port)
        if flow.client == flow.sender:
            advice = "that is normal for a health check; for a UDP client, send version 2"
            self._log.warn("no client", f"a header from {flow.sender} names no client; {advice}")
        upstream = connect_from(path, (port for port in ports if port != path.target.port), None)
        flow.upstream_flow = (endpoint_from_sockaddr(upstream.getsockname()), path.target)
        self.attach(flow, upstream)

    def _replying_address(self, source: Endpoint, target: Endpoint) -> Endpoint | None:
        """Return where to send, so that the reply comes from the same address, or None if it has no route.

        An application on all addresses replies from that of its route to the client. From any other than the
        request's, the reply would leave this host.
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
        replying = to_endpoint(source.family, address, target.port)
        return target if replying.host.startswith("fe80:") else replying

    def evict(self, flow: Flow) -> None:
        self._log.warn("evicted", f"closed the flow from {flow.client} at the limit (--max-connections)")
        super().evict(flow)

    def fail(self, flow: Flow, error: OSError) -> None:
        self._log.warn("lost", f"lost a datagram between {flow.client} and {flow.destination}: {error_text(error)}")
        super().fail(flow, error)
