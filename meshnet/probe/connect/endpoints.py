"""What the caller names with ``--connect`` and ``--reach``. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import ip_address
from typing import NamedTuple

from meshnet.core.model import arguments
from meshnet.core.model.hostname import join_host_port, normalise_host_name

MAX_PATH_LENGTH = 500
"""The token that identifies a request follows its path, and a capture has only the start of a packet."""

PORT_AND_PATH = re.compile(r"([0-9]{1,5})(/[!-~]*)?")
HOST_AND_PORT = re.compile(r"(?:\[([0-9a-fA-F.]*:[0-9a-fA-F:.]*)\]|([^:\[\]]+)):([0-9]{1,5})")


class ApplicationPort(NamedTuple):
    """A port of the application. With a ``path``, it speaks HTTP, and that path must get a good answer."""

    number: int
    path: str = ""

    def __str__(self) -> str:
        return f"{self.number}{self.path}"


class Destination(NamedTuple):
    """A server that the pod must reach. ``host`` is an address or a name, whose final dot turns the search list off."""

    host: str
    port: int

    @property
    def name(self) -> str | None:
        """The name to look up, or None if the host is an address."""
        return normalise_host_name(self.host)

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


def as_ports(connect: int | str | Iterable[int | str]) -> tuple[ApplicationPort, ...]:
    """Return the ports in a value such as ``[9000, "8080/healthz"]``. Raises InvalidValue."""
    entries = (connect,) if isinstance(connect, int | str) else arguments.as_tuple("connect", connect)
    return tuple(dict.fromkeys(map(_as_port, entries)))


def as_destinations(reach: str | Iterable[str]) -> tuple[Destination, ...]:
    """Return the destinations in a value such as ``["db:5432", "[fd00::5]:443"]``. Raises InvalidValue."""
    entries = (reach,) if isinstance(reach, str) else arguments.as_tuple("reach", reach)
    return tuple(dict.fromkeys(map(_as_destination, entries)))


def _as_port(entry: int | str) -> ApplicationPort:
    if not isinstance(entry, str):
        arguments.check_number("connect", entry, arguments.PORTS)
        return ApplicationPort(int(entry))
    match = PORT_AND_PATH.fullmatch(entry)
    if match is None or int(match[1]) not in arguments.PORTS:
        hint = "use a port from 1 to 65535, or add a percent-encoded path, as in 8080/healthz"
        raise arguments.invalid("connect", entry, hint)
    path = match[2] or ""
    if len(path) > MAX_PATH_LENGTH:
        raise arguments.invalid("connect", entry, f"use a path of at most {MAX_PATH_LENGTH} characters")
    return ApplicationPort(int(match[1]), path)


def _as_destination(entry: str) -> Destination:
    match = HOST_AND_PORT.fullmatch(entry) if isinstance(entry, str) else None
    host = _as_host(match[1] or match[2]) if match else None
    if match is None or host is None or int(match[3]) not in arguments.PORTS:
        raise arguments.invalid("reach", entry, "use HOST:PORT, such as db:5432, 10.0.0.5:443 or [fd00::5]:443")
    return Destination(host, int(match[3]))


def _as_host(text: str) -> str | None:
    if name := normalise_host_name(text):
        return f"{name}." if text.endswith(".") else name
    try:
        address = ip_address(text)
    except ValueError:
        return None
    if address.is_unspecified or address.is_multicast:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address)
