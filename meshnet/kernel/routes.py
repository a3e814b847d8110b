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
"""NLM_F_* flags from linux/netlink.h."""

SET_LINK, NEW_ADDRESS, NEW_ROUTE, NEW_RULE = 19, 20, 24, 32
"""Message types from linux/rtnetlink.h. Each RTM_DEL* type is the RTM_NEW* type plus one."""

IFF_UP = 1

IFA_F_NODAD = 0x2
"""Skips duplicate address detection, during which a new IPv6 address cannot be bound for about a second."""

NOT_FOUND_ERRNOS = (errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL)
"""The errors for a policy rule, route or address that does not exist."""

MAX_RESTORED_ENTRIES = 1000

HINTS = {
    errno.EEXIST: "delete the conflicting route or rule, or choose another routing.table",
    errno.ENETDOWN: "bring the loopback interface up first: ip link set lo up",
    errno.EACCES: "IPv6 may be disabled here (net.ipv6.conf.*.disable_ipv6): set `families: [ipv4]` in the spec",
    errno.EPERM: "the process needs CAP_NET_ADMIN in the namespace",
    errno.EOPNOTSUPP: "check that the kernel supports policy routing for this address family",
    errno.EAFNOSUPPORT: "check that the kernel supports policy routing for this address family",
}


def apply_changes(changes: Iterable[RoutingChange]) -> None:
    """Apply all additions in order, then all deletions. Deleting a missing entry is not an error.

    Raises ToolError for the first change that the kernel rejects.
    """
    deletions = []
    with Netlink(ROUTE, "routing") as netlink:
        for change in changes:
            if change.verb == "del":
                deletions.append(change)
                continue
            kind, body = _encode_entry(change.entry)
            code, _ = netlink.request(kind, _create_flags(change), body)
            if code:
                raise _change_error(change, code)
        _delete(netlink, deletions)


def enable_loopback() -> None:
    """Bring up ``lo``, which is down in a new namespace. Raises ToolError on failure."""
    with Netlink(ROUTE, "lo") as netlink:
        code, _ = netlink.request(SET_LINK, 0, struct.pack("=BxHiII", 0, 0, LOOPBACK_INDEX, IFF_UP, IFF_UP))
    if code:
        raise ToolError("cannot bring up the loopback interface", hint=HINTS.get(code, ""), detail=posix.strerror(code))


def _create_flags(change: RoutingChange) -> int:
    """Return the netlink flags for adding or replacing an entry.

    EXCLUSIVE would wrongly reject two cases, so they use APPEND. The kernel treats a policy rule as a duplicate of any
    rule with additional selectors. A route restored from its saved ``message`` may share its destination with another
    route.
    """
    if change.verb == "replace":
        return CREATE | REPLACE
    entry = change.entry
    allow_similar = isinstance(entry, PolicyRule) or (isinstance(entry, Route) and entry.message)
    return CREATE | (APPEND if allow_similar else EXCLUSIVE)


def _delete(netlink: Netlink, deletions: list[RoutingChange]) -> None:
    """Delete exactly these entries, and no others.

    The kernel deletes the first entry that matches the request, even if that entry has additional selectors. When it
    deletes the wrong one, add it back and retry. The restored entry then sorts after the intended one.
    """
    pending: dict[Entry, int] = {}
    for change in deletions:
        pending[change.entry] = pending.get(change.entry, 0) + 1
    restored = 0
    for change in deletions:
        kind, body = _encode_entry(change.entry)
        while pending[change.entry]:
            code, deleted = netlink.request(kind + 1, ECHO, body)  # RTM_DEL* is RTM_NEW* + 1
            if code and code not in NOT_FOUND_ERRNOS:
                raise _change_error(change, code)
            entry = _parse_deleted(change.entry.family, kind, deleted) or change.entry
            if pending.get(entry):
                pending[entry] -= 1
                continue
            restored += 1
            if restored > MAX_RESTORED_ENTRIES:
                raise ToolError("cannot delete routes or policy rules: they keep changing", hint="try again")
            code, _ = netlink.request(kind, CREATE | APPEND, deleted)
            if code:
                raise _change_error(RoutingChange("add", entry), code)


def _change_error(change: RoutingChange, code: int) -> ToolError:
    return ToolError(f"routing change failed: {change}", hint=HINTS.get(code, ""), detail=posix.strerror(code))


def _parse_deleted(family: Family, kind: int, body: bytes) -> PolicyRule | Route | None:
    """Parse the rule or route that the kernel echoed after deleting it. Return None for an address or no echo."""
    if not body or kind == NEW_ADDRESS:
        return None
    return parse_rule(family, body) if kind == NEW_RULE else parse_route(family, body)


def _encode_entry(entry: Entry) -> tuple[int, bytes]:
    """Return the (message type, body) that adds an entry, reusing its saved netlink message if it has one."""
    family = PROTOCOL_FAMILY[entry.family]
    if isinstance(entry, PolicyRule):
        if entry.message:
            return NEW_RULE, entry.message
        header = struct.pack("=8BI", family, 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0)
        mark = entry.mark
        attrs = [(FRA_PRIORITY, entry.priority), (FRA_TABLE, entry.table)]
        attrs += [(FRA_FWMARK, mark.number), (FRA_FWMASK, mark.mask)] if mark else []
        return NEW_RULE, header + _u32_attributes(attrs) + attribute(FRA_PROTOCOL, bytes((entry.protocol,)))
    if isinstance(entry, Route):
        if entry.message:
            return NEW_ROUTE, entry.message
        cidr = entry.destination
        header = struct.pack("=8BI", family, cidr.prefix, 0, 0, 0, entry.protocol, SCOPE[entry.family], entry.kind, 0)
        destination = attribute(RTA_DST, _pack_address(cidr.family, cidr.network)) if cidr.prefix else b""
        attrs = [(RTA_TABLE, entry.table), (RTA_OIF, LOOPBACK_INDEX)]
        attrs += [(RTA_PRIORITY, entry.metric)] if entry.metric else []
        return NEW_ROUTE, header + destination + _u32_attributes(attrs)
    address = _pack_address(entry.family, entry.address.network)
    header = struct.pack(
        "=4BI", family, entry.address.prefix, IFA_F_NODAD if entry.family == 6 else 0, 0, LOOPBACK_INDEX
    )
    return NEW_ADDRESS, header + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)


def _u32_attributes(pairs: Iterable[tuple[int, int]]) -> bytes:
    """Encode (type, value) pairs as 32-bit attributes."""
    return b"".join(attribute(kind, struct.pack("=I", number)) for kind, number in pairs)


def _pack_address(family: Family, address: int) -> bytes:
    return address.to_bytes(ADDRESS_BITS[family] // 8, "big")
