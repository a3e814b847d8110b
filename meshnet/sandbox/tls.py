"""The name of the server that a TLS client asks for, in the first bytes that it sends (RFC 8446 section 4.1.2).

The bytes come from programs that may want to reach another server than the one they seem to ask for. Servers read them
in many ways, so anything that two servers could read differently is an error here.
"""

from __future__ import annotations

from meshnet.model.cidr import format_address, parse_address
from meshnet.model.errors import AmbiguousHello, IncompleteHello, InvalidValue
from meshnet.sandbox.hostname import host_name
from meshnet.sandbox.receive import readable

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket

RECORDS, HANDSHAKE = range(20, 25), 22
LARGEST_MAJOR_VERSION = 15
"""Some servers take a first record of any version below 16.0."""

TLS, CLIENT_HELLO = 3, b"\x01"
SERVER_NAME, HOST_NAME = b"\0\0", b"\0"

ALERT_SIZE = 2
LARGEST_RECORD = 1 << 14
LARGEST_HELLO = 1 << 16
MOST_RECORDS = 64
"""Most clients send one. Without a limit, records of one byte would cost more time with each of them."""

CHUNK = 1 << 16


def server_name(data: bytes) -> str | None:
    """Return the name or address in the first bytes of a client; None if it names no server, or doesn't speak TLS.

    Errors: IncompleteHello, AmbiguousHello.
    """
    hello = _read_hello(data)
    names = _names_in(hello) if hello is not None else []
    if not names:
        return None
    text = names[0].decode("ascii", "replace")
    try:
        name = host_name(text) or format_address(*parse_address(text))
    except InvalidValue:
        name = ""
    if not name or len(names) > 1:
        raise AmbiguousHello("not exactly one valid name")
    return name


async def receive_start(client: socket.socket, server: socket.socket) -> bytes:
    """Take from a client's socket what it sends first: all of a ClientHello, or a part of anything else.

    Less if the client ends, or if the server speaks first. Errors: OSError.
    """
    data = b""
    needed = 1
    while len(data) < needed:
        ready = await readable(client, server)
        try:
            part = client.recv(CHUNK)
        except BlockingIOError:
            if ready is server:
                break
            continue
        if not part:
            break
        data += part
        if len(data) >= needed:
            try:
                server_name(data)
            except IncompleteHello as error:
                needed = error.needed
            except AmbiguousHello:
                break
    return data


def _read_hello(data: bytes) -> bytes | None:
    """Put the first message together, which may span several records. None if it can't be one of TLS."""
    if data and (data[0] not in RECORDS or data[1:2] > bytes((LARGEST_MAJOR_VERSION,))):
        return None
    message = b""
    position = 0
    for _ in range(MOST_RECORDS):
        header = data[position : position + 5]
        if len(header) < 5:
            raise IncompleteHello(position + 5)
        length = int.from_bytes(header[3:], "big")
        end = position + 5 + length
        message += data[position + 5 : end]
        size = 4 + int.from_bytes(message[1:4], "big")
        if (
            header[0] != HANDSHAKE
            or not 0 < length <= LARGEST_RECORD
            or not CLIENT_HELLO.startswith(message[:1])
            or size > LARGEST_HELLO
        ):
            if position == 0 and header[1] != TLS and length != ALERT_SIZE:
                return None
            raise AmbiguousHello("servers may skip a record before the ClientHello")
        if len(message) >= size:
            return message[4:size]
        if len(data) < end:
            raise IncompleteHello(end)
        position = end
    raise AmbiguousHello("too many records")


def _names_in(hello: bytes) -> list[bytes]:
    """Errors: AmbiguousHello for a message that contradicts itself."""
    _, position = _field(hello, 2 + 32, 1)  # the session, after version and random bytes
    _, position = _field(hello, position, 2)  # the ciphers
    _, position = _field(hello, position, 1)  # the compressions
    if position == len(hello):
        return []
    names = []
    extensions, end = _field(hello, position, 2)
    if end != len(hello):
        raise AmbiguousHello("bytes after the extensions")
    position = 0
    while position < len(extensions):
        kind = extensions[position : position + 2]
        content, position = _field(extensions, position + 2, 2)
        if kind == SERVER_NAME:
            names += _host_names(content)
    return names


def _host_names(extension: bytes) -> list[bytes]:
    """Return the names, at least one. Errors: AmbiguousHello."""
    entries, end = _field(extension, 0, 2)
    names = []
    position = 0
    while position < len(entries):
        kind = entries[position : position + 1]
        name, position = _field(entries, position + 1, 2)
        if kind != HOST_NAME:
            raise AmbiguousHello("a name of unknown kind")
        names.append(name)
    if not names or end != len(extension):
        raise AmbiguousHello("no name, or bytes after the names")
    return names


def _field(data: bytes, position: int, width: int) -> tuple[bytes, int]:
    """Return a field that begins with its length in ``width`` bytes, and the position after it. AmbiguousHello."""
    start = position + width
    end = start + int.from_bytes(data[position:start], "big")
    if end > len(data):
        raise AmbiguousHello("a field is longer than its message")
    return data[start:end], end
