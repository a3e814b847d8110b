"""The addresses in the X-Forwarded-For of a connection's first HTTP request."""

from __future__ import annotations

from meshnet.model.cidr import parse_address
from meshnet.model.errors import InvalidValue, NotAllowed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from meshnet.model.cidr import Family

LONGEST_HEAD = 32 * 1024
"""What nginx takes by default (large_client_header_buffers)."""

VERSIONS = (b" HTTP/1.1", b" HTTP/1.0")


def read_forwarded(data: bytes) -> list[str] | None:
    """Return all entries in their order, or None if more bytes are needed. NotAllowed.

    Each proxy adds its client to the end, some in a line of their own. What isn't HTTP/1 has no entries.
    """
    request, line_end, _ = data.partition(b"\r\n")
    if (data and not data[:1].isalpha()) or (line_end and not request.endswith(VERSIONS)):
        return []
    head, end, _ = data.partition(b"\r\n\r\n")
    if not end:
        if len(data) < LONGEST_HEAD:
            return None
        raise NotAllowed("request head too long")
    entries: list[bytes] = []
    for line in head.split(b"\r\n")[1:]:
        name, _, content = line.partition(b":")
        if line[:1] in (b" ", b"\t"):  # a continued line could hide the entry that counts
            raise NotAllowed("malformed request head")
        if name.lower() == b"x-forwarded-for":
            entries += content.split(b",")
    words = (entry.strip(b" \t").decode("latin-1") for entry in entries)
    return [word for word in words if word]


def read_entry(word: str) -> tuple[Family, int]:
    """Return the address of an entry; some balancers add the client's port. NotAllowed."""
    if word.startswith("["):
        word = word[1:].partition("]")[0]
    elif word.count(":") == 1:
        word = word.partition(":")[0]
    try:
        return parse_address(word)
    except InvalidValue as error:
        raise NotAllowed("malformed X-Forwarded-For") from error
