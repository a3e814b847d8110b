"""Ports and port ranges. Only decimal numbers from 1 to 65535 are accepted."""

from __future__ import annotations

from typing import Literal

from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.value import value

Transport = Literal["tcp", "udp"]

MAX_PORT = 65535


@value
class PortRange:
    """An inclusive port range. A single port has ``first == last``."""

    first: int
    last: int

    def __post_init__(self) -> None:
        if not 1 <= self.first <= self.last <= MAX_PORT:
            raise InvalidValue(
                f"invalid port range ({self.first}-{self.last})",
                "use 1 to 65535 with the smaller number first, such as 80 or 9000-9100",
            )

    @property
    def is_single(self) -> bool:
        return self.first == self.last

    def covers(self, port: int) -> bool:
        return self.first <= port <= self.last

    def __str__(self) -> str:
        return str(self.first) if self.is_single else f"{self.first}-{self.last}"


def parse_decimal(text: str) -> int | None:
    """Parse up to 20 decimal digits. Return None for anything else, including signs, spaces and leading zeros."""
    has_leading_zero = len(text) > 1 and text[0] == "0"
    if not text.isascii() or not text.isdigit() or has_leading_zero or len(text) > 20:
        return None
    return int(text)


def parse_port(raw: object) -> int:
    """Parse a port from an int or a string.

    Raises InvalidValue unless it is a decimal number from 1 to 65535. Service names are not looked up.
    """
    port = raw if isinstance(raw, int) and not isinstance(raw, bool) else None
    if isinstance(raw, str):
        port = parse_decimal(raw)
    if port is None:
        raise InvalidValue(f"invalid port ({raw})", "use a decimal number from 1 to 65535, such as 80")
    if not 1 <= port <= MAX_PORT:
        raise InvalidValue(f"port out of range ({port})", "use 1 to 65535")
    return port


def parse_port_range(raw: object) -> PortRange:
    """Parse a single port or a ``first-last`` range. Raises InvalidValue if it is malformed or out of range."""
    if isinstance(raw, str) and "-" in raw:
        first, _, last = raw.partition("-")
        low = parse_decimal(first)
        high = parse_decimal(last)
        if low is None or high is None:
            raise InvalidValue(f"invalid port range ({raw})", "use two decimal numbers, such as 9000-9100")
        if low > high:
            raise InvalidValue(f"invalid range ({raw})", f"put the smaller number first, as in {high}-{low}")
        if low < 1 or high > MAX_PORT:
            raise InvalidValue(f"port out of range ({raw})", "use 1 to 65535")
        return PortRange(low, high)
    port = parse_port(raw)
    return PortRange(port, port)
