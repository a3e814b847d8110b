"""Parse the X-Forwarded-For header of a connection's first HTTP request."""

from __future__ import annotations

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue, NotAllowed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

MAX_HEAD_BYTES = 32 * 1024
"""The default limit in nginx (large_client_header_buffers)."""

HTTP_VERSIONS = (b" HTTP/1.1", b" HTTP/1.0")


def parse_forwarded_for(data: bytes) -> list[str] | None:
    """Return the entries of all X-Forwarded-For headers in order, or None if more data is needed.

    Each proxy appends its client, sometimes as a separate header line. The list is empty if the data is not HTTP/1.
    Raises NotAllowed if the headers are malformed or too large.
    """
    request, line_end, _ = data.partition(b"\r\n")
    if (data and not data[:1].isalpha()) or (line_end and not request.endswith(HTTP_VERSIONS)):
        return []
    head, end, _ = data.partition(b"\r\n\r\n")
    if not end:
        if len(data) < MAX_HEAD_BYTES:
            return None
        raise NotAllowed("HTTP request headers too large")
    entries: list[bytes] = []
    for line in head.split(b"\r\n")[1:]:
        name, _, content = line.partition(b":")
        if line[:1] in (b" ", b"\t"):  # a folded header line could hide the last entry
            raise NotAllowed("malformed HTTP request headers")
        if name.lower() == b"x-forwarded-for":
            entries += content.split(b",")
    texts = (entry.strip(b" \t").decode("latin-1") for entry in entries)
    return [text for text in texts if text]


def parse_entry(entry: str) -> tuple[Family, int]:
    """Return the (family, address) of an entry, ignoring any port. Raises NotAllowed if it is malformed."""
    if entry.startswith("["):
        entry = entry[1:].partition("]")[0]
    elif entry.count(":") == 1:
        entry = entry.partition(":")[0]
    try:
        return parse_address(entry)
    except InvalidValue as error:
        raise NotAllowed("malformed X-Forwarded-For") from error
