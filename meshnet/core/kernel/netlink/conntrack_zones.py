"""Move conntrack entries to other zones. The kernel can't change an entry's zone, so each is deleted and made again."""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable

from meshnet.core.kernel.netlink import conntrack as ct
from meshnet.core.kernel.netlink import conntrack_create as create
from meshnet.core.kernel.netlink.client import (
    NESTED,
    NETFILTER,
    NFGENMSG_SIZE,
    PROTOCOL_FAMILY,
    UNSUPPORTED_ERRNOS,
    Netlink,
    attribute,
    kernel_error,
    nfgenmsg,
    parse_attributes,
)
from meshnet.core.kernel.netlink.routes import CREATE
from meshnet.core.model.cidr import Family
from meshnet.core.model.marks import Mark
from meshnet.core.model.value import value

# Attribute types from linux/netfilter/nfnetlink_conntrack.h.
MARK_MASK = 21
TUPLE_ZONE = ct.TUPLE_ZONE

Zones = tuple[int, int]
"""The zones of the original and the reply direction."""


@value
class Flow:
    """A connection as its first packet left the sender."""

    family: Family
    protocol: int
    source: int
    destination: int
    zones: Zones
    source_port: int = 0


def move_entries(family: Family, mark: Mark, zones_for: Callable[[Flow], Zones], label: int | None = None) -> int:
    """Move the open connections with a connection mark, or with a label, to ``zones_for(flow)``.

    Returns how many were lost on the way.
    """
    selector = attribute(ct.MARK, struct.pack("!I", mark.number)) + attribute(MARK_MASK, struct.pack("!I", mark.mask))
    selector = selector if label is None else b""  # the kernel can't filter by label
    with Netlink(NETFILTER, "conntrack entries") as netlink:
        try:
            bodies = netlink.dump(ct.GET, nfgenmsg(PROTOCOL_FAMILY[family]) + selector, repeat_until_stable=False)
        except OSError as error:
            if error.errno in UNSUPPORTED_ERRNOS:
                return 0
            raise kernel_error(error.errno or 0, "listing conntrack entries") from error
        entries = (entry for body in bodies if (entry := _Entry(family, body)).is_open and entry.has(mark, label))
        return sum(not entry.move(netlink, zones_for(entry.flow)) for entry in entries)


class _Entry:
    def __init__(self, family: Family, body: bytes) -> None:
        self._family = family
        self._attrs = attrs = parse_attributes(body, NFGENMSG_SIZE)
        original = parse_attributes(attrs[ct.TUPLE_ORIG])
        reply = parse_attributes(attrs[ct.TUPLE_REPLY])
        self._protocol, (self._source, self._destination) = ct.decode_tuple(family, attrs[ct.TUPLE_ORIG])
        _, (self._translated_destination, self._translated_source) = ct.decode_tuple(family, attrs[ct.TUPLE_REPLY])
        tcp = parse_attributes(parse_attributes(attrs.get(ct.PROTOINFO, b"")).get(ct.PROTOINFO_TCP, b""))
        self._tcp_state = int.from_bytes(tcp.get(ct.TCP_STATE, b""))
        self.is_open = self._protocol == ct.UDP or self._tcp_state in ct.OPEN_TCP_STATES
        original_zone = int.from_bytes(original.get(TUPLE_ZONE, attrs.get(ct.ZONE, b"")))
        reply_zone = int.from_bytes(reply.get(TUPLE_ZONE, attrs.get(ct.ZONE, b"")))
        self.flow = Flow(
            family, self._protocol, self._source[0], self._destination[0], (original_zone, reply_zone), self._source[1]
        )

    def has(self, mark: Mark, label: int | None) -> bool:
        has_label = label is not None and ct.decode_labels(self._attrs.get(ct.LABELS, b"")) >> label & 1
        return bool(has_label) or mark.matches(int.from_bytes(self._attrs.get(ct.MARK, b"")))

    def move(self, netlink: Netlink, zones: Zones) -> bool:
        """Return False if the entry was deleted and could not be made again."""
        if zones == self.flow.zones:
            return True
        header = nfgenmsg(PROTOCOL_FAMILY[self._family])
        if zones[0] != self.flow.zones[0]:  # a datagram may have started a second entry since the rules changed
            netlink.request(ct.DELETE, 0, header + self._key(zones))
        gone, _ = netlink.request(ct.DELETE, 0, header + self._key(self.flow.zones))
        if gone == errno.ENOENT:
            return True
        code, _ = netlink.request(create.NEW, CREATE, header + self._key(zones) + self._state())
        return code == 0

    def _key(self, zones: Zones) -> bytes:
        """Encode the original tuple and the zones. meshnet uses a reply zone only if it equals the original one."""
        original_zone, reply_zone = zones
        number = struct.pack("!H", original_zone)
        original = ct.encode_tuple(self._family, self._protocol, (self._source, self._destination))
        if original_zone == reply_zone:
            return attribute(ct.TUPLE_ORIG | NESTED, original) + (attribute(ct.ZONE, number) if reply_zone else b"")
        return attribute(ct.TUPLE_ORIG | NESTED, original + attribute(TUPLE_ZONE, number))

    def _state(self) -> bytes:
        """Encode everything but the key."""
        status = int.from_bytes(self._attrs[ct.STATUS]) & create.ANSWERED
        reply = ct.encode_tuple(self._family, self._protocol, (self._destination, self._source))
        state = attribute(ct.TUPLE_REPLY | NESTED, reply) + attribute(ct.STATUS, struct.pack("!I", status))
        state += b"".join(
            attribute(kind, self._attrs[kind]) for kind in (create.TIMEOUT, ct.MARK, ct.LABELS) if kind in self._attrs
        )
        if self._tcp_state:
            state += create.encode_tcp_state(self._tcp_state)
        for kind, before, after in (
            (create.NAT_SOURCE, self._source, self._translated_source),
            (create.NAT_DESTINATION, self._destination, self._translated_destination),
        ):
            if before != after:
                state += create.encode_nat(kind, self._family, after)
        return state


def __getattr__(name: str) -> object:
    """Return one of the constants that 0.3.0 had in this module."""
    for module in (create, ct):
        if not name.startswith("_") and hasattr(module, name):
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
