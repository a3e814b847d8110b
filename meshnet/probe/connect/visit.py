"""Connect to the pod, say as little as possible, and wait until the application has the connection."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass

from meshnet.core.kernel.header_capture import HeaderCapture
from meshnet.core.kernel.netlink import conntrack
from meshnet.core.kernel.netlink.client import Netlink
from meshnet.core.kernel.netlink.rtnetlink import route_to
from meshnet.core.kernel.netlink.sockets import SOCK_DIAG, find_all_owners, find_socket, read_listeners
from meshnet.core.kernel.netns import Namespace
from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.cidr import ADDRESS_BITS, Family, format_address
from meshnet.core.model.errors import BusyError
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.packet import SYN
from meshnet.probe.connect.onward import Onward, OnwardWatch
from meshnet.probe.connect.request import ProxyFacts, Request

HANDSHAKE_SECONDS = 2.5
QUIET_SECONDS = 0.4
"""How long the proxy gets to connect by itself. An HTTP listener waits for a request."""

ANSWER_SECONDS = 4.0
SETTLE_SECONDS = 0.15
"""For the capture to deliver its last packets, and for both programs to close."""

POLL_SECONDS = 0.02
MAX_RECEIVED_BYTES = 4096
TLS_RECORDS = (b"\x15\x03", b"\x16\x03")  # an alert, or a handshake

End = tuple[int, int]


@dataclass(slots=True)
class Evidence:
    """What happened to one connection.

    ``error``: why the handshake failed. ``received``, ``is_closed``: what the client got after it.
    ``onward``: the proxy's connection for it, whose source is ``source`` after NAT.
    ``is_accepted``: the application has that connection, or with ``is_direct`` the client's own.
    """

    error: OSError | None = None
    received: bytes = b""
    is_closed: bool = False
    onward: Onward | None = None
    source: int = 0
    is_accepted: bool = False
    is_direct: bool = False

    @property
    def has_answer(self) -> bool:
        return bool(self.received) or self.is_closed

    @property
    def is_turned_away(self) -> bool:
        """Whether the proxy has closed the connection, although nothing kept it from the application."""
        return self.is_closed and not self.is_accepted and (self.onward is None or self.onward.is_established)


class Visit:
    """One connection of a made-up client. Use it in the pod's namespace."""

    def __init__(self, pod: Namespace, sock: socket.socket, request: Request, proxy: ProxyFacts) -> None:
        self._socket = sock
        self._request = request
        self._proxy = proxy
        self._source_port: int = sock.getsockname()[1]
        self._watch = OnwardWatch(request, self._source_port)
        self._listener_inodes = set(read_listeners(pod))
        self._evidence = Evidence()

    def run(self) -> Evidence:
        """Return what happened. Raises BusyError if the pod has too much traffic to tell."""
        flow = self._request.flow
        evidence = self._evidence
        with closing(HeaderCapture(Symptom(flow.family, "tcp", flow.destination, flow.port))) as capture:
            try:
                _connect(self._socket, self._request)
            except OSError as error:
                return Evidence(error)
            self._converse(capture)
            if not (evidence.is_accepted or evidence.onward) and capture.has_lost_packets():
                raise BusyError("the pod has too much traffic to follow one connection", hint="try again")
        if evidence.onward:
            evidence.source = _source_after_nat(evidence.onward.first)
        self._say_goodbye()
        return evidence

    def _converse(self, capture: HeaderCapture) -> None:
        evidence = self._evidence
        self._wait(capture, QUIET_SECONDS, until=lambda: evidence.is_closed)
        if not evidence.is_accepted:
            self._adopt_only_candidate()
        if not (evidence.is_accepted or evidence.is_closed):
            with suppress(OSError):  # the next read shows that the proxy has closed
                self._socket.send(self._request.http_request(), socket.MSG_NOSIGNAL)
            self._wait(capture, ANSWER_SECONDS, until=lambda: evidence.has_answer)
        self._wait(capture, SETTLE_SECONDS)
        if evidence.onward is None and not evidence.is_direct:
            self._infer_onward()

    def _wait(self, capture: HeaderCapture, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Gather evidence until the application has the connection. Polls are counted, so a stall is no timeout."""
        evidence = self._evidence
        for _ in range(round(seconds / POLL_SECONDS)):
            if evidence.is_accepted or until():
                return
            self._check_direct()
            time.sleep(POLL_SECONDS)
            self._receive()
            for interface, segment in capture.segments():
                self._watch.add(interface, segment)
            if not evidence.is_direct and (onward := self._watch.identified() or evidence.onward):
                self._adopt(onward)

    def _receive(self) -> None:
        evidence = self._evidence
        try:
            data = self._socket.recv(MAX_RECEIVED_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        evidence.received = (evidence.received + data)[:MAX_RECEIVED_BYTES]
        evidence.is_closed |= not data

    def _check_direct(self) -> None:
        """Notice if the application itself has accepted the client. After TPROXY, that socket is the proxy's."""
        flow = self._request.flow
        _, sock = self._find_open_socket(flow.family, (flow.destination, flow.port), (flow.source, self._source_port))
        if self._request.is_intercepted:
            is_direct = sock is not None and not sock.may_be_transparent
        else:
            is_direct = sock is not None or self._evidence.has_answer
        if is_direct:
            self._evidence.is_direct = True
            self._evidence.is_accepted = True

    def _adopt(self, onward: Onward) -> None:
        self._evidence.onward = onward
        self._evidence.is_accepted = self._is_served(onward)

    def _is_served(self, onward: Onward) -> bool:
        """Return whether the application has the proxy's connection, and the proxy passes on what it says."""
        received = self._evidence.received
        if onward.is_abandoned or not onward.is_established:
            return False
        if onward.response:  # an HTTP proxy may rewrite it
            return bool(received) and not received.startswith(TLS_RECORDS)
        if onward.is_closed_by_server:
            return True
        if self._proxy.needs_data and not onward.has_our_request:
            return False
        if not onward.first.flag_bits & SYN:  # a reused connection was accepted long ago
            return False
        client, server = _ends(onward.first)
        _, accepted = self._find_open_socket(onward.first.family, server, client)
        return accepted is not None

    def _adopt_only_candidate(self) -> None:
        """Spare the application our request, if the proxy itself has opened a connection and has no other client."""
        onward = self._watch.only_candidate()
        if onward is None or onward.has_other_request or self._evidence.is_closed:
            return
        inode, sock = self._find_open_socket(onward.first.family, *_ends(onward.first))
        owner = find_all_owners({inode}, (), seconds=1).get(inode) if sock else None
        if owner and owner.pid in self._proxy.pids:
            self._adopt(onward)

    def _infer_onward(self) -> None:
        """Find a connection that ended before it could carry our request. Another client's address rules one out."""
        evidence = self._evidence
        echoes = self._watch.echoed_by(evidence.received) if evidence.has_answer else []
        echoes = [onward for onward in echoes if _is_from_pod(onward.first)]
        if onward := next(iter(echoes), None) or self._watch.failed_attempt():
            self._adopt(onward)

    def _find_open_socket(self, family: Family, local: End, peer: End) -> tuple[int, ListeningSocket | None]:
        """Return the inode and the connection with these ends, or (0, None) if no program has it open."""
        with Netlink(SOCK_DIAG, "sockets") as netlink:
            inode, sock = find_socket(
                netlink, "tcp", family, _packed(family, local), _packed(family, peer), with_options=True
            )
        if not inode or inode in self._listener_inodes:  # without a connection, the kernel returns the listener
            return 0, None
        return inode, sock

    def _say_goodbye(self) -> None:
        """Close in order if the programs follow at once, because many servers log a reset as an error."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
            self._socket.settimeout(SETTLE_SECONDS)
            if self._socket.recv(MAX_RECEIVED_BYTES):
                self._socket.recv(MAX_RECEIVED_BYTES)


def speaks_tls(sock: socket.socket, request: Request) -> bool:
    """Return whether the proxy answers a ClientHello with TLS. The handshake is never completed."""
    hello = ssl.MemoryBIO()
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="probe.meshnet")
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()
    try:
        _connect(sock, request)
        sock.settimeout(HANDSHAKE_SECONDS)
        sock.send(hello.read(), socket.MSG_NOSIGNAL)
        return sock.recv(MAX_RECEIVED_BYTES).startswith(TLS_RECORDS)
    except OSError:
        return False


def _connect(sock: socket.socket, request: Request) -> None:
    flow = request.flow
    sock.settimeout(HANDSHAKE_SECONDS)
    with suppress(ConnectionResetError, BrokenPipeError):  # it was accepted, and closed at once
        sock.connect((format_address(flow.family, flow.destination), flow.port))
        if request.has_proxy_header:
            sock.send(request.proxy_header(sock.getsockname()[1]), socket.MSG_NOSIGNAL)
    sock.setblocking(False)


def _packed(family: Family, end: End) -> tuple[bytes, int]:
    address, port = end
    return address.to_bytes(ADDRESS_BITS[family] // 8), port


def _ends(segment: Segment) -> conntrack.Ends:
    return (segment.source, segment.source_port), (segment.destination, segment.port)


def _is_from_pod(segment: Segment) -> bool:
    route = route_to(segment.family, segment.source)
    return route is not None and route.kind == "local"


def _source_after_nat(segment: Segment) -> int:
    """Return the source that the server sees. A NAT rule in INPUT comes after the capture."""
    may_match = conntrack.mentioning(segment.family, (), [segment.source_port])
    with closing(conntrack.iter_entries(segment.family, (conntrack.TCP,), may_match)) as entries:
        for entry in entries:
            if entry.original == _ends(segment):
                _, (address, _) = entry.reply
                return address
    return segment.source
