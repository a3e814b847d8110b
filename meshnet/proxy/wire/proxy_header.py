"""Parse the PROXY protocol header, which a load balancer sends first to report the client's address.

Version 1 is a line of text. Version 2 is binary and may have extra fields (TLVs), whose values are skipped.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field

from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import InvalidValue, NotAllowed
from meshnet.core.model.ports import MAX_PORT, Transport, parse_decimal

V1_SIGNATURE = b"PROXY "
V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
MAX_V1_BYTES = 107
MAX_V2_BYTES = 4096
"""Version 2 allows 64 KiB, but real headers hold a few hundred bytes, or at most the names from a certificate."""

COMMAND_LOCAL = 0x20
COMMAND_PROXY = 0x21
MAX_FAMILY_CODE = 3
MAX_TRANSPORT_CODE = 2
V2_FIELDS = struct.Struct("!BBH")
"""The fields after the signature: version and command, family and transport, payload size."""

TLV_HEADER = struct.Struct("!BH")
ADDRESS_BLOCK_BYTES = {1: 12, 2: 36, 3: 216}  # for IPv4, IPv6 and unix sockets
IP_ADDRESSES: dict[int, tuple[Family, struct.Struct]] = {
    1: (4, struct.Struct("!4s4sHH")),
    2: (6, struct.Struct("!16s16sHH")),
}
"""The source and destination address, then their ports. Other families, such as unix sockets, name no client."""

TRANSPORT_CODES: dict[Transport, tuple[int, ...]] = {"tcp": (1,), "udp": (1, 2)}
"""The transports whose addresses count. Some senders announce a stream in a datagram's header, as version 1 must."""


@dataclass(slots=True)  # freezing would triple the cost of one per connection
class ProxyHeader:
    """A parsed header: its ``length`` in bytes, and the (family, address, port) of both ends if it has them."""

    length: int
    client: tuple[Family, int, int] | None = None
    destination: tuple[Family, int, int] | None = field(default=None, compare=False)


def parse_header(data: bytes, transport: Transport = "tcp") -> ProxyHeader | None:
    """Parse the header at the start of ``data``. Return None if more data is needed.

    Raises NotAllowed if the header is missing or malformed.
    """
    if data.startswith(V1_SIGNATURE):
        return _parse_v1(data)
    if data.startswith(V2_SIGNATURE):
        return _parse_v2(data, transport)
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
                (family, client), (target_family, target) = map(parse_address, hosts)
            except InvalidValue as error:
                raise _malformed_error() from error
            if family == target_family == (4 if protocol == "TCP4" else 6):
                client_port, port = map(_parse_v1_port, (source_port, target_port))
                return ProxyHeader(length, (family, client, client_port), (family, target, port))
    raise _malformed_error()


def _parse_v1_port(text: str) -> int:
    port = parse_decimal(text)
    if port is None or port > MAX_PORT:
        raise _malformed_error()
    return port


def _parse_v2(data: bytes, transport: Transport) -> ProxyHeader | None:
    """Parse a version 2 header. Return None if it is incomplete, and raise NotAllowed if it is malformed."""
    payload_start = len(V2_SIGNATURE) + V2_FIELDS.size
    if len(data) < payload_start:
        return None
    command, protocol, payload_size = V2_FIELDS.unpack_from(data, len(V2_SIGNATURE))
    family_code = protocol >> 4
    transport_code = protocol & 0xF
    is_known_protocol = family_code <= MAX_FAMILY_CODE and transport_code <= MAX_TRANSPORT_CODE
    length = payload_start + payload_size
    if command not in (COMMAND_LOCAL, COMMAND_PROXY) or not is_known_protocol or length > MAX_V2_BYTES:
        raise _malformed_error()
    if len(data) < length:
        return None
    if command == COMMAND_LOCAL or not family_code:  # the receiver must ignore the payload
        return ProxyHeader(length)
    if payload_size != ADDRESS_BLOCK_BYTES[family_code]:
        _check_v2_fields(data[payload_start:length], ADDRESS_BLOCK_BYTES[family_code])
    if family_code not in IP_ADDRESSES or transport_code not in TRANSPORT_CODES[transport]:
        return ProxyHeader(length)
    family, layout = IP_ADDRESSES[family_code]
    client, target, client_port, port = layout.unpack_from(data, payload_start)
    return ProxyHeader(length, (family, int.from_bytes(client), client_port), (family, int.from_bytes(target), port))


def _check_v2_fields(payload: bytes, position: int) -> None:
    """Raise NotAllowed unless the payload holds the addresses, which end at ``position``, and only whole TLVs."""
    while position + TLV_HEADER.size <= len(payload):
        _, size = TLV_HEADER.unpack_from(payload, position)
        position += TLV_HEADER.size + size
    if position > len(payload) or any(payload[position:]):  # some senders pad with zeros
        raise _malformed_error()


def _malformed_error() -> NotAllowed:
    return NotAllowed("malformed PROXY header")
