"""UDP flows, and the bounded table that decides which one makes room for the next.

Three quarters of the table are protected for established flows, in which the client has sent again after an answer. A
flood of single datagrams therefore can't displace them.
"""

from __future__ import annotations

import socket
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Generic, Protocol, TypeVar

from meshnet.core.model.observed.sockets import Process
from meshnet.proxy.events.event import Kind
from meshnet.proxy.ledger import Direction
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.connections import client_key
from meshnet.proxy.udp.conntrack import Timeouts

Send = Callable[[memoryview], int]

STREAM_SECONDS = 2.0
"""Conntrack treats an answered flow as a stream if it is still active after this long (nf_conntrack_udp_packet)."""

EXPIRY_MARGIN_SECONDS = 0.5
NEW_FLOW_SHARE = 4
"""New flows can claim one in this many places from established ones."""


def discard(_data: memoryview) -> int:
    return 0


@dataclass(slots=True, eq=False)
class Flow:
    """The datagrams between one client socket and one destination.

    ``sender`` and ``local`` are the addresses that the listener sees, and ``client`` and ``destination`` those before
    NAT. ``send`` forwards a datagram, ``receive`` reads an answer, and ``reply`` passes it on to the client.
    """

    direction: Direction
    key: Hashable
    sender: Endpoint
    local: Endpoint
    client: Endpoint
    destination: Endpoint
    started: float
    last_used: float
    upstream: socket.socket | None = None
    upstream_flow: tuple[Endpoint, Endpoint] | None = None
    upstream_zone: int | None = None  # in conntrack, once a datagram has been sent
    first_digest: int | None = None  # the hash of the first datagram
    ancestors: tuple[Flow, ...] = ()  # earlier flows that may have sent that datagram, each to the next
    send: Send = discard
    receive: Send = discard
    reply: Send = discard
    review_at: float = 0.0  # until then, the client's datagrams are sent without any check
    reviews: int = 0
    replies: int = 0
    is_established: bool = False  # the client has sent again after an answer
    is_stopped: bool = False  # the last attempt to connect it was refused, or failed
    queue: OrderedDict[Flow, None] = field(init=False)  # its client's flows, least recently used first
    sent: int = 0
    received: int = 0
    host: str | None = None
    refusal_reason: str | None = None
    error: str | None = None
    uid: int | None = None
    process: Process | None = None
    rule: str = ""
    via: str = ""
    rejected_by: str = ""
    is_published: bool = False  # as refused, so its end is no further event

    kind: ClassVar[Kind] = "connection"
    protocol: ClassVar[str] = "udp"
    server_name: ClassVar[None] = None

    @property
    def real_client(self) -> Endpoint:
        return self.client

    @property
    def address(self) -> str | None:
        return None if self.host else self.destination.host

    def has_expired(self, now: float, timeouts: Timeouts) -> bool:
        """Return whether conntrack has forgotten the flow, or is about to."""
        is_stream = (self.is_established or self.replies > 1) and self.last_used - self.started > STREAM_SECONDS
        return now - self.last_used > (timeouts.stream if is_stream else timeouts.exchange) - EXPIRY_MARGIN_SECONDS


class FlowTable:
    """Holds at most ``limit`` flows. A new flow is never refused, because UDP doesn't say when an old one is over.

    The client with the most flows loses its least recently used one. Established flows are kept apart, because
    otherwise single datagrams from many forged addresses would displace them.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._new = ByClient[Flow]()
        self._established = ByClient[Flow]()
        self.by_key: dict[Hashable, Flow] = {}

    def add(self, flow: Flow) -> None:
        self.by_key[flow.key] = flow
        self._new.add(flow)

    def establish(self, flow: Flow) -> None:
        self._new.remove(flow)
        flow.is_established = True
        self._established.add(flow)

    def remove(self, flow: Flow) -> None:
        del self.by_key[flow.key]
        (self._established if flow.is_established else self._new).remove(flow)

    def occupancy(self) -> tuple[int, int]:
        """Return the number of flows, and its limit."""
        return len(self.by_key), self._limit

    def flow_to_evict(self) -> Flow | None:
        """Return the flow to close before another is added, or None if there is room."""
        if len(self.by_key) < self._limit:
            return None
        has_enough_new = self._new.count * NEW_FLOW_SHARE >= self._limit
        return (self._new if has_enough_new else self._established).oldest_of_largest_client()


class Owned(Protocol):
    client: Endpoint
    direction: Direction
    queue: OrderedDict[Any, None]


Item = TypeVar("Item", bound=Owned)


class ByClient(Generic[Item]):
    """Each client's flows or ports. Every operation takes constant time, because a flood evicts with each datagram."""

    def __init__(self) -> None:
        self.count = 0
        self._queues: dict[str, OrderedDict[Item, None]] = {}
        self._clients_by_size: dict[int, OrderedDict[str, None]] = {}
        self._largest = 0

    def add(self, item: Item) -> None:
        client = client_key(item.client.host, item.direction)
        item.queue = self._queues.setdefault(client, OrderedDict())
        item.queue[item] = None
        self._resize(client, len(item.queue) - 1, len(item.queue))

    def remove(self, item: Item) -> None:
        client = client_key(item.client.host, item.direction)
        del item.queue[item]
        if not item.queue:
            del self._queues[client]
        self._resize(client, len(item.queue) + 1, len(item.queue))

    def count_of(self, flow: Flow) -> int:
        """Return how many items the client of ``flow`` has."""
        return len(self._queues.get(client_key(flow.client.host, flow.direction), ()))

    def oldest_of_largest_client(self) -> Item:
        client = next(iter(self._clients_by_size[self._largest]))
        return next(iter(self._queues[client]))

    def _resize(self, client: str, before: int, after: int) -> None:
        self.count += after - before
        if before:
            del self._clients_by_size[before][client]
            if not self._clients_by_size[before]:
                del self._clients_by_size[before]
        if after:
            self._clients_by_size.setdefault(after, OrderedDict())[client] = None
        if after > self._largest or self._largest not in self._clients_by_size:
            self._largest = after
