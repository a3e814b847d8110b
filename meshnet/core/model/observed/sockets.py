"""Listening sockets and the processes that own them."""

from __future__ import annotations

from dataclasses import dataclass

from meshnet.core.model.cidr import Family, format_address
from meshnet.core.model.ports import Transport


@dataclass(frozen=True, slots=True)
class Process:
    """A process. ``net_admin`` is whether it may bind non-local addresses and set marks (CAP_NET_ADMIN)."""

    pid: int
    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    net_admin: bool = False
    net_raw: bool = False  # CAP_NET_RAW also allows transparent sockets, and marks since Linux 5.17

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid}, uid {self.uid})"


@dataclass(frozen=True, slots=True)
class ListeningSocket:
    """A listening socket in a live namespace.

    ``address`` is None for the wildcard address. ``dual_stack`` marks an IPv6 socket that also accepts IPv4. ``uid`` is
    the user who created the socket. ``process`` is None if the owning process is not visible. Unless it
    ``has_known_options``, ``mark``, ``transparent`` and ``dual_stack`` are only the kernel's defaults.
    """

    transport: Transport
    family: Family
    address: int | None
    port: int
    uid: int = 0
    mark: int = 0
    transparent: bool = False
    dual_stack: bool = False
    process: Process | None = None
    has_known_options: bool = True

    @property
    def may_be_transparent(self) -> bool:
        return self.transparent or not self.has_known_options

    @property
    def families(self) -> tuple[Family, ...]:
        return (4, 6) if self.dual_stack else (self.family,)

    def __str__(self) -> str:
        address = "*" if self.address is None else format_address(self.family, self.address)
        return f"[{address}]:{self.port}" if ":" in address else f"{address}:{self.port}"


@dataclass(frozen=True, slots=True)
class Connection:
    """A connected TCP or UDP socket. An IPv4-mapped address counts as IPv4.

    ``outgoing`` is whether the owner dialled. The kernel doesn't record that, so it is inferred from the local port.
    ``state`` is syn-sent, established or closing.
    """

    transport: Transport
    family: Family
    address: int
    port: int
    peer_address: int
    peer_port: int
    state: str = "established"
    outgoing: bool = False
    uid: int = 0
    mark: int = 0
    transparent: bool = False
    process: Process | None = None
