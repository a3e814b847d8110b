"""Sets of the kernel that iptables' rules look into: read over netlink, written through ``ipset restore``."""

from __future__ import annotations

import _struct as struct
import errno
import posix
import time

from meshnet.kernel.netlink import (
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
from meshnet.kernel.run import find_program, start
from meshnet.kernel.tasks import process_task
from meshnet.model.errors import ToolError
from meshnet.model.plan import SetText

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.kernel.run import CommandResult
    from meshnet.kernel.tasks import Task

MODULE = "/sys/module/ip_set"
"""There, built in or loaded, once any set was made. Asking an absent one by netlink would have it loaded."""

SUBSYSTEM = 6
DESTROY, LIST = SUBSYSTEM << 8 | 3, SUBSYSTEM << 8 | 7
PROTOCOL, NAME, TYPE, FAMILY, FLAGS, DATA, ADT = 1, 2, 3, 5, 6, 7, 8
IP, CIDR, PORT, PORT_TO = 1, 3, 4, 5
IPV4, IPV6 = 1, 2
NAMES_ONLY = 1 << 2
VERSION = 6
"""linux/netfilter/ipset/ip_set.h. Protocol 6 is what Linux 2.6.39 and all later ones speak."""

INET, INET6 = 2, 10
PATIENCE = 1.5
"""Seconds. Rules that were deleted let go of their sets a moment later (nf_tables_trans_destroy_work)."""


def is_installed() -> bool:
    return find_program("ipset") is not None


def read_sets(prefix: str) -> tuple[SetText, ...]:
    """The sets whose names begin so, with their members; none without sets in the kernel. Looking loads no module.

    A name may hold any bytes, and ours become lines for ``ipset restore``: one that meshnet never gives is left out.
    """
    if posix.access("/sys/module", posix.F_OK) and not posix.access(MODULE, posix.F_OK):
        return ()
    try:
        with Netlink(NETFILTER, "sets") as netlink:
            asked = attribute(PROTOCOL, bytes((VERSION,))) + attribute(FLAGS | 0x4000, struct.pack("!I", NAMES_ONLY))
            listed = netlink.dump(LIST, nfgenmsg(INET) + asked, reports_interruption=True)
            names = [decode_string(parse_attributes(body, NFGENMSG_SIZE)[NAME]) for body in listed]
            own = [name for name in names if name.startswith(prefix) and name.isascii() and name.isidentifier()]
            return tuple(_read(netlink, name) for name in own)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS:
            return ()
        raise kernel_error(error.errno or 0, "listing sets") from error


def begin_restore(lines: str) -> Task[None]:
    """Start ``ipset restore``, and return at once; ``finish`` raises ToolError with the tool's words."""
    return process_task(start(["ipset", "restore"], text=lines), _restored)


def destroy(names: tuple[str, ...]) -> tuple[str, ...]:
    """Delete sets, and return those that the kernel keeps because somebody's rule looks into them.

    It needs no program. PermissionMissing, ToolError.
    """
    deadline = time.monotonic() + PATIENCE
    left = names
    with Netlink(NETFILTER, "sets") as netlink:
        while left := tuple(name for name in left if not _destroyed(netlink, name)):
            if time.monotonic() > deadline:
                break
            time.sleep(0.02)
    return left


def _destroyed(netlink: Netlink, name: str) -> bool:
    asked = attribute(PROTOCOL, bytes((VERSION,))) + text_attribute(NAME, name)
    code = netlink.send_batch(message(DESTROY, REQUEST | ACK, 0, nfgenmsg(INET) + asked))
    if code == errno.EPERM:
        raise kernel_error(code, "deleting sets")
    return code in (0, errno.ENOENT)


def _read(netlink: Netlink, name: str) -> SetText:
    asked = attribute(PROTOCOL, bytes((VERSION,))) + text_attribute(NAME, name)
    kind, family, members = "", 0, []
    for body in netlink.dump(LIST, nfgenmsg(INET) + asked, reports_interruption=True):
        found = parse_attributes(body, NFGENMSG_SIZE)
        kind = decode_string(found[TYPE]) if TYPE in found else kind
        family = {INET: 4, INET6: 6}.get(found[FAMILY][0], 0) if FAMILY in found else family
        members += [_member(item) for item in parse_attribute_list(found.get(ADT, b""))]
    if kind == "bitmap:port":
        from meshnet.model.ranges import merge_ranges

        return SetText(name, kind, 0, merge_ranges(members))
    return SetText(name, kind, family, tuple(sorted(members)))


def _member(body: bytes) -> tuple[int, int]:
    """A block as (network, prefix), or ports as (first, last)."""
    found = parse_attributes(body, 0)
    if PORT in found:
        first = int.from_bytes(found[PORT], "big")
        return first, int.from_bytes(found[PORT_TO], "big") if PORT_TO in found else first
    address = parse_attributes(found.get(IP, b""), 0)
    packed = address.get(IPV4, address.get(IPV6, b""))
    return int.from_bytes(packed, "big"), found[CIDR][0] if CIDR in found else 8 * len(packed)


def _restored(ran: CommandResult) -> None:
    if not ran.ok:
        raise ToolError("ipset refused", hint="does this kernel have ip_set_hash_net?", detail=ran.err)
