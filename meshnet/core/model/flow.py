"""Flows and their dispositions.

A flow describes the first packet of a connection. Its disposition is the outcome: proxied, direct, dropped and so on.
"""

from __future__ import annotations

from typing import Literal

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.disposition import Disposition as Disposition
from meshnet.core.model.value import value

FlowTransport = Literal["tcp", "udp", "icmp"]
Direction = Literal["in", "out"]
State = Literal["NEW", "ESTABLISHED", "RELATED", "INVALID", "UNTRACKED"]


@value
class Flow:
    """A packet that enters or leaves a pod, normally the first of a connection.

    Pass everything after the two addresses by keyword.

    ``direction``: relative to the pod.
    ``source``, ``destination``: addresses as integers.
    ``port``: the destination port, or the ICMP type.
    ``interface``: where the packet enters, or where it would leave if no rule applied.
    ``uid``, ``gid``: the owner of the sending socket, or None for packets from outside.
    ``mark``: the mark set by the sender.
    ``state``: the conntrack state.
    ``transparent``: whether the sender may use a non-local source address (IP_TRANSPARENT).
    ``cgroup``: the sender's cgroup v2 path without the leading slash, or None if unknown.
    ``forwarded``: whether an incoming packet is addressed to another host.
    ``source_mac``: a deprecated way to pass ``mac``.
    ``mac``: the source address of an incoming packet's frame, or None if unknown.
    ``exit``: the interface through which a forwarded packet would leave, or empty if unknown.
    ``to_closed_port``: whether it is known that no application listens on an incoming packet's destination.
    """

    direction: Direction
    family: Family
    transport: FlowTransport
    source: int
    destination: int
    port: int
    interface: str
    uid: int | None = None
    gid: int | None = None
    mark: int = 0
    source_port: int = 40000
    groups: tuple[int, ...] = ()
    state: State = "NEW"
    transparent: bool = False
    cgroup: str | None = None
    forwarded: bool = False
    source_mac: str | None = None
    mac: str | None = None
    exit: str = ""
    to_closed_port: bool = False

    def __post_init__(self) -> None:
        if self.mac is None and self.source_mac is not None:
            object.__setattr__(self, "mac", self.source_mac)

    @property
    def endpoints(self) -> str:
        return f"{self._format_host(self.source)} > {self._format_host(self.destination)}:{self.port}/{self.transport}"

    def __str__(self) -> str:
        endpoints = self.endpoints
        if self.direction == "in":
            return f"in via {self.interface}: {endpoints}"
        sender = f"uid {self.uid} gid {self.gid}" + (f" mark {self.mark:#x}" if self.mark else "")
        sender += f" cgroup /{self.cgroup}" if self.cgroup else ""
        return f"out via {self.interface}, {sender}: {endpoints}"

    def _format_host(self, address: int) -> str:
        text = format_address(self.family, address)
        return f"[{text}]" if self.family == 6 else text


@value
class Prediction:
    """The expected outcome of a flow. ``reason`` is the path of the spec field that determines it.

    For a flow that a capture decides, ``spec`` is the name of its spec, and ``port`` the port of its proxy. A flow
    that is forwarded is "redirected" to ``address`` and ``port``, and gets this host's address if ``hairpin`` is set.
    """

    disposition: Disposition
    reason: str
    spec: str = ""
    port: int | None = None
    address: int | None = None
    hairpin: bool = False
