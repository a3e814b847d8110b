"""A minimal netlink client, with helpers to encode and parse messages and attributes.

It uses the C modules ``_socket`` and ``_struct`` directly. Importing ``socket`` would pull in ``selectors`` and
``enum``, adding about 50% to the interpreter's start-up time.
"""

from __future__ import annotations

import _struct as struct
import errno
import posix
from _socket import AF_NETLINK, MSG_TRUNC, SOCK_CLOEXEC, SOCK_RAW
from _socket import socket as Socket  # noqa: N812 (a class with a lower-case name)

from meshnet.model.errors import MeshnetError, PermissionMissing, ToolError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container

ROUTE, NETFILTER = 0, 12
"""NETLINK_ROUTE and NETLINK_NETFILTER from linux/netlink.h."""

REQUEST, ACK, ECHO, DUMP = 0x1, 0x4, 0x8, 0x300
INTERRUPTED = 0x10
"""NLM_F_DUMP_INTR: the data changed during the dump, so entries may be missing or duplicated."""

ERROR, DONE = 2, 3
HEADER_SIZE = 16
"""The size of struct nlmsghdr."""

ATTRIBUTE_HEADER_SIZE = 4

TYPE_MASK = 0x3FFF
"""Removes the NLA_F_NESTED and NLA_F_NET_BYTEORDER flags from an attribute's type."""

SOL_NETLINK, GET_STRICT_CHECK = 270, 12
BUFFER_SIZE = 1 << 16
"""Large enough for any dump datagram. The kernel sends at most 32 KiB at a time, and less than 4 KiB until it has seen
the size of the receive buffer (netlink_dump in net/netlink/af_netlink.c)."""

MAX_DUMP_ATTEMPTS = 20
TIMEOUT_SECONDS = 5.0
"""Only a safeguard: the kernel normally queues its reply before the send call returns."""

PROTOCOL_FAMILY = {4: 2, 6: 10}
"""AF_INET and AF_INET6, which have the same values as NFPROTO_IPV4 and NFPROTO_IPV6."""

NFGENMSG_SIZE = 4
"""The size of the header that starts every nfnetlink message."""

NESTED = 0x8000
"""NLA_F_NESTED. ctnetlink's strict parser requires it on nested attributes."""

UNSUPPORTED_ERRNOS = (errno.EPROTONOSUPPORT, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOENT)
"""The errors returned if the kernel lacks nfnetlink or the requested subsystem (nfnetlink_rcv_msg)."""


class Netlink:
    """A netlink socket in the current namespace, usable as a context manager.

    ``subject`` describes the data in error messages, such as "ipsets". Pass ``sock`` to use an existing socket, for
    example from another namespace. Methods raise ToolError if the reply times out or is malformed.
    """

    __slots__ = ("_sequence", "_socket", "_subject")

    def __init__(self, protocol: int, subject: str, sock: Socket | None = None) -> None:
        self._subject = subject
        self._sequence = 0
        self._socket = sock or Socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, protocol)
        self._socket.settimeout(TIMEOUT_SECONDS)
        if protocol == ROUTE:
            # Strict checking (Linux 4.20+) makes the kernel filter dumps by the protocol or interface in the request.
            self._socket.setsockopt(SOL_NETLINK, GET_STRICT_CHECK, 1)

    def __enter__(self) -> Netlink:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def dump(self, kind: int, body: bytes, *, reports_interruption: bool = False) -> list[bytes]:
        """Request a dump and return its message payloads, retrying if the data changed while it was being read.

        The kernel flags most interrupted dumps, but a dump of policy rules can silently skip an entry. A dump that
        spans several datagrams is therefore repeated until two results agree. Pass ``reports_interruption`` to skip
        this for dumps that the kernel does flag. Raises OSError if the kernel rejects the request.
        """
        previous: list[bytes] | None = None
        for _ in range(MAX_DUMP_ATTEMPTS):
            self._sequence += 1
            self._socket.send(message(kind, REQUEST | DUMP, self._sequence, body))
            payloads, datagrams, consistent = self._receive_dump()
            if consistent and (datagrams < 2 or reports_interruption or payloads == previous):
                return payloads
            previous = payloads
        raise ToolError(f"cannot read {self._subject}: they keep changing", hint="try again")

    def send_batch(self, batch: bytes) -> int:
        """Send encoded messages and return the errno of the first failure, or 0. The last one must set ACK."""
        self._socket.send(batch)
        _, kind, _, body = parse_messages(self._receive(), self._subject)[0]
        if kind != ERROR:
            raise ToolError(f"{self._subject}: unexpected netlink reply of type {kind}")
        return _parse_errno(body)

    def request(self, kind: int, flags: int, body: bytes) -> tuple[int, bytes]:
        """Send one request and return (errno or 0, reply payload).

        The payload is empty unless the request is a query or sets the ECHO flag.
        """
        self._sequence += 1
        self._socket.send(message(kind, REQUEST | ACK | flags, self._sequence, body))
        reply = b""
        while True:
            for sequence, reply_type, _, payload in parse_messages(self._receive(), self._subject):
                if sequence == self._sequence:
                    if reply_type == ERROR:
                        return _parse_errno(payload), reply
                    reply = payload

    def _receive_dump(self) -> tuple[list[bytes], int, bool]:
        """Receive a dump and return (payloads, number of datagrams with data, whether it was uninterrupted)."""
        payloads: list[bytes] = []
        datagrams, consistent = 0, True
        while True:
            previous_count = len(payloads)
            for sequence, kind, flags, body in parse_messages(self._receive(), self._subject):
                if sequence != self._sequence:
                    continue
                consistent = consistent and not flags & INTERRUPTED
                if kind in (DONE, ERROR):
                    if code := _parse_errno(body):
                        raise OSError(code, posix.strerror(code))
                    return payloads, datagrams + (len(payloads) > previous_count), consistent
                payloads.append(body)
            datagrams += len(payloads) > previous_count

    def _receive(self) -> bytes:
        try:
            data, _, flags, _ = self._socket.recvmsg(BUFFER_SIZE)
        except TimeoutError as error:
            raise ToolError(f"{self._subject}: timed out waiting for a netlink reply") from error
        if flags & MSG_TRUNC:
            raise ToolError(f"{self._subject}: netlink reply is longer than {BUFFER_SIZE} bytes")
        return data


