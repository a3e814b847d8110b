"""Read every program's ipsets for the simulator."""

from __future__ import annotations

from meshnet.core.kernel.netfilter import ipsets
from meshnet.core.kernel.netlink.client import decode_string, parse_attribute_list, parse_attributes
from meshnet.core.model.cidr import Family, enclosing_cidr
from meshnet.core.model.observed.network import IpSet, SetMember
from meshnet.core.model.ranges import merge_ranges

# From linux/netfilter/ipset/ip_set.h.
TRANSPORT = 7
MEMBER_FLAGS = 8
BITMASK = 12
NETMASK = 20
NOMATCH = 1 << 2
PORT_PROTOCOLS = (6, 17, 132, 136)
DIMENSIONS = (("ip",), ("net",), ("port",), ("ip", "port"), ("net", "port"))


def read_ipsets() -> tuple[IpSet, ...]:
    """Return the sets that can be simulated. A rule that uses any other set is undecided."""
    parsed = (_parse_set(name, messages) for name, messages in ipsets.dump_sets(lambda _: True).items())
    return tuple(ipset for ipset in parsed if ipset is not None)


def _parse_set(name: str, messages: list[dict[int, bytes]]) -> IpSet | None:
    dimensions = tuple(decode_string(messages[0][ipsets.TYPE]).partition(":")[2].split(","))
    options = parse_attributes(messages[0].get(ipsets.DATA, b""))
    bodies = [body for attrs in messages for body in parse_attribute_list(attrs.get(ipsets.MEMBERS, b""))]
    if not bodies:
        return IpSet(name, dimensions if dimensions in DIMENSIONS else ("ip",), ())
    if dimensions not in DIMENSIONS or BITMASK in options:
        return None
    members = []
    for attrs in map(parse_attributes, bodies):
        protocol = attrs[TRANSPORT][0] if TRANSPORT in attrs else None
        if int.from_bytes(attrs.get(MEMBER_FLAGS, b"")) & NOMATCH or protocol not in (None, *PORT_PROTOCOLS):
            return None
        cidr = None
        if ipsets.IP in attrs:
            (packed,) = parse_attributes(attrs[ipsets.IP]).values()
            family: Family = 4 if len(packed) == 4 else 6
            prefix = attrs.get(ipsets.CIDR, options.get(NETMASK))
            cidr = enclosing_cidr(family, int.from_bytes(packed), prefix[0] if prefix else 8 * len(packed))
        port = int.from_bytes(attrs.get(ipsets.PORT, b""))
        members.append(SetMember(cidr, (port, port) if ipsets.PORT in attrs else None, protocol))
    if dimensions == ("port",):
        port_ranges = merge_ranges([member.ports for member in members if member.ports])
        members = [SetMember(ports=ports) for ports in port_ranges]
    return IpSet(name, dimensions, tuple(members))
