"""Change policy rules, routes and the addresses of ``lo`` over netlink, in the calling thread's namespace."""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterable
from socket import if_nametoindex

from meshnet.core.kernel.netlink.client import ECHO, PROTOCOL_FAMILY, ROUTE, Netlink, attribute
from meshnet.core.kernel.netlink.rtnetlink import (
    FR_ACT_TO_TBL,
    FRA_DPORT_RANGE,
    FRA_FWMARK,
    FRA_FWMASK,
    FRA_IIFNAME,
    FRA_PRIORITY,
    FRA_PROTOCOL,
    FRA_SPORT_RANGE,
    FRA_SRC,
    FRA_TABLE,
    GLOBAL,
    IFA_ADDRESS,
    IFA_LOCAL,
    LINK,
    LOCAL,
    LOOPBACK_INDEX,
    RTA_DST,
    RTA_GATEWAY,
    RTA_NH_ID,
    RTA_OIF,
    RTA_PRIORITY,
    RTA_TABLE,
    SCOPE,
    UNICAST,
    parse_route,
    parse_rule,
)
from meshnet.core.model.cidr import ADDRESS_BITS, Family, parse_address
from meshnet.core.model.errors import ToolError, UsageError
from meshnet.core.model.routing import LocalAddress, PolicyRule, Route, RoutingChange

Entry = PolicyRule | Route | LocalAddress

# NLM_F_* flags from linux/netlink.h.
REPLACE = 0x100
EXCLUSIVE = 0x200
CREATE = 0x400
APPEND = 0x800

# Message types from linux/rtnetlink.h. Each RTM_DEL* type is the RTM_NEW* type plus one.
SET_LINK = 19
NEW_ADDRESS = 20
NEW_ROUTE = 24
NEW_RULE = 32

# From linux/nexthop.h.
NEW_NEXT_HOP = 104
NHA_ID = 1
NHA_OIF = 5
NHA_GATEWAY = 6

IFF_UP = 1

IFA_F_NODAD = 0x2
"""Skips duplicate address detection, during which a new IPv6 address cannot be bound for about a second."""

IFA_CACHEINFO = 6
DEPRECATED_FOREVER = struct.pack("=II8x", 0, 0xFFFFFFFF)
"""The preferred and the valid lifetime. A deprecated address can be bound, but is the kernel's last choice."""

NOT_FOUND_ERRNOS = (errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL)
"""The errors for a policy rule, route or address that does not exist."""

MAX_RESTORED_ENTRIES = 1000

HINTS = {
    errno.EEXIST: "delete the conflicting route or rule, or choose another routing.table",
    errno.ENETDOWN: "bring the loopback interface up first: ip link set lo up",
    errno.EACCES: "if IPv6 is disabled (net.ipv6.conf.*.disable_ipv6), set `families: [ipv4]` in the spec",
    errno.EPERM: "run as root, or grant CAP_NET_ADMIN",
    errno.EOPNOTSUPP: "check that the kernel supports policy routing for this address family",
    errno.EAFNOSUPPORT: "check that the kernel supports policy routing for this address family",
}


def apply_changes(changes: Iterable[RoutingChange]) -> None:
    """Apply all additions in order, then all deletions. Deleting a missing entry is not an error.

    Raises ToolError for the first change that the kernel rejects, and UsageError for an address that is in use.
    """
    deletions = []
    with Netlink(ROUTE, "routing") as netlink:
        for change in changes:
            if change.verb == "del":
                deletions.append(change)
                continue
            _require_unused_address(change.entry)
            _change_next_hop(netlink, change)
            message_type, body = _encode_entry(change.entry)
            code, _ = netlink.request(message_type, _create_flags(change), body)
            if code:
                raise _change_error(change, code)
        _delete(netlink, deletions)
        for change in deletions:
            _change_next_hop(netlink, change)


def _require_unused_address(entry: Entry) -> None:
    if not (isinstance(entry, LocalAddress) and entry.is_routable):
        return
    from meshnet.core.kernel.netlink.address_conflicts import find_address_conflict

    if reason := find_address_conflict(entry.address):
        raise UsageError(
            f"passthrough.ipv{entry.family}: cannot use {entry.address.address}: {reason}",
            hint="use an address that no host in your network has",
        )