def message(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    """Encode a netlink message of type ``kind``."""
    return struct.pack("=IHHII", HEADER_SIZE + len(body), kind, flags, sequence, 0) + body


def parse_messages(data: bytes, subject: str) -> list[tuple[int, int, int, bytes]]:
    """Split a datagram into (sequence, type, flags, payload) tuples.

    Raises ToolError, prefixed with ``subject``, if a message is truncated.
    """
    messages = []
    offset, end = 0, len(data)
    while offset < end:
        if end - offset < HEADER_SIZE:
            raise ToolError(f"{subject}: truncated netlink reply")
        length, kind, flags, sequence, _ = struct.unpack_from("=IHHII", data, offset)
        if not HEADER_SIZE <= length <= end - offset:
            raise ToolError(f"{subject}: truncated netlink reply")
        messages.append((sequence, kind, flags, data[offset + HEADER_SIZE : offset + length]))
        offset += _align(length)
    return messages


def nfgenmsg(family: int, resource: int = 0) -> bytes:
    """Encode the header that starts every nfnetlink message."""
    return struct.pack("=BB", family, 0) + struct.pack("!H", resource)


def kernel_error(code: int, action: str) -> MeshnetError:
    """Convert an errno to a meshnet error. ``action`` describes what failed, such as "listing ipsets"."""
    if code == errno.EPERM:
        return PermissionMissing(f"{action} needs CAP_NET_ADMIN", hint="run it as root")
    return ToolError(f"{action} failed: {posix.strerror(code)}")


def attribute(kind: int, body: bytes) -> bytes:
    """Encode an attribute of type ``kind``, padded to a multiple of 4 bytes."""
    return struct.pack("=HH", ATTRIBUTE_HEADER_SIZE + len(body), kind) + body + b"\0" * (-len(body) % 4)


def text_attribute(kind: int, text: str) -> bytes:
    return attribute(kind, text.encode("utf-8", "surrogateescape") + b"\0")


def parse_attributes(body: bytes, offset: int = 0) -> dict[int, bytes]:
    """Return the attributes from ``offset`` onwards, keyed by type. A truncated attribute ends the list."""
    attrs: dict[int, bytes] = {}
    end = len(body)
    while offset + ATTRIBUTE_HEADER_SIZE <= end:
        length, kind = struct.unpack_from("=HH", body, offset)
        if not ATTRIBUTE_HEADER_SIZE <= length <= end - offset:
            break
        attrs[kind & TYPE_MASK] = body[offset + ATTRIBUTE_HEADER_SIZE : offset + length]
        offset += _align(length)
    return attrs


def strip_attributes(body: bytes, offset: int, kinds: Container[int]) -> bytes:
    """Return ``body`` without the attributes whose type is in ``kinds``. The attributes start at ``offset``."""
    stripped = body[:offset]
    while offset + ATTRIBUTE_HEADER_SIZE <= len(body):
        length, kind = struct.unpack_from("=HH", body, offset)
        end = offset + _align(max(length, ATTRIBUTE_HEADER_SIZE))
        if kind & TYPE_MASK not in kinds:
            stripped += body[offset:end]
        offset = end
    return stripped


def parse_attribute_list(body: bytes) -> list[bytes]:
    """Return the payloads of consecutive attributes in order, ignoring their types."""
    payloads = []
    offset, end = 0, len(body)
    while offset + ATTRIBUTE_HEADER_SIZE <= end:
        length = struct.unpack_from("=H", body, offset)[0]
        if not ATTRIBUTE_HEADER_SIZE <= length <= end - offset:
            break
        payloads.append(body[offset + ATTRIBUTE_HEADER_SIZE : offset + length])
        offset += _align(length)
    return payloads


def decode_string(body: bytes) -> str:
    """Decode a string attribute. Invalid UTF-8 survives a round trip through ``text_attribute``."""
    return body.rstrip(b"\0").decode("utf-8", "surrogateescape")


def _align(length: int) -> int:
    """Round up to a multiple of 4 bytes."""
    return (length + 3) & ~3


def _parse_errno(body: bytes) -> int:
    """Return the errno in an ERROR or DONE message, or 0 for success."""
    return -int(struct.unpack_from("=i", body)[0]) if len(body) >= 4 else 0
