"""Send outbound probes (test packets) from inside the pod, with a chosen uid, gid, source address and mark."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import struct
from collections.abc import Sequence

from meshnet.core.kernel import libc
from meshnet.core.kernel.packet_headers import Segment
from meshnet.core.model.cidr import ADDRESS_BITS, LOOPBACK, format_address
from meshnet.core.model.errors import PermissionMissing
from meshnet.core.model.flow import Flow
from meshnet.probe.listen import ADDRESS_FAMILY, IP_PKTINFO, make_transparent
from meshnet.probe.pod_ids import current_ids
from meshnet.probe.traffic.cgroup_socket import open_in_cgroup, own_cgroup
from meshnet.probe.traffic.craft import DNS_QUERY, segment_bytes, stray_segment

SOCKET_TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM, "icmp": socket.SOCK_RAW}
RAW_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
ICMP_PROTOCOLS = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}
IPV6_AUTOFLOWLABEL = 70


class ProbeClient:
    """A non-blocking socket that sends a flow's first packet when created. ``error`` is set if that fails.

    With ``stray``, a raw socket sends a segment with these TCP flags. ``was_stopped`` says whether a rule dropped it.
    """

    def __init__(self, flow: Flow, source_port: int, stray: str = "") -> None:
        self.error = ""
        self.was_stopped = False
        self._stray = stray
        self.socket = open_as_sender(flow, is_stray=bool(stray))
        try:
            self._send(flow, source_port)
        except OSError as error:
            if error.errno != errno.EINPROGRESS:
                self.error = error.strerror or str(error)

    def _send(self, flow: Flow, source_port: int) -> None:
        """Bind and connect the socket, and send the first packet. A ping uses ``source_port`` as its identifier."""
        if flow.mark:
            # Pack the mark as unsigned, because setsockopt treats an int as signed.
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("=I", flow.mark))
        # A marked probe imitates the sidecar, which may send from the client's address.
        if flow.transparent or (flow.mark and not LOOPBACK[flow.family].contains(flow.family, flow.source)):
            make_transparent(self.socket, flow.family)
        is_ping = flow.transport == "icmp"
        is_raw = self.socket.type == socket.SOCK_RAW
        self.socket.bind((format_address(flow.family, flow.source), 0 if is_raw else source_port))
        self.socket.connect((format_address(flow.family, flow.destination), 0 if is_raw else flow.port))
        if self._stray and flow.family == 6:
            # A raw socket's flow label ignores the ports. The kernel's trace would give all segments the same id.
            self.socket.setsockopt(socket.IPPROTO_IPV6, IPV6_AUTOFLOWLABEL, 0)
        if self._stray:
            try:
                self.socket.send(stray_segment(flow, source_port, self._stray))
            except PermissionError:
                self.was_stopped = True
        elif flow.transport != "tcp":
            # EPERM means that a rule dropped or rejected the packet. ``read_reply`` reports a rejection later.
            with contextlib.suppress(PermissionError):
                self.socket.send(_echo_request(flow, source_port) if is_ping else DNS_QUERY)

    def read_reply(self) -> str:
        """Return the reply, which is the name of the test listener that sent it.

        Returns "refused" if the connection failed, or "" if there is no reply yet.
        """
        try:
            reply = self.socket.recv(64)
        except BlockingIOError:
            return ""
        except ConnectionRefusedError:
            return "refused"
        except OSError as error:
            return "" if error.errno in (errno.ENOTCONN, errno.EAGAIN) else "refused"
        return reply.decode("ascii", "replace") or "refused"

    def was_accepted(self) -> bool:
        """Return whether the TCP handshake has completed, even if the server has closed the connection since."""
        try:
            self.socket.getpeername()
        except OSError:
            return self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (errno.ECONNRESET, errno.EPIPE)
        return True

    def send_when_connected(self, payload: bytes, seconds: float) -> bool:
        """Send data as soon as the TCP handshake completes. Return False if it fails or takes too long."""
        poller = select.poll()
        poller.register(self.socket, select.POLLOUT)
        poller.poll(seconds * 1000)
        try:
            self.socket.send(payload, socket.MSG_NOSIGNAL)
        except OSError:
            return False
        return True

    def close(self) -> None:
        self.socket.close()


def send_raw(sender: Flow, segment: Segment) -> None:
    """Send one packet with the owner, cgroup and mark of ``sender``. Raises OSError if it has no route."""
    with open_with_mark(sender, is_stray=True) as sock:
        make_transparent(sock, segment.family)
        _send_from_source(sock, segment, segment_bytes(segment), port=0)


def send_datagram(listener: socket.socket, segment: Segment) -> None:
    """Send a test listener's reply. Unlike a raw packet, it is routed by its ports too. Raises OSError."""
    _send_from_source(listener, segment, DNS_QUERY, port=segment.port)