def _change_next_hop(netlink: Netlink, change: RoutingChange) -> None:
    """Create or delete the nexthop object that a route uses, if any."""
    route = change.entry
    if not isinstance(route, Route) or not route.next_hop:
        return
    identity = _u32_attributes([(NHA_ID, route.next_hop)])
    if change.verb == "del":
        code, _ = netlink.request(NEW_NEXT_HOP + 1, 0, bytes(8) + identity)
        code = 0 if code in NOT_FOUND_ERRNOS else code
    else:
        header = struct.pack("=BxB5x", PROTOCOL_FAMILY[route.family], route.protocol)  # struct nhmsg
        device = _u32_attributes([(NHA_OIF, _interface_index(route.device))])
        gateway = attribute(NHA_GATEWAY, _pack_address(*parse_address(route.gateway)))
        code, _ = netlink.request(NEW_NEXT_HOP, CREATE | REPLACE, header + identity + device + gateway)
    if code:
        raise _change_error(change, code)


def enable_loopback() -> None:
    """Bring up ``lo``, which is down in a new namespace. Raises ToolError on failure."""
    with Netlink(ROUTE, "lo") as netlink:
        ifinfomsg = struct.pack("=4xiII", LOOPBACK_INDEX, IFF_UP, IFF_UP)  # index, flags, mask of flags to change
        code, _ = netlink.request(SET_LINK, flags=0, body=ifinfomsg)
    if code:
        raise ToolError("cannot bring up the loopback interface", hint=HINTS.get(code, ""), detail=os.strerror(code))


def _create_flags(change: RoutingChange) -> int:
    """Return the netlink flags for adding or replacing a policy rule, route or address."""
    if change.verb == "replace":
        return CREATE | REPLACE
    if isinstance(change.entry, PolicyRule):
        # With EXCLUSIVE, the kernel would reject "fwmark 1" as a duplicate of an existing "fwmark 1 iif eth0".
        return CREATE | APPEND
    if isinstance(change.entry, Route) and change.entry.message:
        # This route was read from the kernel and is being restored. Other routes may have the same destination.
        return CREATE | APPEND
    return CREATE | EXCLUSIVE


def _delete(netlink: Netlink, deletions: list[RoutingChange]) -> None:
    """Delete exactly these entries, and no others.

    The kernel deletes the first entry that matches, so a request to delete "fwmark 1" can delete "fwmark 1 iif eth0"
    instead. A wrongly deleted entry is added back. It then comes after the intended entry, so a retry can succeed.
    """
    pending_counts: dict[Entry, int] = {}
    for change in deletions:
        pending_counts[change.entry] = pending_counts.get(change.entry, 0) + 1
    restored_count = 0
    for change in deletions:
        add_type, body = _encode_entry(change.entry)
        delete_type = add_type + 1  # RTM_DEL* is RTM_NEW* + 1
        while pending_counts[change.entry]:
            code, echo = netlink.request(delete_type, ECHO, body)
            if code and code not in NOT_FOUND_ERRNOS:
                raise _change_error(change, code)
            # The kernel echoes the entry that it deleted. An entry that was already gone also counts as deleted.
            deleted_entry = _parse_deleted(change.entry.family, add_type, echo) or change.entry
            if pending_counts.get(deleted_entry):
                pending_counts[deleted_entry] -= 1
                continue
            # The kernel deleted the wrong entry, so add that entry back.
            restored_count += 1
            if restored_count > MAX_RESTORED_ENTRIES:
                raise ToolError(
                    "cannot delete routes or policy rules: another process keeps changing them", hint="try again"
                )
            code, _ = netlink.request(add_type, CREATE | APPEND, echo)
            if code:
                raise _change_error(RoutingChange("add", deleted_entry), code)


def _change_error(change: RoutingChange, code: int) -> ToolError:
    return ToolError(f"routing change failed: {change}", hint=HINTS.get(code, ""), detail=os.strerror(code))


