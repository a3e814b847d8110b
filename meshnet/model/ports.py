"""Ports and port ranges, read strictly: decimal, 1 to 65535, nothing else means a port."""

from __future__ import annotations

from meshnet.model.errors import InvalidValue
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    Transport = Literal["tcp", "udp"]

MAX_PORT = 65535


@value
class PortRange:
    """Ports ``first`` to ``last``, both included; a single port has ``first == last``."""

    first: int
    last: int

    def __post_init__(self) -> None:
        if not 1 <= self.first <= self.last <= MAX_PORT:
            raise InvalidValue(
                f"no port range ({self.first}-{self.last})",
                "1 to 65535, the smaller number first, such as 80 or 9000-9100",
            )

    @property
    def single(self) -> bool:
        return self.first == self.last

    def covers(self, port: int) -> bool:
        return self.first <= port <= self.last

    def __str__(self) -> str:
        return str(self.first) if self.single else f"{self.first}-{self.last}"


def parse_decimal(text: str) -> int | None:
    """A plain decimal number without sign, blank or leading zero; None for anything else."""
    if not text.isascii() or not text.isdigit() or (len(text) > 1 and text[0] == "0") or len(text) > 20:
        return None
    return int(text)


def parse_port(word: object) -> int:
    """One port from a spec's number or text. Service names, octal, blanks and 0 are refused, never looked up."""
    read = word if isinstance(word, int) and not isinstance(word, bool) else None
    if isinstance(word, str):
        read = parse_decimal(word)
    if read is None:
        raise InvalidValue(f"not a port number ({word})", "a decimal number from 1 to 65535, such as 80")
    if not 1 <= read <= MAX_PORT:
        raise InvalidValue(f"outside the ports ({read})", "1 to 65535")
    return read


def parse_port_range(word: object) -> PortRange:
    """A port or ``first-last``, from a spec's number or text."""
    if isinstance(word, str) and "-" in word:
        first, _, last = word.partition("-")
        low, high = parse_decimal(first), parse_decimal(last)
        if low is None or high is None:
            raise InvalidValue(f"not a port range ({word})", "two decimal numbers, such as 9000-9100")
        if low > high:
            raise InvalidValue(f"invalid range ({word})", f"the smaller number first, {high}-{low}")
        if low < 1 or high > MAX_PORT:
            raise InvalidValue(f"outside the ports ({word})", "1 to 65535")
        return PortRange(low, high)
    port = parse_port(word)
    return PortRange(port, port)