def _send_from_source(sock: socket.socket, segment: Segment, data: bytes, *, port: int) -> None:
    family = segment.family
    source = segment.source.to_bytes(ADDRESS_BITS[family] // 8)
    # Before Linux 5.17, a raw socket can't bind to another host's address, but it can name one for a packet.
    if family == 4:
        packet_info = socket.SOL_IP, IP_PKTINFO, struct.pack("=I4s4x", 0, source)
    else:
        packet_info = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, struct.pack("=16sI", source, 0)
    with contextlib.suppress(PermissionError):  # a rule has dropped it, which the trace shows
        sock.sendmsg([data], [packet_info], 0, (format_address(family, segment.destination), port))


def open_as_sender(flow: Flow, *, is_stray: bool = False) -> socket.socket:
    """Return a socket in the current namespace that has the flow's owner and cgroup. ``is_stray`` makes it raw."""
    if flow.cgroup is None or flow.cgroup == own_cgroup():
        sock = _create_socket_as_owner(flow, is_stray=is_stray)
    else:
        sock = open_in_cgroup(flow.cgroup, lambda: _create_socket_as_owner(flow, is_stray=is_stray))
    # Close with a reset, so that TIME_WAIT doesn't block the source port for the next run.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return sock


def open_with_mark(flow: Flow, *, is_stray: bool = False) -> socket.socket:
    """Return a socket like ``open_as_sender``, which also has the flow's mark."""
    sock = open_as_sender(flow, is_stray=is_stray)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("=I", flow.mark))
    return sock


def _echo_request(flow: Flow, identifier: int) -> bytes:
    """Build an ICMP echo request (RFC 792, RFC 4443)."""
    icmp_type = flow.port  # ICMP flows store their type in the port field
    code = sequence = 0
    word_sum = (icmp_type << 8) + identifier
    checksum = 0xFFFF - word_sum % 0xFFFF if flow.family == 4 else 0  # the kernel computes it for IPv6
    return struct.pack("!BBHHH", icmp_type, code, checksum, identifier, sequence)


def _create_socket_as_owner(flow: Flow, *, is_stray: bool = False) -> socket.socket:
    """Create a socket owned by the flow's uid, gid and supplementary groups.

    The owner match uses the filesystem ids that a socket was created with. Unlike the effective ids, they can be
    switched for one thread, so the caller's other threads keep their privileges.
    """
    original_groups = os.getgroups()
    ids = current_ids()
    groups_changed = _set_groups([ids.groups.on_node(group) for group in flow.groups])
    try:
        if flow.gid is not None:
            _set_filesystem_id("gid", ids.groups.on_node(flow.gid))
        if flow.uid is not None:
            _set_filesystem_id("uid", ids.users.on_node(flow.uid))
        if is_stray:
            return socket.socket(ADDRESS_FAMILY[flow.family], socket.SOCK_RAW, RAW_PROTOCOLS[flow.transport])
        protocol = ICMP_PROTOCOLS[flow.family] if flow.transport == "icmp" else 0
        return socket.socket(ADDRESS_FAMILY[flow.family], SOCKET_TYPES[flow.transport] | socket.SOCK_NONBLOCK, protocol)
    finally:
        _set_filesystem_id("uid", os.geteuid())
        _set_filesystem_id("gid", os.getegid())
        if groups_changed:
            _set_groups(original_groups)


def _set_filesystem_id(kind: str, number: int) -> None:
    libc.call(f"setfs{kind}", number)
    if libc.call(f"setfs{kind}", number) & 0xFFFFFFFF != number:  # the call reports no error, only the previous id
        raise PermissionMissing(
            f"sending a packet as {kind} {number} needs CAP_SET{kind.upper()}",
            hint="run meshnet as root, outside a user namespace",
        )


def _set_groups(groups: Sequence[int]) -> bool:
    """Set the supplementary groups of the process, and return whether that succeeded.

    Raises PermissionMissing if ``groups`` is non-empty and cannot be set. Failing to clear the groups, as happens under
    ``unshare -r``, is tolerated because it only affects rules that use ``--suppl-groups``.
    """
    try:
        os.setgroups(groups)
    except PermissionError as error:
        if groups:
            raise PermissionMissing(
                "setting the client's supplementary groups needs CAP_SETGID", hint="run meshnet as root"
            ) from error
        return False
    return True
