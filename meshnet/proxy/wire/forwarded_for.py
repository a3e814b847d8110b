"""Parse the X-Forwarded-For header of a connection's first HTTP request."""

from __future__ import annotations

import re

from meshnet.core.model.cidr import Family, parse_address
from meshnet.core.model.errors import InvalidValue, NotAllowed
from meshnet.core.model.ports import MAX_PORT

MAX_HEAD_BYTES = 32 * 1024
"""The default limit in nginx (large_client_header_buffers)."""

HTTP_VERSIONS = (b" HTTP/1.1", b" HTTP/1.0")
WITH_PORT = re.compile(r"(?:\[(?P<ipv6>[^\]:]*:[^\]]*)\]|(?P<ipv4>[0-9.]+))(?::(?P<port>[0-9]{1,5}))?")
CONTROL_BYTE = re.compile(rb"[\x00-\x08\n\x0e-\x1f]")


def parse_forwarded_for(data: bytes) -> list[str] | None:
    """Return the entries of all X-Forwarded-For headers in order, or None if more data is needed.

    The list is empty if the data is not an HTTP/1 request.
    Raises NotAllowed if the headers are malformed or too large.
    """
    request_line, line_end, _ = data.partition(b"\r\n")
    has_invalid_method = data and not data[:1].isalpha()
    has_invalid_version = line_end and not request_line.endswith(HTTP_VERSIONS)
    is_other_protocol = not line_end and CONTROL_BYTE.search(request_line)  # such as AMQP, which never sends CRLF
    if has_invalid_method or has_invalid_version or is_other_protocol:
        return []
    head, head_end, _ = data.partition(b"\r\n\r\n")
    if not head_end and len(data) < MAX_HEAD_BYTES:
        return None
    if not head_end or len(head) > MAX_HEAD_BYTES:
        raise NotAllowed("HTTP request headers too large")
    if any(b"\n" in line or b"\r" in line for line in head.split(b"\r\n")):  # a server may see another line there
        raise NotAllowed("malformed HTTP request headers")
    entries: list[bytes] = []
    for line in head.split(b"\r\n")[1:]:
        name, colon, content = line.partition(b":")
        if not colon or name != name.strip():  # folding, or a space before the colon, could hide an entry
            raise NotAllowed("malformed HTTP request headers")
        if name.lower() == b"x-forwarded-for":
            entries += content.split(b",")
    decoded_entries = (entry.strip(b" \t").decode("latin-1") for entry in entries)
    return [text for text in decoded_entries if text]


def parse_entry(entry: str) -> tuple[Family, int]:
    """Return the (family, address) of an entry, ignoring any port. Raises NotAllowed if it is malformed."""
    if match := WITH_PORT.fullmatch(entry):
        if int(match["port"] or 0) > MAX_PORT:
            raise NotAllowed("malformed X-Forwarded-For")
        entry = match["ipv6"] or match["ipv4"]
    try:
        return parse_address(entry)
    except InvalidValue as error:
        raise NotAllowed("malformed X-Forwarded-For") from error
