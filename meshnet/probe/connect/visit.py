"""Connect to the pod as a made-up client, say what the control said, and watch what the proxy does with it."""

from __future__ import annotations

import socket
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
from meshnet.core.model.cidr import ADDRESS_BITS, Family
from meshnet.core.model.errors import BusyError
from meshnet.core.model.observed.sockets import ListeningSocket
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.rules.packet import SYN
from meshnet.probe.connect.answers import MAX_RECEIVED_BYTES, Answer, Kind, Opening
from meshnet.probe.connect.control import HANDSHAKE_SECONDS, Control, connect, read_answer, receive, send
from meshnet.probe.connect.onward import Onward, OnwardWatch
from meshnet.probe.connect.request import ProxyFacts, Request
from meshnet.proxy.wire.proxy_header import V1_SIGNATURE, V2_SIGNATURE

QUIET_SECONDS = 0.4
"""How long the proxy gets to connect by itself. An HTTP listener waits for a request."""

GLANCE_SECONDS = 0.1
"""The same for a client that is going to speak anyway. A connection that bypasses the proxy shows in this time."""

ANSWER_SECONDS = 5.0
"""How much longer than the control a client waits. A proxy may look for the protocol for a few seconds."""

REACTION_SECONDS = 1.0
"""For an application to object to bytes that the proxy has added."""

SETTLE_SECONDS = 0.1
"""For the capture to deliver its last packets, and for both programs to close."""

POLL_SECONDS = 0.02

End = tuple[int, int]


@dataclass(slots=True)
class Evidence:
    """What happened to one connection.

    ``error``: why the handshake failed. ``sent``, ``answer``: what the client said and got after it.
    ``onward``: the proxy's connection for it, whose source is ``source`` after NAT.
    ``is_accepted``: the application has that connection, or with ``is_direct`` the client's own.
    ``is_downgraded``: the proxy has passed the client's HTTP/2 request on in HTTP/1.
    """

    error: OSError | None = None
    sent: bytes = b""
    answer: Answer = Answer()
    onward: Onward | None = None
    source: int = 0
    is_accepted: bool = False
    is_direct: bool = False
    is_downgraded: bool = False

    @property
    def has_answer(self) -> bool:
        return self.answer.kind is not Kind.SILENCE

    @property
    def is_refusal(self) -> bool:
        """Whether the proxy has closed the connection without trying to reach the application."""
        return self.answer.kind is Kind.CLOSED and self.onward is None and not self.is_direct

    @property
    def may_be_wrong_protocol(self) -> bool:
        """Whether the client got to the proxy, and nothing kept the proxy from the application."""
        return self.error is None and (self.onward is None or self.onward.is_established)

    @property
    def has_proxy_header(self) -> bool:
        """Whether the proxy has sent the application a PROXY header."""
        return self.onward is not None and self.onward.request.startswith((V1_SIGNATURE, V2_SIGNATURE))

    @property
    def is_unchanged(self) -> bool:
        """Whether the application got what the client sent, and nothing else."""
        if self.onward is None:
            return self.is_direct
        return self.sent.startswith(self.onward.request)


class Visit:
    """One connection of a made-up client. Use it in the pod's namespace."""

    def __init__(
        self, pod: Namespace, sock: socket.socket, request: Request, proxy: ProxyFacts, control: Control
    ) -> None:
        self._socket = sock
        self._request = request
        self._proxy = proxy
        self._control = control
        self._source_port: int = sock.getsockname()[1]
        self._watch = OnwardWatch(request, self._source_port)
        self._listener_inodes = set(read_listeners(pod))
        self._evidence = Evidence(answer=Answer(awaits_status=control.opening is Opening.HTTP2_REQUEST))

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
        opening = self._control.opening
        patience = ANSWER_SECONDS + 2 * self._control.seconds
        if opening is Opening.IF_NEEDED:
            self._say_little(capture)
        else:
            self._wait(capture, GLANCE_SECONDS, until=lambda: evidence.is_accepted or evidence.has_answer)
            if opening is not Opening.WAIT:
                self._speak(opening)
            self._wait(capture, patience, until=lambda: evidence.answer.is_final)
        self._wait(capture, SETTLE_SECONDS)
        if evidence.onward is None and not evidence.is_direct:
            self._infer_onward()
        evidence.is_downgraded = opening is Opening.HTTP2_REQUEST and self._watch.has_request_in_http1()
        if opening is Opening.WAIT and not evidence.is_unchanged and evidence.onward:
            self._wait(capture, REACTION_SECONDS, until=lambda: evidence.answer.is_closed)

    def _say_little(self, capture: HeaderCapture) -> None:
        """Wait until the application has the connection. No request is known to get an answer from it."""
        evidence = self._evidence
        self._wait(capture, QUIET_SECONDS, until=lambda: evidence.is_accepted or evidence.answer.is_closed)
        if not evidence.is_accepted:
            self._adopt_only_candidate()
        if not (evidence.is_accepted or evidence.answer.is_closed):
            self._speak(Opening.HTTP)
            self._wait(capture, ANSWER_SECONDS, until=lambda: evidence.is_accepted or evidence.has_answer)
        self._wait(capture, REACTION_SECONDS, until=lambda: evidence.answer.is_closed)

    def _speak(self, opening: Opening) -> None:
        self._evidence.sent = self._request.first_bytes(opening)
        send(self._socket, self._evidence.sent)

    def _wait(self, capture: HeaderCapture, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Gather evidence. Polls are counted, so a stall is no timeout."""
        evidence = self._evidence
        for _ in range(round(seconds / POLL_SECONDS)):
            if until():
                return
            self._check_direct()
            time.sleep(POLL_SECONDS)
            evidence.answer = receive(self._socket, evidence.answer)
            for interface, segment in capture.segments():
                self._watch.add(interface, segment)
            if not evidence.is_direct and (onward := self._watch.identified() or evidence.onward):
                self._adopt(onward)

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
        answer = self._evidence.answer
        if onward.is_abandoned or not onward.is_established:
            return False
        if onward.response and onward.is_reset_by_server and answer.is_closed:
            return True  # the application didn't read all of our request, and its reset can overtake its answer
        if onward.response:  # an HTTP proxy may rewrite it
            return bool(answer.data) and (not answer.is_tls or Answer(onward.response).is_tls)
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
        if onward is None or onward.has_other_request or self._evidence.answer.is_closed:
            return
        inode, sock = self._find_open_socket(onward.first.family, *_ends(onward.first))
        owner = find_all_owners({inode}, (), seconds=1).get(inode) if sock else None
        if owner and owner.pid in self._proxy.pids:
            self._adopt(onward)

    def _infer_onward(self) -> None:
        """Find a connection that ended before it could carry our request. Another client's address rules one out."""
        evidence = self._evidence
        echoes = self._watch.echoed_by(evidence.answer.data) if evidence.has_answer else []
        echoes = [onward for onward in echoes if _is_from_pod(onward.first)]
        if onward := next(iter(echoes), None) or self._watch.failed_attempt():
            self._adopt(onward)
        elif evidence.answer.is_useful and (onward := self._watch.only_candidate()) and onward.response:
            self._adopt(onward)  # the proxy has encrypted or encoded our request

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
    try:
        _connect(sock, request)
    except OSError:
        return False
    send(sock, request.first_bytes(Opening.TLS))
    return read_answer(sock, HANDSHAKE_SECONDS).is_tls


def _connect(sock: socket.socket, request: Request) -> None:
    connect(sock, request.flow)
    if request.has_proxy_header:
        send(sock, request.proxy_header(sock.getsockname()[1]))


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
