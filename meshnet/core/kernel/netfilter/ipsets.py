"""Manage the ipsets that iptables rules match against: read and delete over netlink, write with ``ipset restore``."""

from __future__ import annotations

import errno
import os
import struct
import time
from collections.abc import Callable

from meshnet.core.kernel.netlink.client import (
    ACK,
    NETFILTER,
    NFGENMSG_SIZE,
    REQUEST,
    UNSUPPORTED_ERRNOS,
    Netlink,
    attribute,
    decode_string,
    kernel_error,
    message,
    nfgenmsg,
    parse_attribute_list,
    parse_attributes,
    text_attribute,
)
from meshnet.core.kernel.process.run import CommandResult, find_program, start
from meshnet.core.kernel.process.tasks import Task, process_task
from meshnet.core.model.errors import ToolError
from meshnet.core.model.names import admitted_family
from meshnet.core.model.plan import SetText

MODULE_PATH = "/sys/module/ip_set"
"""Exists if ip_set is built in or loaded."""

SUBSYSTEM = 6
DESTROY = SUBSYSTEM << 8 | 3
LIST = SUBSYSTEM << 8 | 7
PROTOCOL = 1
NAME = 2
TYPE = 3
FAMILY = 5
FLAGS = 6
DATA = 7
MEMBERS = 8
IP = 1
CIDR = 3
PORT = 4
PORT_TO = 5
IPV4 = 1
IPV6 = 2
NAMES_ONLY = 1 << 2
HEADER_ONLY = 1 << 3
VERSION = 6
"""From linux/netfilter/ipset/ip_set.h. Every kernel since Linux 2.6.39 supports protocol version 6."""

NLA_F_NET_BYTEORDER = 0x4000

INET = 2
INET6 = 10
DESTROY_TIMEOUT_SECONDS = 1.5
"""Deleted rules release their sets asynchronously (nf_tables_trans_destroy_work), so deletion is retried this long."""


def is_installed() -> bool:
    return find_program("ipset") is not None


def read_sets(prefix: str) -> tuple[SetText, ...]:
    """Return the sets whose names start with ``prefix``, with their members. Never loads a kernel module.

    Names that are not plain identifiers are skipped. meshnet never creates them, and they would be unsafe to pass to
    ``ipset restore``.
    """
    dumps = dump_sets(lambda name: name.startswith(prefix) and name.isascii() and name.isidentifier())
    return tuple(_parse_set(name, messages) for name, messages in dumps.items())


def dump_sets(is_selected: Callable[[str], bool], flags: int = 0) -> dict[str, list[dict[int, bytes]]]:
    """Return the attributes of each selected set's netlink messages, by name."""
    # A netlink request would load ip_set. If sysfs shows that it is not loaded, there are no sets anyway.
    if os.access("/sys/module", os.F_OK) and not os.access(MODULE_PATH, os.F_OK):
        return {}
    try:
        with Netlink(NETFILTER, "ipsets") as netlink:
            request = attribute(PROTOCOL, bytes((VERSION,)))
            request += attribute(FLAGS | NLA_F_NET_BYTEORDER, struct.pack("!I", NAMES_ONLY))
            replies = netlink.dump(LIST, nfgenmsg(INET) + request, repeat_until_stable=False)
            names = [decode_string(parse_attributes(body, NFGENMSG_SIZE)[NAME]) for body in replies]
            return {name: _dump_set(netlink, name, flags) for name in names if is_selected(name)}
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return {}
        raise kernel_error(error.errno or 0, "listing ipsets") from error


def begin_restore(lines: str) -> Task[None]:
    """Start ``ipset restore`` with ``lines`` as input. The task raises ToolError if the tool fails."""
    return process_task(start(["ipset", "restore"], text=lines), _check_restore)


def destroy(names: tuple[str, ...]) -> tuple[str, ...]:
    """Delete the named sets, and return those that could not be deleted because a rule still uses them.

    Raises PermissionMissing without CAP_NET_ADMIN, and ToolError if the kernel does not reply.
    """
    deadline = time.monotonic() + DESTROY_TIMEOUT_SECONDS
    remaining = names
    with Netlink(NETFILTER, "ipsets") as netlink:
        while remaining := tuple(name for name in remaining if not _try_destroy(netlink, name)):
            if time.monotonic() > deadline:
                break
            time.sleep(0.02)
    return remaining


def _try_destroy(netlink: Netlink, name: str) -> bool:
    """Try once to delete a set, and return whether it is now gone."""
    request = attribute(PROTOCOL, bytes((VERSION,))) + text_attribute(NAME, name)
    code = netlink.send_batch(message(DESTROY, flags=REQUEST | ACK, body=nfgenmsg(INET) + request))
    if code == errno.EPERM:
        raise kernel_error(code, "deleting ipsets")
    return code in (0, errno.ENOENT)


def _dump_set(netlink: Netlink, name: str, flags: int) -> list[dict[int, bytes]]:
    request = attribute(PROTOCOL, bytes((VERSION,))) + text_attribute(NAME, name)
    request += attribute(FLAGS | NLA_F_NET_BYTEORDER, struct.pack("!I", flags))
    bodies = netlink.dump(LIST, nfgenmsg(INET) + request, repeat_until_stable=False)
    return [parse_attributes(body, NFGENMSG_SIZE) for body in bodies]


def _parse_set(name: str, messages: list[dict[int, bytes]]) -> SetText:
    from meshnet.core.model.ranges import merge_ranges

    set_type = ""
    family = 0
    members = []
    for attrs in messages:
        if TYPE in attrs:
            set_type = decode_string(attrs[TYPE])
        if FAMILY in attrs:
            family = {INET: 4, INET6: 6}.get(attrs[FAMILY][0], 0)
        if not admitted_family(name):  # whose members are no part of a plan
            members += [_parse_member(member) for member in parse_attribute_list(attrs.get(MEMBERS, b""))]
    if set_type == "bitmap:port":
        return SetText(name, set_type, family=0, members=merge_ranges(members))
    return SetText(name, set_type, family, tuple(sorted(members)))


def _parse_member(body: bytes) -> tuple[int, int]:
    """Parse a set member into (network, prefix length) for a CIDR, or (first, last) for a port range."""
    attrs = parse_attributes(body)
    if PORT in attrs:
        first = int.from_bytes(attrs[PORT], "big")
        last = int.from_bytes(attrs[PORT_TO], "big") if PORT_TO in attrs else first
        return first, last
    address = parse_attributes(attrs.get(IP, b""))
    packed = address.get(IPV4, address.get(IPV6, b""))
    prefix_length = attrs[CIDR][0] if CIDR in attrs else 8 * len(packed)
    return int.from_bytes(packed, "big"), prefix_length


def _check_restore(result: CommandResult) -> None:
    if not result.ok:
        raise ToolError(
            "ipset restore failed",
            hint="the kernel may lack ipset support; try `modprobe ip_set_hash_net`",
            detail=result.err,
        )
