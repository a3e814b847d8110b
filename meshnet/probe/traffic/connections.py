"""Real TCP connections between a pod and its temporary peer, for the probes that need more than a first packet."""

from __future__ import annotations

import errno
import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack

from meshnet.core.kernel.netns import Namespace
from meshnet.core.model.cidr import Family
from meshnet.probe.first_packets.with_listeners import POLL_SECONDS, REPLY_TIMEOUT_SECONDS
from meshnet.probe.listen import ADDRESS_FAMILY
from meshnet.probe.outcome_kind import not_sent

Endpoint = tuple[str, int]

# From linux/tcp.h.
TCP_REPAIR = 19
TCP_REPAIR_QUEUE = 20
TCP_QUEUE_SEQ = 21
REPAIR_ON = 1
REPAIR_OFF = 0
REPAIR_OFF_SILENTLY = -1
REPAIR_QUEUES = (1, 2)
SEQUENCE = 1000


class ConnectionFault(Exception):
    """A connection didn't behave as it should. The message is the probe's outcome, such as "dropped"."""


def readable(*sockets: socket.socket, seconds: float = REPLY_TIMEOUT_SECONDS) -> Iterator[socket.socket]:
    """Yield each socket whenever it has data, a new connection or an error, until the time is up."""
    poller = select.poll()
    by_descriptor = {sock.fileno(): sock for sock in sockets}
    waited = 0.0
    for descriptor in by_descriptor:
        poller.register(descriptor, select.POLLIN)
    while waited < seconds:
        start = time.monotonic()
        yield from (by_descriptor[descriptor] for descriptor, _ in poller.poll(min(seconds, POLL_SECONDS) * 1000))
        waited += min(time.monotonic() - start, POLL_SECONDS)  # a stall on a busy machine is not a lost packet


def reset_on_close(sock: socket.socket, *, is_on: bool = True) -> None:
    """Make ``close`` send a reset, which leaves nothing in TIME-WAIT."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))


def open_socket(namespace: Namespace, family: Family, sockets: ExitStack) -> socket.socket:
    """Return a non-blocking TCP socket that is reset when ``sockets`` closes."""
    with namespace.entered():
        sock = sockets.enter_context(socket.socket(ADDRESS_FAMILY[family], socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reset_on_close(sock)
    return sock


def start_connecting(sock: socket.socket, source: Endpoint, destination: Endpoint) -> None:
    sock.bind(source)
    if (code := sock.connect_ex(destination)) not in (0, errno.EINPROGRESS):
        raise ConnectionFault("rejected" if code == errno.ECONNREFUSED else not_sent(errno.errorcode[code]))


def accept(listener: socket.socket, client: socket.socket, sockets: ExitStack) -> socket.socket:
    """Return the server's end of a client's connection. Raises ConnectionFault if it doesn't arrive."""
    for sock in readable(listener, client):
        if sock is client:
            raise ConnectionFault("rejected")
        server, (address, *_) = listener.accept()
        reset_on_close(server)
        if address == client.getsockname()[0]:
            return sockets.enter_context(server)
        server.close()  # a real client
    raise ConnectionFault("dropped")


def exchange(first: socket.socket, second: socket.socket) -> None:
    """Send a byte from one end of a connection to the other, and one back. Raises ConnectionFault if either is lost."""
    for sender, receiver in ((first, second), (second, first)):
        try:
            sender.send(b"?")
            ready = next(readable(receiver, sender), None)
            if ready is not receiver or not receiver.recv(1):
                raise ConnectionFault("rejected" if ready else "dropped")
        except OSError as error:
            raise ConnectionFault("rejected") from error


def close_in_order(first: socket.socket, second: socket.socket) -> None:
    """Close both ends of a connection normally. ``first`` stays in TIME-WAIT."""
    for closing, other in ((first, second), (second, first)):
        reset_on_close(closing, is_on=False)
        closing.shutdown(socket.SHUT_WR)
        next(readable(other), None)
    first.close()
    second.close()


def join_without_handshake(client: socket.socket, server: socket.socket, source: Endpoint, target: Endpoint) -> None:
    """Connect two sockets in repair mode. As with a connection that predates the rules, conntrack has seen no SYN."""
    for sock, own, other in ((server, target, source), (client, source, target)):
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, REPAIR_ON)
        for queue in REPAIR_QUEUES:
            sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR_QUEUE, queue)
            sock.setsockopt(socket.IPPROTO_TCP, TCP_QUEUE_SEQ, SEQUENCE)
        sock.bind(own)
        sock.connect(other)
    # Conntrack takes whoever sends first for the client.
    server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, REPAIR_OFF_SILENTLY)
    client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, REPAIR_OFF)
