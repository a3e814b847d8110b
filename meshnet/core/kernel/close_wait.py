"""Make conntrack remember a half-closed TCP connection for an hour, in the current namespace.

The kernel's default is a minute. After that, the NAT or the mark of an intercepted connection is gone, and its last
data is lost. kube-proxy raises the same timeout, but only in the node's namespace.

An init container can't write to /proc/sys, so there the timeout is set over netlink. If it was not the kernel's default
before, an unused timeout object records the earlier value.
"""

from __future__ import annotations

import os

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.client import (
    NESTED,
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    Netlink,
    attribute,
    nfgenmsg,
    parse_attributes,
)
from meshnet.core.model.names import CLOSE_WAIT_SECONDS

NAME = "net.netfilter.nf_conntrack_tcp_timeout_close_wait"
PATH = f"/proc/sys/{NAME.replace('.', '/')}"

KERNEL_SECONDS = 60
ENOUGH_SECONDS = 3600
RAISED_SECONDS = CLOSE_WAIT_SECONDS

# Message and attribute types from linux/netfilter/nfnetlink_cttimeout.h.
NEW, GET, DELETE, SET_DEFAULT, GET_DEFAULT = range(0x800, 0x805)
OBJECT_NAME, FAMILY, PROTOCOL, TIMEOUTS = range(1, 5)
CLOSE_WAIT = 5

TCP = 6
RECORD = attribute(OBJECT_NAME, b"meshnet-earlier\0")


def raise_timeout() -> None:
    """Raise the timeout, unless it is long enough. Raises OSError."""
    earlier = _read()
    if earlier >= ENOUGH_SECONDS:
        return
    if earlier != KERNEL_SECONDS:
        with debug.suppress(OSError):
            _request(DELETE, RECORD)
        _request(NEW, RECORD + _encode(earlier))
    _write(RAISED_SECONDS)


def restore_timeout() -> None:
    """Undo ``raise_timeout``. A value that someone else has set stays. Raises OSError."""
    try:
        if _read() != RAISED_SECONDS:
            return
    except OSError as error:  # it can't have been raised either
        debug.log_discarded(error)
        return
    earlier = KERNEL_SECONDS
    with debug.suppress(OSError):  # there is no record of the default
        earlier = _decode(_request(GET, RECORD))
        _request(DELETE, RECORD)
    _write(earlier)


def _read() -> int:
    try:
        with open(PATH, "rb") as file:
            return int(file.read())
    except OSError:
        return _decode(_request(GET_DEFAULT))


def _write(seconds: int) -> None:
    debug.log(f"set {NAME}={seconds}")
    try:
        with open(PATH, "wb") as file:
            file.write(b"%d\n" % seconds)
    except OSError:
        _request(SET_DEFAULT, _encode(seconds))


def _request(message_type: int, attributes: bytes = b"") -> bytes:
    family = PROTOCOL_FAMILY[4]  # IPv6 shares its timeouts
    body = nfgenmsg(family) + attribute(FAMILY, family.to_bytes(2)) + attribute(PROTOCOL, TCP.to_bytes(1))
    with Netlink(NETFILTER, "conntrack's timeouts") as netlink:
        code, reply = netlink.request(message_type, 0, body + attributes)
    if code:
        raise OSError(code, os.strerror(code))
    return reply


def _encode(seconds: int) -> bytes:
    return attribute(TIMEOUTS | NESTED, attribute(CLOSE_WAIT, seconds.to_bytes(4)))


def _decode(reply: bytes) -> int:
    """Return the timeout in a reply. A pod can replace the record with one for another protocol, which has none."""
    timeouts = parse_attributes(parse_attributes(reply, NFGENMSG_SIZE).get(TIMEOUTS, b""))
    return int.from_bytes(timeouts.get(CLOSE_WAIT, b"")) or KERNEL_SECONDS
