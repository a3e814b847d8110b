"""Ask a node which address it uses towards this pod, from inside the pod.

A packet with a TTL of 1 expires on the node. The kernel chooses the source of the ICMP error as it does for the
kubelet's connections. The packet never leaves the node, and expires before a firewall for forwarded packets sees it.
"""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Sequence
from contextlib import ExitStack

from meshnet.core.kernel import debug
from meshnet.core.model.cidr import ADDRESS_BITS, Cidr, Family

TIMEOUT_SECONDS = 1.5
"""An answer takes under a millisecond, unless the node delays its proxy ARP, by up to 0.8 seconds."""

RESEND_MILLISECONDS = 300
DISCARD_PORT = 9
DESTINATIONS = {4: "203.0.113.1", 6: "2001:db8::1"}
"""Documentation addresses (RFC 5737, RFC 3849), which take the default route."""

ECHO_REQUESTS = {4: bytes.fromhex("0800f7ff00000000"), 6: bytes.fromhex("8000000000000000")}
"""The kernel fills in the checksum of ICMPv6."""

# From linux/in.h, linux/in6.h and linux/errqueue.h.
RECEIVE_ERRORS = {4: (socket.IPPROTO_IP, 11), 6: (socket.IPPROTO_IPV6, 25)}
HOP_LIMIT = {4: (socket.IPPROTO_IP, socket.IP_TTL), 6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
ORIGIN_OFFSET = 4
ORIGIN_ICMP = {4: 2, 6: 3}
OFFENDER = {4: slice(20, 24), 6: slice(24, 40)}
"""The sender's address, in the sockaddr that follows struct sock_extended_err."""


def ask_node(pod_addresses: Sequence[Cidr]) -> list[Cidr]:
    """Return the address from which the first hop answers each of the pod's addresses, if it answers in time."""
    answers = []
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with ExitStack() as stack:
        poller = select.poll()
        pending = {}
        for address in pod_addresses:
            with debug.suppress(OSError):
                sock = stack.enter_context(_open_socket(address.family))
                poller.register(sock, select.POLLERR)
                pending[sock.fileno()] = (sock, address)
        while pending and time.monotonic() < deadline:
            for sock, address in pending.values():
                with debug.suppress(OSError):  # an IPv6 address is unusable until duplicate address detection has ended
                    _send(sock, address)
            for fd, _ in poller.poll(RESEND_MILLISECONDS):
                sock, address = pending.pop(fd)
                poller.unregister(fd)
                with debug.suppress(OSError):
                    answers += _read_senders(sock, address.family)
    return sorted(answers, key=lambda answer: (answer.family, answer.network))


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
