"""Extract the server name (SNI) from a TLS ClientHello (RFC 8446 section 4.1.2).

The client is untrusted, and may craft a message that shows one name here and another to the server. Any message that
servers could parse in different ways therefore raises AmbiguousHello.
"""

from __future__ import annotations

import struct

from meshnet.core.model.cidr import format_address, parse_address
from meshnet.core.model.errors import AmbiguousHello, IncompleteHello, InvalidValue
from meshnet.core.model.hostname import normalise_host_name

RECORD_TYPES = range(20, 25)
HANDSHAKE = 22
MAX_MAJOR_VERSION = 15
"""Some servers accept a first record with any version below 16.0."""

TLS_MAJOR_VERSION = 3
CLIENT_HELLO = b"\x01"
SERVER_NAME = b"\0\0"
HOST_NAME = b"\0"

RECORD_HEADER_BYTES = 5
HANDSHAKE_HEADER_BYTES = 4
VERSION_BYTES = 2
RANDOM_BYTES = 32
ALERT_SIZE = 2
MAX_RECORD_BYTES = 1 << 14
MAX_HELLO_BYTES = 1 << 16
MAX_RECORDS = 64
"""Most clients send one record. The limit stops a stream of one-byte records from taking quadratic time."""


def parse_server_name(data: bytes) -> str | None:
    """Return the server name in a client's first bytes, or None if they are not TLS or contain no name.

    Raises IncompleteHello if more data is needed, and AmbiguousHello if the message is malformed.
    """
    hello = _reassemble_hello(data)
    names = _find_server_names(hello) if hello is not None else []
    if not names:
        return None
    text = names[0].decode("ascii", "replace")
    try:
        name = normalise_host_name(text) or format_address(*parse_address(text))  # an IP address is also accepted
    except InvalidValue:
        name = ""
    if not name or len(names) > 1:
        raise AmbiguousHello("the ClientHello must contain exactly one valid server name")
    return name


def _could_be_tls(data: bytes) -> bool:
    """Return False if the first byte (record type) or the second (major version) rules out TLS."""
    if len(data) > 0 and data[0] not in RECORD_TYPES:
        return False
    return len(data) < 2 or data[1] <= MAX_MAJOR_VERSION


def _reassemble_hello(data: bytes) -> bytes | None:
    """Return the body of the ClientHello, which may span several records, or None if the data is not TLS."""
    if not _could_be_tls(data):
        return None
    message = b""
    position = 0
    for _ in range(MAX_RECORDS):
        start = position + RECORD_HEADER_BYTES
        if len(data) < start:
            raise IncompleteHello(needed=start)
        record_type, major_version, _minor_version, record_size = struct.unpack_from("!BBBH", data, position)
        end = start + record_size
        message += data[start:end]
        # A handshake message starts with a 1-byte type and a 3-byte length, which may not have arrived yet.
        message_type = message[:1]
        length_field = message[1:HANDSHAKE_HEADER_BYTES]
        message_size = HANDSHAKE_HEADER_BYTES + int.from_bytes(length_field, "big")
        is_handshake_record = record_type == HANDSHAKE and 0 < record_size <= MAX_RECORD_BYTES
        could_be_hello = message_type in (b"", CLIENT_HELLO) and message_size <= MAX_HELLO_BYTES
        if not (is_handshake_record and could_be_hello):
            could_be_tls_alert = record_size == ALERT_SIZE
            if position == 0 and major_version != TLS_MAJOR_VERSION and not could_be_tls_alert:
                return None  # another protocol whose first byte happens to be a TLS record type
            raise AmbiguousHello("unexpected TLS record before the end of the ClientHello")
        if len(message) >= message_size:
            return message[HANDSHAKE_HEADER_BYTES:message_size]
        if len(data) < end:
            raise IncompleteHello(needed=end)
        position = end
    raise AmbiguousHello(f"the ClientHello spans more than {MAX_RECORDS} TLS records")


def _find_server_names(hello: bytes) -> list[bytes]:
    """Return all server names in a ClientHello body. Raises AmbiguousHello if its lengths are inconsistent."""
    _session_id, position = _read_prefixed(hello, VERSION_BYTES + RANDOM_BYTES, prefix_size=1)
    _cipher_suites, position = _read_prefixed(hello, position, prefix_size=2)
    _compression_methods, position = _read_prefixed(hello, position, prefix_size=1)
    if position == len(hello):
        return []
    names = []
    extensions, end = _read_prefixed(hello, position, prefix_size=2)
    if end != len(hello):
        raise AmbiguousHello("unexpected data after the ClientHello extensions")
    position = 0
    while position < len(extensions):
        extension_type = extensions[position : position + 2]
        content, position = _read_prefixed(extensions, position + 2, prefix_size=2)
        if extension_type == SERVER_NAME:
            names += _parse_sni_extension(content)
    return names


def _parse_sni_extension(extension: bytes) -> list[bytes]:
    """Return the names in a server_name extension. Raises AmbiguousHello if it is empty or malformed."""
    entries, end = _read_prefixed(extension, position=0, prefix_size=2)
    names = []
    position = 0
    while position < len(entries):
        name_type = entries[position : position + 1]
        name, position = _read_prefixed(entries, position + 1, prefix_size=2)
        if name_type != HOST_NAME:
            raise AmbiguousHello("unknown name type in the TLS server_name extension")
        names.append(name)
    if not names or end != len(extension):
        raise AmbiguousHello("the TLS server_name extension is empty or has trailing data")
    return names


def _read_prefixed(data: bytes, position: int, prefix_size: int) -> tuple[bytes, int]:
    """Return the content of the length-prefixed field at ``position``, and the position after it."""
    start = position + prefix_size
    end = start + int.from_bytes(data[position:start], "big")
    if end > len(data):
        raise AmbiguousHello("a field extends past the end of the ClientHello")
    return data[start:end], end