def _parse_deleted(family: Family, entry_type: int, body: bytes) -> PolicyRule | Route | None:
    """Parse the copy of a policy rule or route that the kernel sends back after deleting it.

    ``entry_type`` is NEW_RULE for a policy rule, NEW_ROUTE for a route and NEW_ADDRESS for an address. Returns None for
    an address, or if ``body`` is empty.
    """
    if not body or entry_type == NEW_ADDRESS:
        return None
    return parse_rule(family, body) if entry_type == NEW_RULE else parse_route(family, body)


def _encode_entry(entry: Entry) -> tuple[int, bytes]:
    """Return the (message type, body) of the netlink request that adds an entry.

    An entry that was read from the kernel may carry its original ``message``, which is then reused.
    """
    family = PROTOCOL_FAMILY[entry.family]
    if isinstance(entry, PolicyRule):
        if entry.message:
            return NEW_RULE, entry.message
        source = entry.source
        header = struct.pack("=BxB4xB4x", family, source.prefix if source else 0, FR_ACT_TO_TBL)  # struct fib_rule_hdr
        header += attribute(FRA_SRC, _pack_address(source.family, source.network)) if source else b""
        header += attribute(FRA_IIFNAME, entry.incoming.encode() + b"\0") if entry.incoming else b""
        header += attribute(FRA_SPORT_RANGE, struct.pack("=HH", *entry.source_ports)) if entry.source_ports else b""
        header += attribute(FRA_DPORT_RANGE, struct.pack("=HH", *entry.ports)) if entry.ports else b""
        mark = entry.mark
        attrs = [(FRA_PRIORITY, entry.priority), (FRA_TABLE, entry.table)]
        attrs += [(FRA_FWMARK, mark.number), (FRA_FWMASK, mark.mask)] if mark else []
        return NEW_RULE, header + _u32_attributes(attrs) + attribute(FRA_PROTOCOL, bytes((entry.protocol,)))
    if isinstance(entry, Route):
        if entry.message:
            return NEW_ROUTE, entry.message
        cidr = entry.destination
        scope = SCOPE[entry.family]
        kind = LOCAL
        if entry.gateway or entry.kind == "unicast":
            scope = GLOBAL if entry.gateway else LINK
            kind = UNICAST
        header = struct.pack("=BB3xBBB4x", family, cidr.prefix, entry.protocol, scope, kind)
        if entry.gateway and not entry.next_hop:
            header += attribute(RTA_GATEWAY, _pack_address(*parse_address(entry.gateway)))
        destination = attribute(RTA_DST, _pack_address(cidr.family, cidr.network)) if cidr.prefix else b""
        device = _interface_index(entry.device) if kind == UNICAST else LOOPBACK_INDEX
        attrs = [(RTA_TABLE, entry.table), (RTA_NH_ID, entry.next_hop) if entry.next_hop else (RTA_OIF, device)]
        attrs += [(RTA_PRIORITY, entry.metric)] if entry.metric else []
        return NEW_ROUTE, header + destination + _u32_attributes(attrs)
    address = _pack_address(entry.family, entry.address.network)
    flags = IFA_F_NODAD if entry.family == 6 else 0
    header = struct.pack(
        "=BBBBI", family, entry.address.prefix, flags, SCOPE[entry.family], LOOPBACK_INDEX
    )  # ifaddrmsg
    if entry.family == 6 and entry.is_routable:
        header += attribute(IFA_CACHEINFO, DEPRECATED_FOREVER)
    return NEW_ADDRESS, header + attribute(IFA_LOCAL, address) + attribute(IFA_ADDRESS, address)


def _interface_index(name: str) -> int:
    try:
        return if_nametoindex(name)
    except OSError:
        return 0  # the kernel then chooses the interface, or reports that the gateway is unreachable


def _u32_attributes(pairs: Iterable[tuple[int, int]]) -> bytes:
    """Encode (type, value) pairs as 32-bit attributes."""
    return b"".join(attribute(attribute_type, struct.pack("=I", value)) for attribute_type, value in pairs)


def _pack_address(family: Family, address: int) -> bytes:
    return address.to_bytes(ADDRESS_BITS[family] // 8, "big")
