"""Cheap values that change with meshnet's iptables-legacy rules and ipsets, for which the kernel sends no events."""

from __future__ import annotations

import ctypes
import socket
import struct
import zlib
from collections.abc import Iterator

from meshnet.core.kernel import libc
from meshnet.core.kernel.netfilter import ipsets
from meshnet.core.kernel.netfilter.xtables import TABLE_LIST_FILES
from meshnet.core.kernel.netlink.client import parse_attributes
from meshnet.core.model.cidr import Family
from meshnet.core.model.names import CHAIN_PREFIX, COMMENT_PREFIX, LAST_NAT_CHAIN, PROXY_ZONE_CHAIN, admitted_family

GET_INFO = 64
GET_ENTRIES = 65
INFO = struct.Struct("=32sI5I5III")
"""struct ipt_getinfo: the name, a mask of hooks, where their chains start and end, the number of rules, their size."""

ENTRIES_HEADER = struct.Struct("@32sI0Q")
FAMILIES: tuple[Family, ...] = (4, 6)
SOCKETS = {4: (socket.AF_INET, socket.IPPROTO_IP), 6: (socket.AF_INET6, socket.IPPROTO_IPV6)}
TARGET_OFFSET = {4: 88, 6: 140}
ENTRY_SIZE = {4: 112, 6: 168}
"""The layouts of struct ipt_entry and ip6t_entry. Both end with counters."""

TARGET_HEADER_SIZE = 32
TAG = COMMENT_PREFIX.encode()
SET_ELEMENTS = 24


def legacy_digests() -> dict[tuple[Family, bytes], int]:
    """Return a checksum of meshnet's rules in each table that has any. Raises OSError, also if a table just changed."""
    digests = {}
    for family in FAMILIES:
        for name in _legacy_tables(family):
            if rules := b"".join(_own_rules(family, name)):
                digests[family, name] = zlib.crc32(rules)
    return digests


def set_sizes() -> dict[str, bytes | None]:
    headers = ipsets.dump_sets(lambda name: name.startswith(CHAIN_PREFIX), ipsets.HEADER_ONLY)
    return {
        name: None if admitted_family(name) else parse_attributes(messages[0].get(ipsets.DATA, b"")).get(SET_ELEMENTS)
        for name, messages in headers.items()
    }


def _legacy_tables(family: Family) -> list[bytes]:
    try:
        with open(f"/proc/thread-self/net/{TABLE_LIST_FILES[family]}", "rb") as file:
            return file.read().split()
    except FileNotFoundError:
        return []


def _own_rules(family: Family, table: bytes) -> Iterator[bytes]:
    """Yield the rules without their counters and jump offsets, which change on their own or with foreign rules."""
    domain, level = SOCKETS[family]
    with socket.socket(domain, socket.SOCK_DGRAM) as sock:
        _, hooks, *offsets, _, size = INFO.unpack(_get_option(sock, level, GET_INFO, table, INFO.size))
        request = ENTRIES_HEADER.pack(table, size)
        entries = _get_option(sock, level, GET_ENTRIES, request, len(request) + size)[len(request) :]
    if PROXY_ZONE_CHAIN.encode() in entries or LAST_NAT_CHAIN.encode() in entries:
        yield size.to_bytes(4)  # a new rule anywhere in this table may be a NOTRACK or DNAT that must come first
    built_in = [range(offsets[hook], offsets[hook + 5]) for hook in range(5) if hooks >> hook & 1]
    offset = 0
    last_tag = entries.rfind(TAG)
    in_own_chain = False
    while offset <= last_tag or (in_own_chain and offset < size):
        target, length = struct.unpack_from("=HH", entries, offset + TARGET_OFFSET[family])
        rule = entries[offset : offset + length]
        target_name, argument = rule[target + 2 : target + TARGET_HEADER_SIZE], rule[target + TARGET_HEADER_SIZE :]
        if target_name.startswith(b"ERROR\0"):  # starts a chain
            in_own_chain = argument.startswith(CHAIN_PREFIX.encode())
        if in_own_chain or TAG in rule:
            position = next((offset - chain.start for chain in built_in if offset in chain), 0)
            is_jump = not target_name[0] and struct.unpack_from("=i", argument)[0] >= 0
            yield rule[: TARGET_OFFSET[family]] + rule[ENTRY_SIZE[family] : target] + position.to_bytes(4)
            yield b"" if is_jump else target_name.partition(b"\0")[0] + argument
        offset += length


def _get_option(sock: socket.socket, level: int, option: int, request: bytes, size: int) -> bytes:
    """Python's getsockopt can't pass a request."""
    buffer = ctypes.create_string_buffer(request, size)
    libc.call("getsockopt", sock.fileno(), level, option, buffer, ctypes.byref(ctypes.c_uint(size)))
    return buffer.raw
