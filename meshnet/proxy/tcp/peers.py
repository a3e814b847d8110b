"""Tell whether two TCP sockets are the ends of one connection.

Addresses and ports can't tell, because two connections in different conntrack zones may share them. Nor can the
interface: the kernel reports eth0 for a local packet to eth0's address, and a router can close a loop too.
"""

import socket

# From linux/tcp.h.
TCP_REPAIR = 19
TCP_REPAIR_QUEUE = 20
TCP_QUEUE_SEQ = 21
RECEIVE_QUEUE = 1
SEND_QUEUE = 2
REPAIR_ON = 1
REPAIR_OFF_WITHOUT_PROBE = -1


def are_peers(accepted: socket.socket, upstream: socket.socket) -> bool:
    """Return whether ``upstream`` expects exactly the next byte of ``accepted``, on which nothing was sent yet.

    Raises PermissionError without CAP_NET_ADMIN.
    """
    # Selecting the send queue would hold back a busy socket's data. Selecting the receive queue has no effect.
    return _next_sequence_number(accepted, SEND_QUEUE) == _next_sequence_number(upstream, RECEIVE_QUEUE)


def _next_sequence_number(sock: socket.socket, queue: int) -> int:
    sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, REPAIR_ON)
    try:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR_QUEUE, queue)
        return sock.getsockopt(socket.IPPROTO_TCP, TCP_QUEUE_SEQ)
    finally:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, REPAIR_OFF_WITHOUT_PROBE)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # leaving repair mode clears it
