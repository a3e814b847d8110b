"""Change the sets of admitted addresses over netlink. Starting ``nft`` or ``ipset`` would take longer than a lookup.

Addresses are in network byte order. The methods raise OSError, with ENOENT if the set doesn't exist.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterator, Mapping
from typing import Protocol

from meshnet.core.kernel.netfilter import ipsets, nft_table
from meshnet.core.kernel.netlink.client import (
    ACK,
    NESTED,
    NETFILTER,
    NFGENMSG_SIZE,
    REQUEST,
    Netlink,
    attribute,
    decode_string,
    message,
    nfgenmsg,
    parse_attribute_list,
    parse_attributes,
    text_attribute,
)
from meshnet.core.model.names import NFT_TABLE_COMMENT, admitted_family

# From linux/netfilter/nf_tables.h.
GET_SET = nft_table.SUBSYSTEM << 8 | 10
NEW_ELEMENTS = nft_table.SUBSYSTEM << 8 | 12
GET_ELEMENTS = nft_table.SUBSYSTEM << 8 | 13
DELETE_ELEMENTS = nft_table.SUBSYSTEM << 8 | 14
TABLE = 1
SET = 2
ELEMENTS = 3
ITEM = 1
KEY = 1
VALUE = 1
ELEMENT_TIMEOUT = 4
CREATE = 0x400
BATCH_ELEMENTS = 256

# From linux/netfilter/ipset/ip_set.h.
IPSET_ADD = ipsets.SUBSYSTEM << 8 | 9
IPSET_DELETE = ipsets.SUBSYSTEM << 8 | 10
IPSET_TEST = ipsets.SUBSYSTEM << 8 | 11
IPSET_TIMEOUT = 6
IPSET_FULL = 4352


class AdmittedSet(Protocol):
    def has(self, address: bytes) -> bool: ...

    def addresses(self) -> set[bytes]: ...

    def add(self, seconds: Mapping[bytes, int]) -> None:
        """Add each address for so many seconds. One that is in the set gets the new timeout, and never leaves it."""

    def discard(self, addresses: Collection[bytes]) -> None: ...


def find_sets(netlink: Netlink) -> dict[str, AdmittedSet]:
    """Return the sets of the current namespace by name, whichever backend has them."""
    names = ipsets.dump_sets(lambda name: bool(admitted_family(name)), ipsets.HEADER_ONLY)
    sets: dict[str, AdmittedSet] = {name: _Ipset(netlink, name) for name in names}
    for table in (name for name, comment in nft_table.inet_tables() if comment == NFT_TABLE_COMMENT):
        for body in list(netlink.stream(GET_SET, nfgenmsg(nft_table.INET) + text_attribute(TABLE, table))):
            if admitted_family(name := decode_string(parse_attributes(body, NFGENMSG_SIZE)[SET])):
                sets[name] = _NftSet(netlink, table, name)
    return sets


def read_admitted() -> dict[str, set[bytes]]:
    """Return the addresses in each set of the current namespace."""
    with Netlink(NETFILTER, "admitted addresses") as netlink:
        return {name: admitted_set.addresses() for name, admitted_set in find_sets(netlink).items()}


class _NftSet:
    def __init__(self, netlink: Netlink, table: str, name: str) -> None:
        self._netlink = netlink
        self._header = nfgenmsg(nft_table.INET) + text_attribute(TABLE, table) + text_attribute(SET, name)

    def has(self, address: bytes) -> bool:
        return not self._netlink.request(GET_ELEMENTS, 0, self._body({address: 0}))[0]

    def addresses(self) -> set[bytes]:
        bodies = self._netlink.dump(GET_ELEMENTS, self._header, repeat_until_stable=False)
        lists = (parse_attribute_list(parse_attributes(body, NFGENMSG_SIZE).get(ELEMENTS, b"")) for body in bodies)
        return {parse_attributes(parse_attributes(item)[KEY])[VALUE] for items in lists for item in items}

    def add(self, seconds: Mapping[bytes, int]) -> None:
        for part in _in_parts(seconds):
            # Before Linux 6.12, adding an element again doesn't change its timeout.
            present = list(filter(self.has, part))
            self._commit(*self._deletion(present), (NEW_ELEMENTS, {address: seconds[address] for address in part}))

    def discard(self, addresses: Collection[bytes]) -> None:
        for part in _in_parts(addresses):
            self._commit(*self._deletion(part))

    def _deletion(self, addresses: list[bytes]) -> list[tuple[int, dict[bytes, int]]]:
        """Return requests that add the addresses and delete them, because deleting an expired one is an error."""
        return [(kind, dict.fromkeys(addresses, 0)) for kind in (NEW_ELEMENTS, DELETE_ELEMENTS) if addresses]

    def _commit(self, *requests: tuple[int, Mapping[bytes, int]]) -> None:
        flags = [REQUEST | CREATE] * (len(requests) - 1) + [REQUEST | CREATE | ACK]
        messages = (
            message(kind, flag, 0, self._body(some)) for flag, (kind, some) in zip(flags, requests, strict=True)
        )
        _check(self._netlink.send_batch(nft_table.batch(*messages)))

    def _body(self, seconds: Mapping[bytes, int]) -> bytes:
        return self._header + attribute(ELEMENTS | NESTED, b"".join(map(_element, seconds, seconds.values())))


def _element(address: bytes, seconds: int) -> bytes:
    timeout = attribute(ELEMENT_TIMEOUT, (seconds * 1000).to_bytes(8)) if seconds else b""
    return attribute(ITEM | NESTED, attribute(KEY | NESTED, attribute(VALUE, address)) + timeout)


def _in_parts(addresses: Collection[bytes]) -> Iterator[list[bytes]]:
    ordered = list(addresses)
    return (ordered[start : start + BATCH_ELEMENTS] for start in range(0, len(ordered), BATCH_ELEMENTS))


class _Ipset:
    def __init__(self, netlink: Netlink, name: str) -> None:
        self._netlink = netlink
        version = attribute(ipsets.PROTOCOL, bytes((ipsets.VERSION,)))
        self._header = nfgenmsg(ipsets.INET) + version + text_attribute(ipsets.NAME, name)

    def has(self, address: bytes) -> bool:
        return not self._request(IPSET_TEST, address)

    def addresses(self) -> set[bytes]:
        bodies = self._netlink.dump(ipsets.LIST, self._header, repeat_until_stable=False)
        lists = (
            parse_attribute_list(parse_attributes(body, NFGENMSG_SIZE).get(ipsets.MEMBERS, b"")) for body in bodies
        )
        return {parse_attribute_list(parse_attributes(item)[ipsets.IP])[0] for items in lists for item in items}

    def add(self, seconds: Mapping[bytes, int]) -> None:
        for address, timeout in seconds.items():
            option = attribute(IPSET_TIMEOUT | ipsets.NLA_F_NET_BYTEORDER, timeout.to_bytes(4))
            _check(self._request(IPSET_ADD, address, option))

    def discard(self, addresses: Collection[bytes]) -> None:
        for address in addresses:
            _check(self._request(IPSET_DELETE, address))

    def _request(self, command: int, address: bytes, option: bytes = b"") -> int:
        kind = (ipsets.IPV4 if len(address) == 4 else ipsets.IPV6) | ipsets.NLA_F_NET_BYTEORDER
        member = attribute(ipsets.IP | NESTED, attribute(kind, address)) + option
        return self._netlink.request(command, 0, self._header + attribute(ipsets.DATA | NESTED, member))[0]


def _check(code: int) -> None:
    if code:
        raise OSError(code, "the set is full" if code in (errno.ENFILE, IPSET_FULL) else os.strerror(code))
