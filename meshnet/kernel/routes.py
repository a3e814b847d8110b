"""Change policy rules, routes and the addresses of ``lo`` over netlink, in the calling thread's namespace."""

from __future__ import annotations

import _struct as struct
import errno
import posix

from meshnet.kernel.netlink import ECHO, PROTOCOL_FAMILY, ROUTE, Netlink, attribute
from meshnet.kernel.rtnetlink import (
    FR_ACT_TO_TBL,
    FRA_FWMARK,
    FRA_FWMASK,
    FRA_PRIORITY,
    FRA_PROTOCOL,
    FRA_TABLE,
    IFA_ADDRESS,
    IFA_LOCAL,
    LOOPBACK_INDEX,
    RTA_DST,
    RTA_OIF,
    RTA_PRIORITY,
    RTA_TABLE,
    SCOPE,
    parse_route,
    parse_rule,
)
from meshnet.model.cidr import ADDRESS_BITS
from meshnet.model.errors import ToolError
from meshnet.model.routing import PolicyRule, Route, RoutingChange

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshnet.model.cidr import Family
    from meshnet.model.routing import LocalAddress

    Entry = PolicyRule | Route | LocalAddress

REPLACE, EXCLUSIVE, CREATE, APPEND = 0x100, 0x200, 0x400, 0x800
"""linux/netlink.h."""

SET_LINK, NEW_ADDRESS, NEW_ROUTE, NEW_RULE = 19, 20, 24, 32
"""linux/rtnetlink.h; the number after each of the last three deletes one."""

IFF_UP = 1

IFA_F_NODAD = 0x2
"""Without it an IPv6 address can't be bound for a second, while the kernel asks whether it is taken."""

GONE = (errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL)
"""What the kernel says when there is no such policy rule, route or address."""

MOST_RESTORED = 1000

HINTS = {
    errno.EEXIST: "another route or rule is in the way: choose another routing.table, or delete it",
    errno.ENETDOWN: "bring the loopback interface up first: ip link set lo up",
    errno.EACCES: "IPv6 may be disabled here (net.ipv6.conf.*.disable_ipv6): list families: [ipv4]",
    errno.EPERM: "the process needs CAP_NET_ADMIN in the namespace",
    errno.EOPNOTSUPP: "this kernel lacks policy routing or the family",
    errno.EAFNOSUPPORT: "this kernel lacks policy routing or the family",
}


def apply_changes(changes: Iterable[RoutingChange]) -> None:
    """Add entries in their order, then delete. ToolError for the first that the kernel refuses.

    To delete what isn't there any more is no error.
    """
    going = []
    with Netlink(ROUTE, "routing") as netlink:
        for item in changes:
            if item.verb == "del":
                going.append(item)
                continue
            kind, body = _message(item.entry)
            if code := netlink.request(kind, _flags(item), body)[0]:
                raise _refused(item, code)
        _delete(netlink, going)


def enable_loopback() -> None:
    """Bring ``lo`` up, which a new namespace has down. ToolError."""
    with Netlink(ROUTE, "lo") as netlink:
        code, _ = netlink.request(SET_LINK, 0, struct.pack("=BxHiII", 0, 0, LOOPBACK_INDEX, IFF_UP, IFF_UP))
    if code:
        raise ToolError("can't bring lo up", hint=HINTS.get(code, ""), detail=posix.strerror(code))


def _flags(item: RoutingChange) -> int:
    """What the kernel does if there is an entry that looks alike.

    It takes two policy rules for one if the new one has fewer selectors. And a route that was read may have been the
    second one to the same block.
    """
    if item.verb == "replace":
        return CREATE | REPLACE
    entry = item.entry
    again = isinstance(entry, PolicyRule) or (isinstance(entry, Route) and entry.message)
    return CREATE | (APPEND if again else EXCLUSIVE)


def _delete(netlink: Netlink, going: list[RoutingChange]) -> None:
    """Delete exactly these entries.

    The kernel deletes the first entry that has the given selectors, and that may have more. If that one is to stay,
    it is added again. Then it comes after the one that was meant.
    """
    left: dict[Entry, int] = {}
    for item in going:
        left[item.entry] = left.get(item.entry, 0) + 1
    restored = 0
    for item in going:
        kind, body = _message(item.entry)
        while left[item.entry]:
            code, deleted = netlink.request(kind + 1, ECHO, body)
            if code and code not in GONE:
                raise _refused(item, code)
            entry = _read(item.entry.family, kind, deleted) or item.entry
            if left.get(entry):
                left[entry] -= 1
                continue
            restored += 1
            if restored > MOST_RESTORED:
                raise ToolError("routing changes faster than it can be written", hint="try again")
            if code := netlink.request(kind, CREATE | APPEND, deleted)[0]:
                raise _refused(RoutingChange("add", entry), code)


def _refused(item: RoutingChange, code: int) -> ToolError:
    return ToolError(f"refused: {item}", hint=HINTS.get(code, ""), detail=posix.strerror(code))


def _read(family: Family, kind: int, body: bytes) -> PolicyRule | Route | None:
    if not body or kind == NEW_ADDRESS:
        return None
    return parse_rule(family, body) if kind == NEW_RULE else parse_route(family, body)


def _message(entry: Entry) -> tuple[int, bytes]:
    """The kind and body of the message that adds an entry; the kind after it deletes one."""
    family = PROTOCOL_FAMILY[entry.family]
    if isinstance(entry, PolicyRule):
        if entry.message:
            return NEW_RULE, entry.message
        header = struct.pack("=8BI", family, 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0)
        mark = entry.mark
        numbers = [(FRA_PRIORITY, entry.priority), (FRA_TABLE, entry.table)]
        numbers += [(FRA_FWMARK, mark.number), (FRA_FWMASK, mark.mask)] if mark else []
        return NEW_RULE, header + _numbers(numbers) + attribute(FRA_PROTOCOL, bytes((entry.protocol,)))
    if isinstance(entry, Route):
        if entry.message:
            return NEW_ROUTE, entry.message
        block = entry.destination
        header = struct.pack("=8BI", family, block.prefix, 0, 0, 0, entry.protocol, SCOPE[entry.family], entry.kind, 0)
        to = attribute(RTA_DST, _packed(block.family, block.network)) if block.prefix else b""
        numbers = [(RTA_TABLE, entry.table), (RTA_OIF, LOOPBACK_INDEX)]
        numbers += [(RTA_PRIORITY, entry.metric)] if entry.metric else []
        return NEW_ROUTE, header + to + _numbers(numbers)
    address = _packed(entry.family, entry.address.network)
    header = struct.pack(
        "=4BI", family, entry.address.prefix, IFA_F_NODAD if entry.family == 6 else 0, 0, LOOPBACK_INDEX
    )
    return NEW_ADDRESS, header + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)


def _numbers(pairs: Iterable[tuple[int, int]]) -> bytes:
    return b"".join(attribute(kind, struct.pack("=I", number)) for kind, number in pairs)


def _packed(family: Family, address: int) -> bytes:
    return address.to_bytes(ADDRESS_BITS[family] // 8, "big")
