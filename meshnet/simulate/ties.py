"""Decide whether the order of chains with equal priority matters for a packet."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

from meshnet.core.rules.match import ACCEPTED
from meshnet.core.rules.packet import Connection, Packet

MAX_STATES = 500

PACKET_FIELDS = tuple(name for name in Packet.__slots__ if name != "hops")
_packet_values = attrgetter(*PACKET_FIELDS)
_connection_values = attrgetter(*Connection.__slots__)


class Contender(NamedTuple):
    """A chain, or the kernel's conntrack or NAT step."""

    name: str
    run: Callable[[Packet], str | None]
    reroutes: bool = False


class _Saved:
    def __init__(self, packet: Packet, routed_mark: int | None) -> None:
        self._packet = packet
        self._values = _packet_values(packet)
        self._connection = _connection_values(packet.connection) if packet.connection else ()
        self._hop_count = len(packet.hops)
        self.routed_mark = routed_mark
        sock = packet.tproxy_socket
        self.key = (
            (packet.five_tuple(), packet.mark, packet.state, None if packet.state else packet.zones),
            (sock and (sock.address, sock.port, sock.peer), self._connection, routed_mark),
            frozenset(packet.list_changes),
        )

    def restore(self) -> None:
        packet = self._packet
        for name, value in zip(PACKET_FIELDS, self._values, strict=True):
            setattr(packet, name, value)
        for name, value in zip(Connection.__slots__, self._connection, strict=False):
            setattr(packet.connection, name, value)
        del packet.hops[self._hop_count :]


def order_matters(packet: Packet, contenders: Sequence[Contender]) -> bool:
    """Try every order, and leave the packet as it was."""
    initial = _Saved(packet, None)
    pending = [(initial, frozenset(range(len(contenders))))]
    visited: set[Any] = set()
    results: set[Any] = set()
    while pending and len(results) < 2 and len(visited) < MAX_STATES:
        state, remaining = pending.pop()
        successors = []
        for index in remaining:
            state.restore()
            contender = contenders[index]
            mark = packet.mark
            verdict = contender.run(packet)
            if verdict in (None, ACCEPTED):
                routed_mark = packet.mark if contender.reroutes and packet.mark != mark else state.routed_mark
                successors.append((_Saved(packet, routed_mark), remaining - {index}))
            else:
                results.add(verdict)
        if all(after.key == state.key for after, _ in successors):  # nothing changes the packet any more
            if len(successors) == len(remaining):
                results.add(state.key)
            continue
        pending += [(after, rest) for after, rest in successors if (after.key, rest) not in visited]
        visited.update((after.key, rest) for after, rest in successors)
    initial.restore()
    return bool(pending) or len(results) > 1
