"""What the embedded sidecar is told: one value, derived from a spec, handed to a child process as JSON."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from meshnet.model.cidr import parse_address, parse_cidr
from meshnet.model.errors import InvalidValue
from meshnet.model.names import INBOUND_MARK, OUTBOUND_PORT, PASSTHROUGH4, PASSTHROUGH6, SIDECAR_ID
from meshnet.model.ports import MAX_PORT, PortRange, parse_port_range
from meshnet.model.spec import ALL, Spec, port
from meshnet.model.value import value

if TYPE_CHECKING:
    from typing import Any

    from meshnet.model.cidr import Cidr, Family
    from meshnet.model.spec import ClientAddress, ConnectTo, Inbound, InboundMode, OutboundMode

MOST_CONNECTIONS = 100_000
LONGEST_SECONDS = 366 * 86400


@value
class Settings:
    """Everything that decides what the sidecar listens on, dials and runs as.

    ``inbound_mark`` goes on an upstream socket that keeps the client's address, ``outbound_mark`` on outbound ones when
    the sidecar's identity is a mark. ``connect_to`` is ``original`` (the destination that the client meant) or
    ``loopback``: 127.0.0.1 / ::1 at the same port. Only connections to ``loopback_ports`` are led there, since services
    that listen on localhost alone rely on it that nobody else reaches them. ``guests`` says that outbound connections
    also come from outside, from virtual machines.
    ``uid`` and ``gid`` of None stay as they are.

    ``client_address`` says where the client's address is found, and ``trusted_peers`` who may name one.

    ``connections`` limits the open ones in each direction, ``client_connections`` the inbound ones of one client.
    ``connect_seconds`` limits a dial, ``idle_seconds`` how long nothing may pass, and ``half_closed_seconds`` the same
    once one side has finished.
    ``segment_sizes`` (inbound, outbound) are announced by the listeners, so that a capture shows who answered.
    ``log`` is the file for a record of each connection, or ``-`` for standard error.
    """

    inbound_mode: InboundMode = "tproxy"
    inbound_ports: PortRange = port(15006)
    outbound_mode: OutboundMode = "redirect"
    outbound_port: int = OUTBOUND_PORT
    original_source: bool = True
    inbound_mark: int = INBOUND_MARK
    outbound_mark: int | None = None
    passthrough4: str = PASSTHROUGH4
    passthrough6: str = PASSTHROUGH6
    uid: int | None = SIDECAR_ID
    gid: int | None = SIDECAR_ID
    families: tuple[Family, ...] = (4, 6)
    connect_to: ConnectTo = "original"
    loopback_ports: tuple[PortRange, ...] = ()
    guests: bool = False
    client_address: ClientAddress = "connection"
    trusted_peers: tuple[Cidr, ...] = ()
    connections: int = 4096
    client_connections: int = 2048
    connect_seconds: float = 5.0
    idle_seconds: float = 86400.0
    half_closed_seconds: float = 600.0
    segment_sizes: tuple[int, ...] = ()
    log: str | None = None

    def __post_init__(self) -> None:
        if not self.families or any(family not in (4, 6) for family in self.families):
            raise InvalidValue(f"not address families ({list(self.families)})", "[4], [6] or [4, 6]")
        for word, family in ((self.passthrough4, 4), (self.passthrough6, 6)):
            if parse_address(word)[0] != family:
                raise InvalidValue(
                    f"not an IPv{family} address ({word})", PASSTHROUGH4 if family == 4 else PASSTHROUGH6
                )
        if self.listens_inbound and self.listens_outbound and self.inbound_ports.covers(self.outbound_port):
            raise InvalidValue(f"port {self.outbound_port} is inbound and outbound", "two different ports")
        if min(self.connections, self.client_connections) < 1 or self.connections > MOST_CONNECTIONS:
            raise InvalidValue(f"not a limit of connections ({self.connections})", f"1 to {MOST_CONNECTIONS}")
        for seconds in (self.connect_seconds, self.idle_seconds, self.half_closed_seconds):
            if not 0 < seconds <= LONGEST_SECONDS:
                raise InvalidValue(
                    f"not a time limit ({seconds})", f"more than 0 and at most {LONGEST_SECONDS} seconds"
                )
        if self.segment_sizes and (len(self.segment_sizes) != 2 or not all(n > 87 for n in self.segment_sizes)):
            raise InvalidValue(f"not two segment sizes ({list(self.segment_sizes)})", "such as [1386, 1387]")

    @property
    def listens_inbound(self) -> bool:
        return self.inbound_mode != "none"

    @property
    def listens_outbound(self) -> bool:
        return self.outbound_mode != "none"

    @property
    def transparent(self) -> bool:
        """Listeners take connections to addresses and ports that are not theirs (ip(7), IP_TRANSPARENT)."""
        return self.inbound_mode == "tproxy"

    @property
    def own_ports(self) -> frozenset[int]:
        """Every port that this sidecar listens on."""
        inbound = range(self.inbound_ports.first, self.inbound_ports.last + 1) if self.listens_inbound else ()
        return frozenset((*inbound, *((self.outbound_port,) if self.listens_outbound else ())))

    def connects_to_loopback(self, port: int) -> bool:
        """Whether an inbound connection to a port goes on to 127.0.0.1 or ::1."""
        return self.connect_to == "loopback" and any(ports.covers(port) for ports in self.loopback_ports)

    def passthrough(self, family: Family) -> str:
        return self.passthrough4 if family == 4 else self.passthrough6

    def to_json(self) -> str:
        """One line, for another process of meshnet that reads it with ``from_json``."""
        return json.dumps({name: getattr(self, name) for name in self.__match_args__}, default=str)

    @staticmethod
    def from_json(text: str) -> Settings:
        """Return the settings in a line of ``to_json``. InvalidValue."""
        try:
            found: dict[str, Any] = {
                name: tuple(word) if isinstance(word, list) else word for name, word in json.loads(text).items()
            }
            inbound, loopback = parse_port_range(found["inbound_ports"]), map(parse_port_range, found["loopback_ports"])
            peers = tuple(map(parse_cidr, found["trusted_peers"]))
            found |= {"inbound_ports": inbound, "loopback_ports": tuple(loopback), "trusted_peers": peers}
            return Settings(**found)
        except (ValueError, TypeError, AttributeError, KeyError) as error:
            raise InvalidValue(f"not settings ({error})", "a line as written by to_json") from error


def settings_of(spec: Spec, families: tuple[Family, ...] = ()) -> Settings:
    """The sidecar that a spec describes. ``families`` are by default the spec's; both, if that leaves them to the host.

    With several uids or gids the first is taken: the rules know them all, a process has one of each.
    """
    sidecar = spec.sidecar
    return Settings(
        inbound_mode=spec.inbound.mode if spec.inbound.active else "none",
        inbound_ports=spec.inbound.port,
        outbound_mode=spec.outbound.mode if spec.outbound.active else "none",
        outbound_port=spec.outbound.port,
        original_source=spec.inbound.original_source,
        connect_to=spec.inbound.connect_to,
        loopback_ports=loopback_ports(spec.inbound),
        inbound_mark=spec.marks.inbound_mark.apply_to(0),
        outbound_mark=sidecar.mark,
        passthrough4=spec.passthrough.ipv4.address,
        passthrough6=spec.passthrough.ipv6.address,
        uid=sidecar.uids[0] if sidecar.uids else None,
        gid=sidecar.gids[0] if sidecar.gids else None,
        families=families or ((4, 6) if spec.families == "auto" else spec.families),
        guests=bool(spec.interfaces.all_guests),
        client_address=spec.inbound.client_address,
        trusted_peers=spec.inbound.trusted_peers,
    )


def loopback_ports(inbound: Inbound) -> tuple[PortRange, ...]:
    """The ports that may be connected to at the loopback address: those that a spec captures by name."""
    if inbound.connect_to == "original" or inbound.ports == ALL:
        return ()
    captured = bytearray(MAX_PORT + 2)
    for ports, is_captured in (*((item, 1) for item in inbound.ports), *((item, 0) for item in inbound.exclude_ports)):
        captured[ports.first : ports.last + 1] = bytes([is_captured]) * (ports.last - ports.first + 1)
    found: list[PortRange] = []
    first = captured.find(1)
    while first >= 0:
        after = captured.find(0, first)
        found.append(PortRange(first, after - 1))
        first = captured.find(1, after)
    return tuple(found)
