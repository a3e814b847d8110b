"""Ask a node which address it uses towards this pod, from inside the pod.

A packet with a TTL of 1 expires on the node. The kernel chooses the source of the ICMP error as it does for the
kubelet's connections. The packet never leaves the node, and expires before a firewall for forwarded packets sees it.
"""

from __future__ import annotations

import errno
import fcntl
import select
import socket
import sys
import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack

from meshnet.core.kernel import debug
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family

TIMEOUT_SECONDS = 1.5
"""An answer takes under a millisecond, unless the node delays its proxy ARP, by up to 0.8 seconds."""

ANSWER_SECONDS = 0.01
"""How long to wait for an optional answer, once the probe has left."""

RESEND_SECONDS = 0.3
POLL_MILLISECONDS = 10
DISCARD_PORT = 9
DESTINATIONS = {4: "203.0.113.1", 6: "2001:db8::1"}
"""Documentation addresses (RFC 5737, RFC 3849), which take the default route."""

ECHO_REQUESTS = {4: bytes.fromhex("0800f7ff00000000"), 6: bytes.fromhex("8000000000000000")}
"""The kernel fills in the checksum of ICMPv6."""

# From linux/sockios.h, linux/in.h, linux/in6.h and linux/errqueue.h.
SIOCOUTQ = 0x5411
RECEIVE_ERRORS = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
HOP_LIMIT = {4: (socket.IPPROTO_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
ORIGIN_OFFSET = 4
ORIGIN_ICMP = {4: 2, 6: 3}
OFFENDER = {4: slice(20, 24), 6: slice(24, 40)}
"""The sender's address, in the sockaddr that follows struct sock_extended_err."""


class _Question:
    """The probes from one of the pod's addresses. With ``is_optional``, one that has left the pod isn't repeated."""

    def __init__(self, sock: socket.socket, source: Cidr, is_optional: bool) -> None:
        self.sock = sock
        self.source = source
        self._is_optional = is_optional
        self._sent_at: float | None = None
        self._left_at: float | None = None

    def ask(self, now: float) -> bool:
        """Send a probe if one is due. Return False if no answer is to be expected any more."""
        if self._sent_at is not None and self._is_optional:
            if self._left_at is None and not _queued_bytes(self.sock):
                self._left_at = now
            return self._left_at is None or now < self._left_at + ANSWER_SECONDS
        if self._sent_at is None or now >= self._sent_at + RESEND_SECONDS:
            try:
                _send(self.sock, self.source)
            except OSError as error:
                # An IPv6 address is unusable until duplicate address detection has ended. EPERM is from a firewall.
                return error.errno != errno.EPERM
            self._sent_at = now
        return True


def ask_node(pod_addresses: Sequence[Cidr], optional_families: Collection[Family] = ()) -> list[Cidr]:
    """Return the address from which the first hop answers each of the pod's addresses, if it answers in time.

    In ``optional_families``, the caller has a likely answer already, so a node that drops probes causes no delay.
    """
    answers = []
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with ExitStack() as stack:
        questions = []
        for address in pod_addresses:
            with debug.suppress(OSError):
                sock = stack.enter_context(_open_socket(address.family))
                questions.append(_Question(sock, address, address.family in optional_families))
        while questions and (now := time.monotonic()) < deadline:
            questions = [question for question in questions if question.ask(now)]
            for question in _answered(questions):
                questions.remove(question)
                with debug.suppress(OSError):
                    answers += _read_senders(question.sock, question.source.family)
    return sorted(answers, key=lambda answer: (answer.family, answer.network))


def _answered(questions: list[_Question]) -> list[_Question]:
    """Wait briefly, and return the questions that have an answer."""
    poller = select.poll()
    for question in questions:
        poller.register(question.sock, select.POLLERR)
    answered_fds = dict(poller.poll(POLL_MILLISECONDS)) if questions else {}
    return [question for question in questions if question.sock.fileno() in answered_fds]


def _queued_bytes(sock: socket.socket) -> int:
    """Return the size of the probes that still wait for the gateway's link-layer address."""
    return int.from_bytes(fcntl.ioctl(sock, SIOCOUTQ, bytes(4)), sys.byteorder)


def _open_socket(family: Family) -> socket.socket:
    """Prefer ICMP, because a pod's rules may intercept UDP. Without CAP_NET_RAW, only UDP is possible."""
    domain = socket.AF_INET if family == 4 else socket.AF_INET6
    try:
        sock = socket.socket(domain, socket.SOCK_RAW, socket.IPPROTO_ICMP if family == 4 else socket.IPPROTO_ICMPV6)
    except PermissionError:
        sock = socket.socket(domain, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        sock.setsockopt(*RECEIVE_ERRORS[family], 1)
        sock.setsockopt(*HOP_LIMIT[family], 1)
    except OSError:
        sock.close()
        raise
    return sock


def _send(sock: socket.socket, source: Cidr) -> None:
    # As a str, an address would load the IDNA codec.
    if sock.getsockname()[0] in ("0.0.0.0", "::"):  # noqa: S104 (it is not bound yet)
        sock.bind((source.address.encode(), 0))
    port = DISCARD_PORT if sock.type == socket.SOCK_DGRAM else 0
    sock.sendto(ECHO_REQUESTS[source.family], (DESTINATIONS[source.family].encode(), port))


def _read_senders(sock: socket.socket, family: Family) -> list[Cidr]:
    _, messages, _, _ = sock.recvmsg(0, 256, socket.MSG_ERRQUEUE)
    errors = (data for level, kind, data in messages if (level, kind) == RECEIVE_ERRORS[family])
    return [
        Cidr(family, int.from_bytes(error[OFFENDER[family]], "big"), ADDRESS_BITS[family])
        for error in errors
        if error[ORIGIN_OFFSET] == ORIGIN_ICMP[family]
    ]
