"""Receive the kernel's notifications about nftables and routing in the current network namespace."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from typing import NamedTuple

from meshnet.core.kernel import debug
from meshnet.core.kernel.netlink.client import (
    BUFFER_SIZE,
    NETFILTER,
    NFGENMSG_SIZE,
    ROUTE,
    decode_string,
    kernel_error,
    parse_attributes,
    parse_messages,
)
from meshnet.core.model.errors import ToolError

NFTABLES_GROUP = 1 << 6
ROUTING_GROUPS = 0x1 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 1 << 18
"""Links, and the addresses, routes and policy rules of both families (RTNLGRP_* in linux/rtnetlink.h)."""

NEW_ROUTE = 24
DELETE_ROUTE = 25

# From linux/netfilter/nf_tables.h. Every kind of object has its table in the same attribute.
NEW_TABLE = 0
DELETE_TABLE = 2
NEW_RULE = 6
DELETE_RULE = 8
NEW_GENERATION = 15
TABLE = 1
RULE_CHAIN = 2
GENERATION_PID = 2
GENERATION_PROGRAM = 3

APPEND = 0x800
SO_RCVBUFFORCE = 33
QUEUE_BYTES = 2 << 20
MAX_DATAGRAMS = 4096
"""For one read, so that a flood can't keep the reader from acting."""


class Event(NamedTuple):
    type: int
    flags: int
    body: bytes


OVERRUN = Event(-1, 0, b"")
"""Stands for the events that didn't fit in the socket's queue."""


class Subscription:
    def __init__(self, protocol: int, groups: int) -> None:
        try:
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
            self._socket.bind((0, groups))
        except OSError as error:
            raise kernel_error(error.errno or 0, "listening to netlink") from error
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, QUEUE_BYTES)
        except PermissionError:  # in a user namespace
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, QUEUE_BYTES)
        self.fd = self._socket.fileno()

    def read(self) -> Iterator[Event]:
        for data in self._datagrams():
            try:
                yield from [Event(*message[1:]) for message in parse_messages(data, "events")] or [OVERRUN]
            except ToolError as error:  # truncated
                debug.log_discarded(error)
                yield OVERRUN

    def discard(self) -> None:
        for _ in self._datagrams():
            pass

    def close(self) -> None:
        self._socket.close()

    def _datagrams(self) -> Iterator[bytes]:
        """Yield the queued datagrams, and an empty one where some were lost."""
        for _ in range(MAX_DATAGRAMS):
            try:
                yield self._socket.recv(BUFFER_SIZE)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                yield b""


def subscribe_to_routing() -> Subscription:
    return Subscription(ROUTE, ROUTING_GROUPS)


def subscribe_to_links() -> Subscription:
    return Subscription(ROUTE, 0x1)


def subscribe_to_nftables() -> Subscription:
    return Subscription(NETFILTER, NFTABLES_GROUP)


class NftChange(NamedTuple):
    """A change to nftables that the kernel reported.

    ``chain`` is only set for a rule, and ``is_insertion`` for a new one that isn't the last of its chain.
    """

    family: int
    table: str
    chain: str
    is_insertion: bool
    is_to_table: bool


def parse_nft_change(event: Event) -> NftChange:
    attributes = parse_attributes(event.body, NFGENMSG_SIZE)
    kind = event.type & 0xFF
    chain = decode_string(attributes.get(RULE_CHAIN, b"")) if kind in (NEW_RULE, DELETE_RULE) else ""
    is_insertion = kind == NEW_RULE and not event.flags & APPEND
    table = decode_string(attributes.get(TABLE, b""))
    return NftChange(event.body[0], table, chain, is_insertion, kind in (NEW_TABLE, DELETE_TABLE))


def parse_nft_author(event: Event) -> str | None:
    """Return the process that made a transaction, such as "nft (pid 7)", if the event ends one."""
    if event.type & 0xFF != NEW_GENERATION:
        return None
    attributes = parse_attributes(event.body, NFGENMSG_SIZE)
    pid = int.from_bytes(attributes.get(GENERATION_PID, b""))
    return f"{decode_string(attributes.get(GENERATION_PROGRAM, b'a process'))} (pid {pid})"
