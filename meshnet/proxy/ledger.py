"""The proxy's bookkeeping: open flows, which reveal redirect loops, and statistics counters."""

from __future__ import annotations

import socket
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from meshnet.proxy.health.outcomes import Outcomes
from meshnet.proxy.original_destination import Endpoint
from meshnet.proxy.tcp.peers import are_peers

Direction = Literal["inbound", "outbound"]
Flow = tuple[Endpoint, Endpoint]
"""The (source, destination) of a connection."""


@dataclass(slots=True)
class Usage:
    """A number of open connections, and the bytes that clients have sent and received."""

    open: int = 0
    sent: int = 0
    received: int = 0

    def add(self, sent: int, received: int) -> None:
        self.sent += sent
        self.received += received

    def with_open(self, byte_counts: Collection[tuple[int, int]]) -> Usage:
        """Return these totals plus the (sent, received) of each open connection."""
        total = Usage(len(byte_counts), self.sent, self.received)
        for sent, received in byte_counts:
            total.add(sent, received)
        return total


class Ledger:
    """Tracks the (source, destination) flow of every accepted and upstream connection, and holds the counters."""

    def __init__(self) -> None:
        self._accepted_flows: dict[Flow, int] = {}  # number of open connections per flow
        self._upstream_flows: dict[Flow, Direction] = {}
        self._upstream_sockets: dict[Flow, socket.socket] = {}  # only for TCP
        self.accepted: dict[Direction, int] = {"inbound": 0, "outbound": 0}
        self.finished: dict[Direction, Usage] = {"inbound": Usage(), "outbound": Usage()}
        # Each counter is a number of connections.
        self.loops_refused = 0
        self.direct_refused = 0  # tried to reach the proxy itself, or a localhost-only service from outside the pod
        self.limit_refused = 0  # over the connection limit
        self.headers_refused = 0  # invalid or late PROXY protocol or X-Forwarded-For header
        self.without_client_address = 0  # the load balancer reported no client address
        self.expired = 0  # closed after the idle timeout
        self.evicted = 0  # closed to make room for a new connection
        self.upstream_failures = 0
        self.broken = 0  # failed while relaying data
        self.last_failure = ""
        self.outcomes = Outcomes()  # only of inbound traffic

    def is_loop(self, direction: Direction, flow: Flow, accepted: socket.socket | None = None) -> bool:
        """Return whether an accepted connection is the sidecar's own upstream connection, redirected back to it.

        There is one exception. When the application connects to its own pod, the sidecar handles the connection twice:
        first as outbound, then as inbound. That is not a loop.

        A client may also pick a port that the proxy already uses in its name. Pass the ``accepted`` TCP socket to tell
        such a port clash from a loop.
        """
        upstream_direction = self._upstream_flows.get(flow)
        if upstream_direction is None or (upstream_direction, direction) == ("outbound", "inbound"):
            return False
        upstream = self._upstream_sockets.get(flow)
        if accepted is None or upstream is None:
            return True
        try:
            return are_peers(accepted, upstream)
        except PermissionError:  # without CAP_NET_ADMIN the proxy uses only its own addresses, which can't clash
            return True

    def in_use(self, flow: Flow) -> bool:
        """Return whether an open connection already has this source and destination."""
        return flow in self._accepted_flows or flow in self._upstream_flows

    def add(self, flow: Flow) -> None:
        """Register an accepted connection."""
        # Keep a count, because a new connection can reuse the flow of one that is still closing.
        self._accepted_flows[flow] = self._accepted_flows.get(flow, 0) + 1

    def add_upstream(self, direction: Direction, flow: Flow, sock: socket.socket | None = None) -> None:
        """Register an upstream connection that the proxy opened."""
        self._upstream_flows[flow] = direction
        if sock is not None:
            self._upstream_sockets[flow] = sock

    def remove(self, flow: Flow, upstream_flow: Flow | None) -> None:
        """Unregister a closed connection and its upstream connection, if it had one."""
        self._accepted_flows[flow] -= 1
        if not self._accepted_flows[flow]:
            del self._accepted_flows[flow]
        self.remove_upstream(upstream_flow)

    def remove_upstream(self, upstream_flow: Flow | None) -> None:
        if upstream_flow is not None:
            self._upstream_flows.pop(upstream_flow, None)
            self._upstream_sockets.pop(upstream_flow, None)

    def record_failure(self, reason: str) -> None:
        """Count a failed upstream connection and keep its reason for the statistics."""
        self.upstream_failures += 1
        self.last_failure = reason

    def stats(self) -> dict[str, int | str]:
        """Return the counters, keyed by their names in the JSON output.

        The accepted connections include the refused ones. For UDP, ``upstream_failures`` includes dropped datagrams.
        The output also has ``records_lost``, the number of dropped log records.
        """
        return {
            "accepted_inbound": self.accepted["inbound"],
            "accepted_outbound": self.accepted["outbound"],
            "loops_refused": self.loops_refused,
            "direct_refused": self.direct_refused,  # for example, connections to the proxy's own port
            "limit_refused": self.limit_refused,
            "headers_refused": self.headers_refused,
            "without_client_address": self.without_client_address,
            "evicted": self.evicted,
            "expired": self.expired,
            "upstream_failures": self.upstream_failures,
            "broken": self.broken,  # connections that failed while relaying data
            "open": sum(self._accepted_flows.values()),
            "last_failure": self.last_failure,
        }
