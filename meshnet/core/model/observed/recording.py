"""The packet headers and rule traces that ``doctor --watch`` recorded for one connection. There is no payload."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from meshnet.core.model.cidr import Family
from meshnet.core.model.observed.sockets import Connection, ListeningSocket, Process
from meshnet.core.model.observed.symptom import Symptom
from meshnet.core.model.ports import Transport

FIN = 0x01
SYN = 0x02
RST = 0x04
ACK = 0x10
SEQUENCE_MASK = 0xFFFFFFFF
MAX_SIGHTINGS = 6000
MAX_CONTENTS = 8
MAX_SPANS = 1000
CLASSIFIED_BYTES = 900
"""At least this much of each packet's data is classified."""

PORT_UNREACHABLE = "port unreachable"
Endpoint = tuple[int, int]
"""An address and a port."""

PortPair = tuple[int, int]
"""The ports of a flow, the lower one first."""

Span = tuple[int, int]
"""From one millisecond of the recording to another."""

ContentKind = Literal[
    "data",
    "proxy-header",  # code: the client's port
    "socks-hello",
    "socks-choice",  # code: the method, or the result of the login
    "socks4",  # code: the command or the reply
    "socks5",  # the same
    "http-connect",
    "http-request",  # code: 1 if it is addressed to a proxy
    "http-head",  # the same
    "http-status",  # code: the status. length: that of the whole response, if it is known
    "http-chunked",  # a status whose body ends with http-end
    "http-stream",  # a status whose body ends with the connection
    "http-end",
    "tls-hello",
    "tls-handshake",
    "tls-alert",  # code: its description
    "tls-close",  # an encrypted alert, or a warning
    "tls-data",  # code: the number of records. length: that of each, if they are equal
    "dns-query",
    "dns-answer",  # code: the result
    "ssh",
    "udp-handshake",
]

Point = Literal["in", "out", "prerouting", "output", "user", "conntrack"]
"""in, out: on an interface. prerouting, output: where a rule trace starts. user: output, from the user in question.

conntrack: the packet's addresses after NAT, as its conntrack entry has them.
"""


@dataclass(frozen=True, slots=True)
class RuleHit:
    """A rule that a traced packet matched. ``number`` is its position in the chain, 0 for the policy, -1 if unknown."""

    table: str
    chain: str
    number: int
    drops: bool = False


@dataclass(frozen=True, slots=True)
class Content:
    """The class of a message.

    Messages with the same first bytes have the same ``digest``. Those with the same ``gist`` may differ as much as a
    proxy changes them. In a finished recording both are serial numbers, and 0 matches nothing.
    """

    kind: ContentKind
    code: int = 0
    length: int = 0
    digest: int = 0
    gist: int = 0


@dataclass(frozen=True, slots=True)
class Sighting:
    """One packet at one point.

    ``identity`` survives NAT: TCP's sequence number, or a datagram's IP id and length.
    ``size``: the length of the payload.
    ``error``: if set, this is an ICMP error, and the other header fields are those of the packet that it quotes.
    ``place``: an index of ``Recording.places``.
    ``link``: the interface. For a trace, it is the one that the packet was routed to, if any.
    """

    family: Family
    transport: Transport
    source: int
    source_port: int
    destination: int
    port: int
    identity: int
    acknowledged: int = 0
    flags: int = 0
    size: int = 0
    error: str = ""
    point: Point = "in"
    place: int = 0
    link: str = ""
    milliseconds: int = 0
    rules: tuple[RuleHit, ...] = ()
    microseconds: int = 0  # within that millisecond
    contents: tuple[Content, ...] = ()

    @property
    def time(self) -> float:
        return self.milliseconds + self.microseconds / 1000

    @property
    def ports(self) -> PortPair:
        return (self.port, self.source_port) if self.port < self.source_port else (self.source_port, self.port)

    @property
    def is_on_wire(self) -> bool:
        return self.point in ("in", "out")

    @property
    def sender(self) -> Endpoint:
        return self.source, self.source_port

    @property
    def receiver(self) -> Endpoint:
        return self.destination, self.port

    @property
    def can_open(self) -> bool:
        """Whether this can be a connection's first packet."""
        return not self.error and (self.transport == "udp" or self.flags & (SYN | ACK) == SYN)


@dataclass(frozen=True, slots=True)
class Backlog:
    """How many connections wait for a TCP listener to accept them."""

    port: int
    length: int
    limit: int


@dataclass(frozen=True, slots=True)
class Place:
    """A network namespace, with its listeners and the sockets of the recorded connections.

    ``unaccepted``: the local port and the client's port of those that stayed in one of the ``backlogs``.
    ``relay_ports``: the ports on which a web server is configured as a proxy.
    """

    name: str
    sockets: tuple[ListeningSocket, ...] = ()
    connections: tuple[Connection, ...] = ()
    backlogs: tuple[Backlog, ...] = ()
    unaccepted: tuple[tuple[int, int], ...] = ()
    relay_ports: tuple[int, ...] = ()
    header_ports: tuple[int, ...] = ()  # those whose server is configured to demand a PROXY header


@dataclass(frozen=True, slots=True)
class ProxyReason:
    """Why one of meshnet's proxies refused or lost the connection of a client. ``uid`` is who says so."""

    family: Family
    transport: Transport
    source: int
    source_port: int
    text: str
    uid: int


@dataclass(frozen=True, slots=True)
class TunDevice:
    name: str
    owner: Process


@dataclass(frozen=True, slots=True)
class Neighbour:
    family: Family
    address: int
    link: str


@dataclass(frozen=True, slots=True)
class Recording:
    """The packet headers and rule traces that were recorded for one connection.

    ``places`` has the watched namespace, and then the containers on its bridges that the connection entered.

    ``silent_neighbours``: those that didn't answer ARP or neighbour discovery.
    ``trace_gap``: why there is no rule trace, if there are rules. ``is_complete``: whether no packet was missed.
    ``blind``: when the data of other connections was missed. ``sampled``: the bulk flows that were read only in part.
    """

    symptom: Symptom
    milliseconds: int
    sightings: tuple[Sighting, ...]
    places: tuple[Place, ...]
    tun_devices: tuple[TunDevice, ...] = ()
    silent_neighbours: tuple[Neighbour, ...] = ()
    trace_gap: str = ""
    is_complete: bool = True
    blind: tuple[Span, ...] = ()
    sampled: tuple[PortPair, ...] = ()
    is_own_attempt: bool = False
    reasons: tuple[ProxyReason, ...] = ()
