"""Parse the PROXY protocol header, which a load balancer sends first to report the client's address.

Version 1 is a line of text. Version 2 is binary and may have extra fields (TLVs), whose values are skipped.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from meshnet.model.cidr import Family, parse_address
from meshnet.model.errors import InvalidValue, NotAllowed
from meshnet.model.ports import MAX_PORT, parse_decimal

V1_SIGNATURE, V2_SIGNATURE = b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_BYTES = 107
MAX_V2_BYTES = 4096
"""Version 2 allows 64 KiB, but real headers hold a few hundred bytes, or at most the names from a certificate."""

COMMAND_LOCAL, COMMAND_PROXY = 0x20, 0x21
MAX_FAMILY_CODE, MAX_TRANSPORT_CODE = 3, 2
V2_FIELDS = struct.Struct("!BBH")
"""The fields after the signature: version and command, family and transport, payload size."""

TLV_HEADER = struct.Struct("!BH")
ADDRESS_BLOCK_BYTES = {1: 12, 2: 36, 3: 216}  # for IPv4, IPv6 and unix sockets
TCP_PROTOCOLS: dict[int, tuple[Family, int]] = {0x11: (4, 4), 0x21: (6, 16)}
"""(family, address size) for TCP over IPv4 and IPv6. Other protocols, such as unix sockets, give no client address."""


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A parsed header: its ``length`` in bytes, and the client's (family, address, port) if it has one."""

    length: int
    client: tuple[Family, int, int] | None = None


def parse_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of ``data``. Return None if more data is needed.

    Raises NotAllowed if the header is missing or malformed.
    """
    if data.startswith(V1_SIGNATURE):
        return _parse_v1(data)
    if data.startswith(V2_SIGNATURE):
        return _parse_v2(data)
    if could_be_header(data):
        return None
    raise NotAllowed("no PROXY header")


def could_be_header(data: bytes) -> bool:
    """Return whether ``data`` starts with a PROXY signature, or could do so once more data arrives."""
    return has_signature(data) or V1_SIGNATURE.startswith(data) or V2_SIGNATURE.startswith(data)


def has_signature(data: bytes) -> bool:
    return data.startswith((V1_SIGNATURE, V2_SIGNATURE))


def _parse_v1(data: bytes) -> ProxyHeader | None:
    """Parse a version 1 header. Return None if it is incomplete, and raise NotAllowed if it is malformed."""
    line, line_end, _ = data[:MAX_V1_BYTES].partition(b"\r\n")
    if not line_end:
        if len(data) < MAX_V1_BYTES:
            return None
        raise _malformed_error()
    length = len(line) + len(line_end)
    match line.decode("latin-1").split(" "):
        case ["PROXY", "UNKNOWN", *_]:
            return ProxyHeader(length)
        case ["PROXY", "TCP4" | "TCP6" as protocol, *hosts, source_port, target_port] if len(hosts) == 2:
            try:
                (family, client), (target_family, _) = map(parse_address, hosts)
            except InvalidValue as error:
                raise _malformed_error() from error
            if family == target_family == (4 if protocol == "TCP4" else 6):
                client_port, _ = map(_parse_v1_port, (source_port, target_port))
                return ProxyHeader(length, (family, client, client_port))
    raise _malformed_error()


def _parse_v1_port(text: str) -> int:
    port = parse_decimal(text)
    if port is None or port > MAX_PORT:
        raise _malformed_error()
    return port


def _parse_v2(data: bytes) -> ProxyHeader | None:
    """Parse a version 2 header. Return None if it is incomplete, and raise NotAllowed if it is malformed."""
    payload_start = len(V2_SIGNATURE) + V2_FIELDS.size
    if len(data) < payload_start:
        return None
    command, protocol, payload_size = V2_FIELDS.unpack_from(data, len(V2_SIGNATURE))
    family_code, transport_code = protocol >> 4, protocol & 0xF
    is_known_protocol = family_code <= MAX_FAMILY_CODE and transport_code <= MAX_TRANSPORT_CODE
    length = payload_start + payload_size
    if command not in (COMMAND_LOCAL, COMMAND_PROXY) or not is_known_protocol or length > MAX_V2_BYTES:
        raise _malformed_error()
    if len(data) < length:
        return None
    if command == COMMAND_LOCAL or not family_code:  # the receiver must ignore the payload
        return ProxyHeader(length)
    _check_v2_fields(data[payload_start:length], ADDRESS_BLOCK_BYTES[family_code])
    if protocol not in TCP_PROTOCOLS:
        return ProxyHeader(length)
    family, address_size = TCP_PROTOCOLS[protocol]
    # The payload starts with the source address, destination address, source port and destination port.
    source_address = int.from_bytes(data[payload_start : payload_start + address_size], "big")
    (source_port,) = struct.unpack_from("!H", data, payload_start + 2 * address_size)
    return ProxyHeader(length, client=(family, source_address, source_port))


def _check_v2_fields(payload: bytes, position: int) -> None:
    """Raise NotAllowed unless the payload holds the addresses, which end at ``position``, and only whole TLVs."""
    while position + TLV_HEADER.size <= len(payload):
        _, size = TLV_HEADER.unpack_from(payload, position)
        position += TLV_HEADER.size + size
    if position > len(payload) or any(payload[position:]):  # some senders pad with zeros
        raise _malformed_error()


def _malformed_error() -> NotAllowed:
    return NotAllowed("malformed PROXY header")
