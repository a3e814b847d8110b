"""A socket that listens, and the process that holds it."""

from __future__ import annotations

from meshnet.model.cidr import format_address
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family
    from meshnet.model.ports import Transport


@value
class Process:
    """``net_admin``: it may use foreign addresses and set marks."""

    pid: int
    name: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    net_admin: bool = False

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid}, uid {self.uid})"


@value
class ListeningSocket:
    """``address`` None is every address. ``both``: a socket of IPv6 that takes IPv4 too. ``uid`` is the user who made
    it; ``process`` is None if it can't be seen from here."""

    transport: Transport
    family: Family
    address: int | None
    port: int
    uid: int = 0
    mark: int = 0
    transparent: bool = False
    dual_stack: bool = False
    process: Process | None = None

    @property
    def families(self) -> tuple[Family, ...]:
        return (4, 6) if self.dual_stack else (self.family,)

    def __str__(self) -> str:
        address = "*" if self.address is None else format_address(self.family, self.address)
        return f"{f'[{address}]' if ':' in address else address}:{self.port}"
