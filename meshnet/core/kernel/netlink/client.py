"""A minimal netlink client, with helpers to encode and parse messages and attributes."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Container, Iterator
from socket import AF_NETLINK, MSG_TRUNC, SOCK_CLOEXEC, SOCK_RAW, socket

from meshnet.core.kernel import debug
from meshnet.core.model.errors import MeshnetError, PermissionMissing, ToolError

# NETLINK_ROUTE and NETLINK_NETFILTER from linux/netlink.h.
ROUTE = 0
NETFILTER = 12

REQUEST = 0x1
ACK = 0x4
ECHO = 0x8
DUMP = 0x300
INTERRUPTED = 0x10
"""NLM_F_DUMP_INTR: the data changed during the dump, so entries may be missing or duplicated."""

ERROR = 2
DONE = 3
HEADER_SIZE = 16
"""The size of struct nlmsghdr."""

ATTRIBUTE_HEADER_SIZE = 4

TYPE_MASK = 0x3FFF
"""Removes the NLA_F_NESTED and NLA_F_NET_BYTEORDER flags from an attribute's type."""

SOL_NETLINK = 270
GET_STRICT_CHECK = 12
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

    __slots__ = ("_protocol", "_sequence", "_socket", "_subject")

    def __init__(self, protocol: int, subject: str, sock: socket | None = None) -> None:
        self._protocol = protocol
        self._subject = subject
        self._sequence = 0
        self._socket = sock or socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, protocol)
        self._socket.settimeout(TIMEOUT_SECONDS)
        if protocol == ROUTE:
            # Strict checking (Linux 4.20+) makes the kernel filter dumps by the protocol or interface in the request.
            try:
                self._socket.setsockopt(SOL_NETLINK, GET_STRICT_CHECK, 1)
            except OSError as error:
                if error.errno != errno.ENOPROTOOPT:  # gVisor lacks the option
                    raise

    def __enter__(self) -> Netlink:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def dump(self, message_type: int, body: bytes, *, repeat_until_stable: bool = True) -> list[bytes]:
        """Request a dump and return its message payloads. Raises OSError if the kernel rejects the request.

        The dump is retried if the kernel reports that the data changed meanwhile. The kernel does not always report
        this, so with ``repeat_until_stable``, a dump that spans several datagrams is repeated until two results
        agree.
        """
        previous: list[bytes] | None = None
        for _ in range(MAX_DUMP_ATTEMPTS):
            self._sequence += 1
            self._socket.send(message(message_type, REQUEST | DUMP, self._sequence, body))
            payloads, datagram_count, consistent = self._receive_dump()
            needs_confirmation = repeat_until_stable and datagram_count > 1 and payloads != previous
            if consistent and not needs_confirmation:
                return payloads
            previous = payloads
        raise ToolError(f"cannot read {self._subject}: another process keeps changing them", hint="try again")

    def stream(self, message_type: int, body: bytes) -> Iterator[bytes]:
        """Yield the payloads of a dump as they arrive. A caller that stops early must close the socket."""
        self._socket.send(message(message_type, REQUEST | DUMP, body=body))
        while True:
            for _, reply_type, _, payload in parse_messages(self._receive(), self._subject):
                if reply_type in (DONE, ERROR):
                    if code := parse_errno(payload):
                        raise OSError(code, os.strerror(code))
                    return
                yield payload

    def send_batch(self, batch: bytes) -> int:
        """Send encoded messages and return the first errno, or 0 on success. The last message must request an ACK."""
        self._socket.send(batch)
        _, message_type, _, body = parse_messages(self._receive(), self._subject)[0]
        if message_type != ERROR:  # an ACK is also an ERROR message, with errno 0
            raise ToolError(f"{self._subject}: unexpected netlink reply of type {message_type}")
        code = parse_errno(body)
        _, first_type = struct.unpack_from("=IH", batch)
        debug.log_netlink(self._protocol, first_type, self._subject, code)
        return code

    def request(self, message_type: int, flags: int, body: bytes) -> tuple[int, bytes]:
        """Send one request and return (errno or 0, reply payload).

        The payload is empty unless the request is a query or sets the ECHO flag.
        """
        self._sequence += 1
        self._socket.send(message(message_type, REQUEST | ACK | flags, self._sequence, body))
        reply = b""
        while True:
            for sequence, reply_type, _, payload in parse_messages(self._receive(), self._subject):
                if sequence != self._sequence:
                    continue
                if reply_type == ERROR:  # also used for the ACK, with errno 0
                    code = parse_errno(payload)
                    debug.log_netlink(self._protocol, message_type, self._subject, code)
                    return code, reply
                reply = payload

    def _receive_dump(self) -> tuple[list[bytes], int, bool]:
        """Receive a dump and return (payloads, number of datagrams with data, whether it was uninterrupted)."""
        payloads: list[bytes] = []
        datagram_count = 0
        consistent = True
        while True:
            has_data = False
            for sequence, message_type, flags, body in parse_messages(self._receive(), self._subject):
                if sequence != self._sequence:
                    continue
                if flags & INTERRUPTED:
                    consistent = False
                if message_type in (DONE, ERROR):
                    if code := parse_errno(body):
                        raise OSError(code, os.strerror(code))
                    return payloads, datagram_count, consistent
                if not has_data:
                    has_data = True
                    datagram_count += 1
                payloads.append(body)

    def _receive(self) -> bytes:
        try:
            data, _, flags, _ = self._socket.recvmsg(BUFFER_SIZE)
        except TimeoutError as error:
            raise ToolError(f"{self._subject}: timed out waiting for a netlink reply") from error
        if flags & int(MSG_TRUNC):  # an enum would look the result up
            raise ToolError(f"{self._subject}: netlink reply is longer than {BUFFER_SIZE} bytes")
        return data


