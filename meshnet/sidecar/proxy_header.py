"""The header of the PROXY protocol, by which a load balancer names its client before the client's own bytes.

Version 1 is a line of text, version 2 is binary and may have further fields, which are skipped.
"""

from __future__ import annotations

import struct

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue, NotAllowed
from meshnet.model.ports import MAX_PORT, parse_decimal
from meshnet.model.value import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

TEXT, BINARY = b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"
LONGEST_TEXT = 107
LONGEST = 4096
"""The fields of version 2 may take 64 KiB. Balancers send some hundred bytes, or a certificate's names."""

LOCAL, PROXY = 0x20, 0x21
FORMS: dict[int, tuple[Family, int]] = {0x11: (4, 4), 0x21: (6, 16)}
"""TCP over IPv4 and IPv6, with the length of an address. Others, such as unix sockets, name no client."""


@value
class ProxyHeader:
    """``length`` is what it takes of the stream. ``client`` is a family, an address and a port, if it names one."""

    length: int
    client: tuple[Family, int, int] | None = None


def read_header(data: bytes) -> ProxyHeader | None:
    """Return the header at the beginning of a stream, or None if more bytes are needed. NotAllowed."""
    if data.startswith(TEXT):
        return _read_text(data)
    if data.startswith(BINARY):
        return _read_binary(data)
    if may_begin_header(data):
        return None
    raise NotAllowed("no PROXY header")


def may_begin_header(data: bytes) -> bool:
    """Whether these first bytes are those of a header, or can still become one."""
    return has_signature(data) or TEXT.startswith(data) or BINARY.startswith(data)


def has_signature(data: bytes) -> bool:
    return data.startswith((TEXT, BINARY))


def _read_text(data: bytes) -> ProxyHeader | None:
    line, end, _ = data[:LONGEST_TEXT].partition(b"\r\n")
    if not end:
        if len(data) < LONGEST_TEXT:
            return None
        raise _malformed()
    length = len(line) + len(end)
    match line.decode("latin-1").split(" "):
        case ["PROXY", "UNKNOWN", *_]:
            return ProxyHeader(length)
        case ["PROXY", "TCP4" | "TCP6" as kind, *hosts, source_port, target_port] if len(hosts) == 2:
            try:
                (family, client), (other, _) = map(parse_address, hosts)
            except InvalidValue as error:
                raise _malformed() from error
            port = parse_decimal(source_port)
            if (
                family == other == int(kind[-1])
                and port is not None
                and max(port, parse_decimal(target_port) or 0) <= MAX_PORT
            ):
                return ProxyHeader(length, (family, client, port))
    raise _malformed()


def _read_binary(data: bytes) -> ProxyHeader | None:
    start = len(BINARY) + 4
    if len(data) < start:
        return None
    command, kind, size = struct.unpack_from("!BBH", data, len(BINARY))
    if command not in (LOCAL, PROXY) or kind >> 4 > 3 or kind & 0xF > 2 or start + size > LONGEST:
        raise _malformed()
    if len(data) < start + size:
        return None
    if command == LOCAL or kind not in FORMS:
        return ProxyHeader(start + size)
    family, width = FORMS[kind]
    if size < 2 * width + 4:
        raise _malformed()
    (port,) = struct.unpack_from("!H", data, start + 2 * width)
    return ProxyHeader(start + size, (family, int.from_bytes(data[start : start + width], "big"), port))


def _malformed() -> NotAllowed:
    return NotAllowed("malformed PROXY header")
