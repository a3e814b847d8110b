"""Write one HTTP/2 request, and read the status of its response (RFC 9113, RFC 7541). This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
FRAME_HEADER_BYTES = 9
HEADERS = 1
RST_STREAM = 3
GOAWAY = 7
END_STREAM = 0x01
END_HEADERS = 0x04
PADDED = 0x08
PRIORITY = 0x20

# From HPACK's static table.
GET_OVER_HTTP = b"\x82\x86"
AUTHORITY = b"\x01"
PATH = b"\x04"
USER_AGENT = b"\x0f\x2b"
STATUSES = {8: 200, 9: 204, 10: 206, 11: 304, 12: 400, 13: 404, 14: 500}

HUFFMAN_DIGITS = {f"{digit:05b}" if digit < 3 else f"{digit + 22:06b}": str(digit) for digit in range(10)}


def request(host: str, path: str, user_agent: str) -> bytes:
    """Return all that a client sends for a GET on a new connection."""
    block = GET_OVER_HTTP + AUTHORITY + _string(host) + PATH + _string(path) + USER_AGENT + _string(user_agent)
    stream = 1
    return PREFACE + len(block).to_bytes(3) + bytes([HEADERS, END_STREAM | END_HEADERS]) + stream.to_bytes(4) + block


def status(data: bytes) -> int:
    """Return the final status in a server's frames, or 0 if they have none yet."""
    statuses = (_status_in(_header_block(flags, body)) for kind, flags, body in _frames(data) if kind == HEADERS)
    return next((number for number in statuses if number >= 200), 0)


def is_refused(data: bytes) -> bool:
    """Return whether a server's frames end the request or the connection."""
    return any(kind in (RST_STREAM, GOAWAY) for kind, _, _ in _frames(data))


def _string(text: str) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text.encode()
    high, low = divmod(len(text) - 127, 128)
    length = [127, low | 0x80, high] if high else [127, low]
    return bytes(length) + text.encode()


def _frames(data: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the type, flags and body of each complete frame."""
    start = 0
    while (end := start + FRAME_HEADER_BYTES + int.from_bytes(data[start : start + 3])) <= len(data):
        yield data[start + 3], data[start + 4], data[start + FRAME_HEADER_BYTES : end]
        start = end


def _header_block(flags: int, body: bytes) -> bytes:
    """Return the block from its first field on."""
    block = body[1:] if flags & PADDED else body
    if flags & PRIORITY:
        block = block[5:]
    while block and block[0] & 0xE0 == 0x20:  # a new size for the dynamic table
        is_long = block[0] == 0x3F
        block = block[1:]
        if is_long:
            block = block.lstrip(bytes(range(0x80, 0x100)))[1:]
    return block


def _status_in(block: bytes) -> int:
    """Return the value of the first field, which is the status."""
    if block and block[0] & 0x80:
        return STATUSES.get(block[0] & 0x7F, 0)
    value = block[1:]
    if value and block[0] in (0x00, 0x10, 0x40):  # the name is spelled out
        value = value[1 + (value[0] & 0x7F) :]
    if not value:
        return 0
    digits = value[1 : 1 + (value[0] & 0x7F)]
    if value[0] & 0x80:
        digits = _decode_digits(digits)
    return int(digits) if len(digits) == 3 and digits.isdigit() else 0


def _decode_digits(encoded: bytes) -> bytes:
    digits = ""
    code = ""
    for bit in "".join(f"{byte:08b}" for byte in encoded):
        code += bit
        if code in HUFFMAN_DIGITS:
            digits += HUFFMAN_DIGITS[code]
            code = ""
    return digits.encode()