def message(message_type: int, flags: int, sequence: int = 0, body: bytes = b"") -> bytes:
    """Encode a netlink message: a struct nlmsghdr followed by ``body``."""
    port_id = 0
    return struct.pack("=IHHII", HEADER_SIZE + len(body), message_type, flags, sequence, port_id) + body


def parse_messages(data: bytes, subject: str) -> list[tuple[int, int, int, bytes]]:
    """Split a datagram into (sequence, type, flags, payload) tuples.

    Raises ToolError if a message is truncated. ``subject`` names the data in that error, such as "ipsets".
    """
    messages = []
    offset = 0
    end = len(data)
    while offset < end:
        if end - offset < HEADER_SIZE:
            raise ToolError(f"{subject}: truncated netlink reply")
        length, message_type, flags, sequence, _ = struct.unpack_from("=IHHII", data, offset)
        if not HEADER_SIZE <= length <= end - offset:
            raise ToolError(f"{subject}: truncated netlink reply")
        messages.append((sequence, message_type, flags, data[offset + HEADER_SIZE : offset + length]))
        offset += _align(length)
    return messages


def nfgenmsg(family: int, resource: int = 0) -> bytes:
    """Encode the header that starts every nfnetlink message."""
    version = 0
    return struct.pack("!BBH", family, version, resource)


def kernel_error(code: int, action: str) -> MeshnetError:
    """Convert an errno to a meshnet error. ``action`` describes what failed, such as "listing ipsets"."""
    if code == errno.EPERM:
        return PermissionMissing(f"{action} needs CAP_NET_ADMIN", hint="run meshnet as root")
    return ToolError(f"{action} failed: {os.strerror(code)}")


def attribute(attribute_type: int, body: bytes) -> bytes:
    """Encode an attribute, padded to a multiple of 4 bytes."""
    padding = bytes(_align(len(body)) - len(body))
    return struct.pack("=HH", ATTRIBUTE_HEADER_SIZE + len(body), attribute_type) + body + padding


def text_attribute(attribute_type: int, text: str) -> bytes:
    return attribute(attribute_type, text.encode("utf-8", "surrogateescape") + b"\0")


def parse_attributes(body: bytes, offset: int = 0) -> dict[int, bytes]:
    """Return the attributes from ``offset`` onwards, keyed by type. A truncated attribute ends the list."""
    attrs: dict[int, bytes] = {}
    end = len(body)
    while offset + ATTRIBUTE_HEADER_SIZE <= end:
        length, attribute_type = struct.unpack_from("=HH", body, offset)
        if not ATTRIBUTE_HEADER_SIZE <= length <= end - offset:
            break
        attrs[attribute_type & TYPE_MASK] = body[offset + ATTRIBUTE_HEADER_SIZE : offset + length]
        offset += _align(length)
    return attrs


def strip_attributes(body: bytes, offset: int, types: Container[int]) -> bytes:
    """Return ``body`` without the attributes whose type is in ``types``. Attributes start at ``offset``."""
    stripped = body[:offset]
    while offset + ATTRIBUTE_HEADER_SIZE <= len(body):
        length, attribute_type = struct.unpack_from("=HH", body, offset)
        end = offset + _align(max(length, ATTRIBUTE_HEADER_SIZE))
        if attribute_type & TYPE_MASK not in types:
            stripped += body[offset:end]
        offset = end
    return stripped


def parse_attribute_list(body: bytes) -> list[bytes]:
    """Return the payloads of consecutive attributes in order, ignoring their types."""
    payloads = []
    offset = 0
    end = len(body)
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


def parse_errno(body: bytes) -> int:
    """Return the errno in an ERROR or DONE message, or 0 for success."""
    return -int(struct.unpack_from("=i", body)[0]) if len(body) >= 4 else 0
