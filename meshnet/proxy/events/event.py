"""What an event says. A connection or a UDP flow is its own event, so one that nobody reads costs no object."""

from __future__ import annotations

import time
from typing import Literal, Protocol

from meshnet.core.model.observed.sockets import Process
from meshnet.proxy.ledger import Direction
from meshnet.proxy.original_destination import Endpoint

Kind = Literal["connection", "lookup", "packet"]
"""A UDP flow is a connection too. A packet is one that the kernel refused."""


class Event(Protocol):
    """An attempt of a client. ``started`` is on the monotonic clock.

    ``rule`` is the label of the rule that matched, and ``via`` its upstream. ``rejected_by`` is the rule that refused
    it, which can be a later one that matched its address or its server name. All three may be empty.
    """

    direction: Direction
    started: float
    client: Endpoint
    uid: int | None
    process: Process | None
    destination: Endpoint
    host: str | None
    rule: str
    via: str
    rejected_by: str
    sent: int
    received: int
    refusal_reason: str | None
    error: str | None

    @property
    def kind(self) -> Kind: ...

    @property
    def protocol(self) -> str: ...

    @property
    def real_client(self) -> Endpoint: ...

    @property
    def address(self) -> str | None: ...

    @property
    def server_name(self) -> str | None: ...


class Attempt:
    """An event that relays nothing, such as a lookup or a refused packet. A protocol without ports has port 0."""

    direction: Direction = "outbound"
    process: Process | None = None
    server_name: str | None = None
    error: str | None = None
    via = ""
    sent = received = 0
    weight = 1
    """How many connections it stands for. A client sends several queries before one connection."""

    def __init__(
        self,
        kind: Kind,
        protocol: str,
        client: Endpoint,
        destination: Endpoint,
        *,
        refusal_reason: str | None = None,
        rule: str = "",
        host: str | None = None,
        uid: int | None = None,
    ) -> None:
        self.kind: Kind = kind
        self.protocol = protocol
        self.started = time.monotonic()
        self.client = client
        self.uid = uid
        self.destination = destination
        self.host = host
        self.address = None if host else destination.host
        self.refusal_reason = refusal_reason
        self.rule = rule
        self.rejected_by = rule if refusal_reason else ""

    @property
    def real_client(self) -> Endpoint:
        return self.client
