"""Settings of the embedded sidecar. They are derived from a spec and passed to the sidecar process as JSON."""

from __future__ import annotations

import json
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from meshnet.core.model.cidr import Cidr, Family, parse_address, parse_cidr
from meshnet.core.model.errors import InvalidValue, UsageError
from meshnet.core.model.host_spec import AnySpec, HostSpec
from meshnet.core.model.names import INBOUND_MARK, OUTBOUND_PORT, PASSTHROUGH4, PASSTHROUGH6, SIDECAR_ID
from meshnet.core.model.ports import MAX_PORT, PortRange, Transport, parse_port_range
from meshnet.core.model.spec import ALL, ClientAddress, ConnectTo, Inbound, InboundMode, OutboundMode, Ports, port
from meshnet.proxy.outbound_listener import OutboundListener as OutboundListener

MAX_CONNECTIONS = 100_000
DEFAULT_FLOWS = 16384
DRAIN_SECONDS = 20
MAX_TIMEOUT_SECONDS = 366 * 86400
TCP_MIN_MSS = 88


@dataclass(frozen=True, slots=True)
class Settings:
    """The sidecar's listeners, upstream connections, identity and limits.

    Attributes:
        original_source: Connect to the application from the client's address.
        inbound_mark: Packet mark for upstream sockets that use the client's address.
        outbound_mark: Packet mark for outbound sockets, if the rules identify the sidecar by a mark.
        passthrough4, passthrough6: Source addresses for connecting to the application if ``original_source`` is off.
        uid, gid: The ids to run as. None keeps the current id.
        connect_to: Where inbound connections go: their ``original`` destination, or the same port on ``loopback``.
        loopback_ports: The only ports that may be forwarded to loopback. Other localhost services must stay private.
        guests: Also accept outbound connections from guests (VMs or nested containers).
        client_address: Where to get the client's address: ``connection``, ``proxy-protocol`` or ``x-forwarded-for``.
        trusted_peers: The load balancers that may report a client address.
        max_connections: Limit on open connections per direction.
        max_per_client: Limit on open inbound connections per client.
        connect_seconds: Timeout for opening an upstream connection.
        idle_seconds, half_closed_seconds: Idle timeouts for open and half-closed connections.
        segment_sizes: MSS values for the inbound and outbound listeners, to tell them apart in a packet capture.
        log: Path of the connection log, or ``-`` for standard error.
        drain_seconds: How long open connections may continue after SIGTERM.
        ready_port: The port for start-up and readiness probes.
        outbound_original_source, outbound_original_port: Connect to servers from a forwarded client's address and port.
        udp_mode: How inbound UDP is intercepted.
        udp_listeners: Each inbound UDP port of the proxy, with the application's port, or 0 if it serves several.
        udp_ports: The application's intercepted UDP ports, if the spec lists them.
        max_flows: Limit on UDP flows per direction.
        max_total: Limit on open connections in both directions together. ``fit_limits`` sets it and lowers the others.
        silence_seconds: Drop a connection if a peer leaves data or window probes unanswered for this long.
        host_listeners: The listeners for a Host spec. The ``outbound_`` mode and ports then describe only the first.
        ends_with_parent: Be killed when the process that started the proxy exits.
        check_port: Be ready only while the rules send the proxy's own connections to this port back to it.
        checks_passthrough: Make those connections to 127.0.0.6 and ::6, instead of the pod's addresses.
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
    max_connections: int = MAX_CONNECTIONS
    max_per_client: int = MAX_CONNECTIONS
    connect_seconds: float = 5.0
    idle_seconds: float = 86400.0
    half_closed_seconds: float = 3600.0
    segment_sizes: tuple[int, ...] = ()
    log: str | None = None
    drain_seconds: float = 0.0
    ready_port: int | None = None
    outbound_original_source: bool = False
    outbound_original_port: bool = False
    outbound_udp_port: int | None = None
    udp_mode: InboundMode = "none"
    udp_listeners: tuple[tuple[int, int], ...] = ()
    udp_ports: tuple[PortRange, ...] = ()
    max_flows: int = DEFAULT_FLOWS
    max_total: int = 2 * MAX_CONNECTIONS
    silence_seconds: float = 80.0
    host_listeners: tuple[OutboundListener, ...] = ()
    ends_with_parent: bool = True
    check_port: int | None = None
    checks_passthrough: bool = False

    def __post_init__(self) -> None:
        if not self.families or any(family not in (4, 6) for family in self.families):
            raise InvalidValue(f"invalid address families {list(self.families)}", "use [4], [6] or [4, 6]")
        for address, family in ((self.passthrough4, 4), (self.passthrough6, 6)):
            if parse_address(address)[0] != family:
                example = PASSTHROUGH4 if family == 4 else PASSTHROUGH6
                raise InvalidValue(
                    f"invalid source address for the proxy: {address} is not an IPv{family} address",
                    f"set passthrough.ipv{family} to an address such as {example}",
                )
        if self.listens_inbound and self.listens_outbound and self.inbound_ports.covers(self.outbound_port):
            raise InvalidValue(
                f"the proxy cannot listen on port {self.outbound_port} for both inbound and outbound traffic",
                "set inbound.port and outbound.port to different ports",
            )
        if min(self.max_connections, self.max_per_client) < 1 or self.max_connections > MAX_CONNECTIONS:
            raise InvalidValue(
                f"invalid connection limits ({self.max_connections} in total, {self.max_per_client} per client)",
                f"use numbers from 1 to {MAX_CONNECTIONS}",
            )
        for seconds in (self.connect_seconds, self.idle_seconds, self.half_closed_seconds, self.silence_seconds):
            if not 0 < seconds <= MAX_TIMEOUT_SECONDS:
                raise InvalidValue(
                    f"invalid timeout {seconds}", f"use a positive number of seconds, up to {MAX_TIMEOUT_SECONDS}"
                )
        if self.segment_sizes and (len(self.segment_sizes) != 2 or min(self.segment_sizes) < TCP_MIN_MSS):
            raise InvalidValue(
                f"invalid segment_sizes {list(self.segment_sizes)}",
                f"give an inbound and an outbound MSS, each at least {TCP_MIN_MSS} bytes, such as [1386, 1387]",
            )
        if not 1 <= self.max_flows <= MAX_CONNECTIONS:
            raise InvalidValue(f"invalid flow limit {self.max_flows}", f"use a number from 1 to {MAX_CONNECTIONS}")
        if self.ready_port in self.listener_ports:
            raise InvalidValue(
                f"the proxy already uses port {self.ready_port} for intercepted traffic",
                "pass another port to --ready-port, such as 15021",
            )

    @property
    def listens_inbound(self) -> bool:
        return self.inbound_mode != "none"

    @property
    def listens_outbound(self) -> bool:
        return self.outbound_mode != "none"

    @property
    def transparent(self) -> bool:
        """Whether the listeners need IP_TRANSPARENT to accept connections for other addresses and ports."""
        return self.inbound_mode == "tproxy"

    def outbound_listeners(self, transport: Transport) -> tuple[OutboundListener, ...]:
        if self.host_listeners:
            return tuple(listener for listener in self.host_listeners if listener.transport == transport)
        number = self.outbound_udp_port
        if transport == "tcp":
            number = self.outbound_port if self.listens_outbound else None
        if number is None:
            return ()
        is_tproxy = self.outbound_mode == "tproxy"
        return (OutboundListener(transport, number, is_tproxy, not is_tproxy, self.guests and not is_tproxy),)

    def is_transparent(self, listener: OutboundListener) -> bool:
        """With inbound TPROXY, other programs' rules may send guests' connections to the outbound listener too."""
        return self.transparent or listener.is_tproxy

    @property
    def listener_ports(self) -> frozenset[int]:
        """Every port that this sidecar listens on."""
        inbound = range(self.inbound_ports.first, self.inbound_ports.last + 1) if self.listens_inbound else ()
        return frozenset((*inbound, *(listener.port for listener in self.outbound_listeners("tcp"))))

    @property
    def udp_listener_ports(self) -> frozenset[int]:
        outbound = (listener.port for listener in self.outbound_listeners("udp"))
        return frozenset((*(listener for listener, _ in self.udp_listeners), *outbound))

    @property
    def udp_modes(self) -> tuple[InboundMode, ...]:
        """The interception mode of each direction that has a UDP listener: ``tproxy`` if any of them uses it."""
        inbound = (self.udp_mode,) if self.udp_listeners else ()
        if not (outbound := self.outbound_listeners("udp")):
            return inbound
        return (*inbound, "tproxy" if any(listener.is_tproxy for listener in outbound) else "redirect")

    def connects_to_loopback(self, port: int) -> bool:
        """Return whether inbound connections to ``port`` are forwarded to 127.0.0.1 or ::1."""
        return self.connect_to == "loopback" and any(ports.covers(port) for ports in self.loopback_ports)

    def passthrough_address(self, family: Family) -> str:
        """Return the source address for connections to the application when the client's address is not preserved."""
        return self.passthrough4 if family == 4 else self.passthrough6

    def to_json(self) -> str:
        """Serialise the settings as one line of JSON."""
        field_names = self.__match_args__
        return json.dumps({name: getattr(self, name) for name in field_names}, default=str)

    @staticmethod
    def from_json(text: str) -> Settings:
        """Parse the output of ``to_json``. Raises InvalidValue if it is malformed."""
        try:
            fields: dict[str, Any] = {
                name: tuple(setting) if isinstance(setting, list) else setting
                for name, setting in json.loads(text).items()
            }
            fields["inbound_ports"] = parse_port_range(fields["inbound_ports"])
            fields["loopback_ports"] = tuple(map(parse_port_range, fields["loopback_ports"]))
            fields["trusted_peers"] = tuple(map(parse_cidr, fields["trusted_peers"]))
            fields["udp_ports"] = tuple(map(parse_port_range, fields.get("udp_ports", ())))
            fields["udp_listeners"] = tuple(map(tuple, fields.get("udp_listeners", ())))
            fields["host_listeners"] = tuple(OutboundListener(*entry) for entry in fields.get("host_listeners", ()))
            return Settings(**fields)
        except (ValueError, TypeError, AttributeError, KeyError) as error:
            raise InvalidValue(
                f"invalid sidecar settings ({error})", "pass the output of Settings.to_json()"
            ) from error


