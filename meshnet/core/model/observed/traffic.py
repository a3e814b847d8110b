"""Connections that were really attempted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.ports import Transport

Progress = Literal["answered", "pending", "unanswered", "half-open"]
"""pending: too young to tell. half-open: the server replied, but the client never completed the handshake."""

LOOPED = 100
"""So many connections to one server may be a proxy's loop."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """The latest of ``count`` connections from one address to one port of another, as the client addressed it.

    ``server``, ``server_port``: the destination after NAT. ``seen_as``: the source address after NAT.
    ``is_tracked``: whether conntrack has it. Otherwise its translation is unknown, and those fields repeat the others.
    ``age``: seconds since its last packet.
    ``interface``: where it arrived, if that was observed.
    ``socket_marks``: for this host's latest connections, the marks of those that it didn't accept itself, if known.
    """

    transport: Transport
    family: Family
    source: int
    source_port: int
    destination: int
    port: int
    server: int
    server_port: int
    seen_as: int
    progress: Progress
    is_tracked: bool = True
    age: int = 0
    count: int = 1
    interface: str = ""
    socket_marks: tuple[int, ...] | None = None

    @property
    def is_answered(self) -> bool:
        return self.progress == "answered"

    @property
    def has_failed(self) -> bool:
        return self.progress in ("unanswered", "half-open")

    @property
    def is_redirected(self) -> bool:
        return (self.server, self.server_port) != (self.destination, self.port)


def untracked_attempt(
    transport: Transport, family: Family, client: tuple[int, int], server: tuple[int, int], progress: Progress
) -> Attempt:
    return Attempt(transport, family, *client, *server, *server, client[0], progress, is_tracked=False)
