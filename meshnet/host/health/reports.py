"""Parse what ``proxy/health/server.py`` sends. A pod can send anything, so every value is checked."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, TypeVar

from meshnet.core.model.cidr import Family, format_address, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.observed.application import Application
from meshnet.core.model.observed.sidecar_setup import SidecarSetup
from meshnet.core.model.ports import MAX_PORT, Transport
from meshnet.core.model.text import printable
from meshnet.proxy.health.outcomes import MAX_FAILURE_TIMES, MAX_TARGETS
from meshnet.proxy.health.server import REPORT_VERSION

T = TypeVar("T")
TRANSPORTS: tuple[Transport, ...] = ("tcp", "udp")
MAX_REPORT_BYTES = 1 << 17
MAX_AGE_SECONDS = 1e10
MAX_MARK = 0xFFFFFFFF
MAX_ERRNO = 4095
MAX_REASON_LENGTH = 120


@dataclass(frozen=True, slots=True)
class History:
    """How many seconds ago the last ``success`` and the latest ``failures`` were."""

    success: float | None
    failures: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Refusal:
    family: Family
    peer: int
    is_trusted: bool
    reason: str


@dataclass(frozen=True, slots=True)
class Headers:
    transport: Transport
    history: History
    last_refusal: Refusal | None


@dataclass(frozen=True, slots=True)
class Target:
    """An address that the proxy connected to for an inbound client. ``errno`` is that of the last failure."""

    transport: Transport
    family: Family
    address: int
    port: int
    is_local: bool
    errno: int
    history: History

    def __str__(self) -> str:
        host = format_address(self.family, self.address)
        return f"[{host}]:{self.port}" if self.family == 6 else f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Report:
    """The answer of one process."""

    ports: tuple[int, ...]
    headers: tuple[Headers, ...]
    targets: tuple[Target, ...]
    applications: tuple[Application, ...] = ()
    setup: SidecarSetup | None = None


def parse_report(data: bytes) -> Report:
    """Raises ValueError if the report is invalid, or of another version."""
    try:
        document = json.loads(data)
        if document["version"] != REPORT_VERSION:
            raise ValueError("unknown version")
        parts = [(name, document["transports"][name]) for name in TRANSPORTS if name in document["transports"]]
        return Report(
            tuple(_integer(port, MAX_PORT) for port in _list(document["ports"], MAX_PORT)),
            tuple(_headers(name, part["headers"]) for name, part in parts),
            tuple(_target(name, entry) for name, part in parts for entry in _list(part["targets"], 2 * MAX_TARGETS)),
            tuple(
                Application(name, *_address(host), _integer(port, MAX_PORT))
                for name, _ in parts
                for host, port in _list(document.get("applications", []), MAX_TARGETS)
            ),
            _setup(document["setup"]) if document.get("setup") else None,
        )
    except (TypeError, LookupError, RecursionError, InvalidValue) as error:
        raise ValueError("invalid report") from error


def _setup(entry: Any) -> SidecarSetup:
    return SidecarSetup(
        ports=tuple(_integer(port, MAX_PORT) for port in _list(entry["ports"], MAX_PORT)),
        original_source=_typed(entry["original_source"], bool),
        inbound_mark=_integer(entry["inbound_mark"], MAX_MARK),
        outbound_mark=_integer(entry["outbound_mark"], MAX_MARK),
        source_addresses=tuple(format_address(*_address(text)) for text in _list(entry["source_addresses"], 2)),
        connects_to_loopback=_typed(entry["connects_to_loopback"], bool),
    )


def _headers(transport: Transport, entry: Any) -> Headers:
    if entry["refusal"] is None:
        return Headers(transport, _history(entry), None)
    peer, is_trusted, reason = entry["refusal"]
    text = printable(_typed(reason, str), MAX_REASON_LENGTH)
    return Headers(transport, _history(entry), Refusal(*_address(peer), _typed(is_trusted, bool), text))


def _target(transport: Transport, entry: Any) -> Target:
    port = _integer(entry["port"], MAX_PORT)
    code = _integer(entry["errno"], MAX_ERRNO)
    return Target(transport, *_address(entry["host"]), port, _typed(entry["is_local"], bool), code, _history(entry))


def _history(entry: Any) -> History:
    success = None if entry["success"] is None else _age(entry["success"])
    return History(success, tuple(map(_age, _list(entry["failures"], MAX_FAILURE_TIMES))))


def _address(value: object) -> tuple[Family, int]:
    return parse_address(_typed(value, str).partition("%")[0])


def _age(value: object) -> float:
    seconds = _typed(value, float)
    if not 0 <= seconds <= MAX_AGE_SECONDS:
        raise ValueError("invalid age")
    return seconds


def _integer(value: object, limit: int) -> int:
    number = _typed(value, int)
    if not 0 <= number <= limit:
        raise ValueError("number out of range")
    return number


def _list(value: object, limit: int) -> list[Any]:
    items = _typed(value, list)
    if len(items) > limit:
        raise ValueError("list too long")
    return items


def _typed(value: object, kind: type[T]) -> T:
    if type(value) is not kind:
        raise TypeError(f"expected {kind.__name__}")
    return value