def settings_from_spec(spec: AnySpec, families: tuple[Family, ...] = (), ports: Collection[int] = ()) -> Settings:
    """Return the sidecar settings for a spec.

    ``families`` defaults to the spec's families, or to both if the spec has ``auto``. If the spec lists several uids or
    gids, the sidecar runs as the first. ``ports`` selects the rules of a Host spec that this proxy serves.
    """
    if isinstance(spec, HostSpec):
        return _host_settings(spec, families or (4, 6), ports)
    if ports:
        raise UsageError("--port selects rules of a Host spec", "remove it, or set inbound.port and outbound.port")
    sidecar = spec.sidecar
    return Settings(
        inbound_mode=spec.inbound.mode if spec.inbound.active else "none",
        inbound_ports=spec.inbound.port,
        outbound_mode=spec.outbound.mode if spec.outbound.active else "none",
        outbound_port=spec.outbound.port,
        original_source=spec.inbound.original_source,
        connect_to=spec.inbound.connect_to,
        loopback_ports=loopback_ports(spec.inbound),
        inbound_mark=spec.marks.inbound_mark.apply_to(0),  # a new socket starts with mark 0
        outbound_mark=sidecar.mark,
        passthrough4=spec.passthrough.ipv4.address,
        passthrough6=spec.passthrough.ipv6.address,
        uid=sidecar.uids[0] if sidecar.uids else None,
        gid=sidecar.gids[0] if sidecar.gids else None,
        families=families or ((4, 6) if spec.families == "auto" else spec.families),
        guests=bool(spec.interfaces.all_guests),
        client_address=spec.inbound.client_address,
        trusted_peers=spec.inbound.trusted_peers,
        outbound_original_source=spec.outbound.original_source,
        outbound_original_port=spec.outbound.original_port,
        outbound_udp_port=dict(spec.outbound.listeners).get("udp"),
        udp_mode=spec.inbound.mode if spec.inbound.udp_active else "none",
        udp_listeners=tuple((listener, _only_port(ports)) for listener, ports in spec.inbound.udp_listeners),
        udp_ports=_listed_ports(spec.inbound.udp_ports, spec.inbound.exclude_ports) if spec.inbound.udp_active else (),
    )


def _host_settings(spec: HostSpec, families: tuple[Family, ...], ports: Collection[int]) -> Settings:
    from meshnet.proxy.host_plan import HostProxyPlan  # loads the compiler, which `meshnet run` leaves to its child

    plan = HostProxyPlan(spec, ports)
    listeners = plan.listeners()
    identity = plan.identity()
    tcp = next((listener for listener in listeners if listener.transport == "tcp"), None)
    mode: OutboundMode = "none"
    if tcp is not None:
        mode = "tproxy" if tcp.is_tproxy else "redirect"
    return Settings(
        inbound_mode="none",
        outbound_mode=mode,
        outbound_port=tcp.port if tcp else OUTBOUND_PORT,
        outbound_udp_port=next((listener.port for listener in listeners if listener.transport == "udp"), None),
        outbound_mark=identity.mark,
        uid=identity.uid,
        gid=identity.gid,
        families=families,
        guests=any(capture.selector.direction == "in" for capture in plan.captures),
        outbound_original_source=spec.proxy.original_source,
        outbound_original_port=spec.proxy.original_port,
        host_listeners=listeners,
    )


def _only_port(ports: Ports) -> int:
    return ports[0].first if ports != ALL and len(ports) == 1 and ports[0].is_single else 0


def loopback_ports(inbound: Inbound) -> tuple[PortRange, ...]:
    """Return the ports that may be forwarded to loopback: ``inbound.ports`` minus the excluded ports.

    The result is empty unless the spec has ``connectTo: loopback`` and lists its ports explicitly.
    """
    return () if inbound.connect_to == "original" else _listed_ports(inbound.ports, inbound.exclude_ports)


def _listed_ports(included: Ports, excluded: tuple[PortRange, ...]) -> tuple[PortRange, ...]:
    if included == ALL:
        return ()
    # One byte per port: 1 if it is intercepted. The extra 0 after MAX_PORT ends the last range.
    intercepted = bytearray(MAX_PORT + 2)
    for ports in included:
        intercepted[ports.first : ports.last + 1] = b"\1" * (ports.last - ports.first + 1)
    for ports in excluded:
        intercepted[ports.first : ports.last + 1] = b"\0" * (ports.last - ports.first + 1)
    ranges: list[PortRange] = []
    first = intercepted.find(1)
    while first >= 0:
        end = intercepted.find(0, first)
        ranges.append(PortRange(first, end - 1))
        first = intercepted.find(1, end)
    return tuple(ranges)
