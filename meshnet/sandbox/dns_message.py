"""DNS queries and their answers as bytes (RFC 1035 section 4, RFC 6891)."""

from __future__ import annotations

import struct

from meshnet.model.cidr import ADDRESS_BITS, format_address, parse_address
from meshnet.model.errors import InvalidValue
from meshnet.model.value import value
from meshnet.sandbox.hostname import LONGEST_LABEL, LONGEST_NAME, host_name

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

A, PTR, AAAA, OPT = 1, 12, 28, 41
INTERNET = 1

NO_ERROR, FORMAT_ERROR, SERVER_FAILURE, NO_SUCH_NAME, NOT_IMPLEMENTED = range(5)

HEADER = struct.Struct("!6H")
RESPONSE, OPERATION, RECURSION_DESIRED, RECURSION_AVAILABLE, CHECKING_DISABLED = 0x8000, 0x7800, 0x0100, 0x0080, 0x0010

SECONDS_VALID = 60

MOST_ADDRESSES = 8
"""With a name of 255 bytes these still fit into the 512 bytes that every client takes."""

OWN_OPT = struct.pack("!BHHIH", 0, OPT, 1232, 0, 0)
"""A query with such a record has to be answered with one. 1232 bytes of UDP fit into any packet of IPv6."""


@value
class Query:
    """A query; ``code`` is the error that it has to be answered with, if any. ``name`` is None if no host has it."""

    number: int
    flags: int
    code: int = NO_ERROR
    question: bytes = b""
    name: str | None = None
    kind: int = 0
    extended: bool = False


def read_query(message: bytes) -> Query | None:
    """Return None for a message that must not be answered: a response, or less than a header."""
    if len(message) < HEADER.size:
        return None
    number, flags, questions, *_ = HEADER.unpack_from(message)
    if flags & RESPONSE:
        return None
    if flags & OPERATION:
        return Query(number, flags, NOT_IMPLEMENTED)
    labels, end = _read_labels(message)
    if questions != 1 or end + 4 > len(message):
        return Query(number, flags, FORMAT_ERROR)
    kind, network = struct.unpack_from("!2H", message, end)
    text = b".".join(labels).decode("ascii", "replace")
    return Query(
        number,
        flags,
        question=message[HEADER.size : end + 4],
        name=host_name(text) if text.count(".") == len(labels) - 1 else None,
        kind=kind if network == INTERNET else 0,
        extended=message[end + 4 : end + 7] == OWN_OPT[:3],
    )


def write_answer(query: Query, records: Sequence[bytes] = (), code: int = NO_ERROR) -> bytes:
    """Return the answer; ``records`` are the contents of records of the type that was asked for."""
    flags = RESPONSE | RECURSION_AVAILABLE | query.flags & (OPERATION | RECURSION_DESIRED | CHECKING_DISABLED)
    header = HEADER.pack(
        query.number, flags | query.code | code, bool(query.question), len(records), 0, int(query.extended)
    )
    answers = [
        struct.pack("!3HIH", 0xC000 | HEADER.size, query.kind, INTERNET, SECONDS_VALID, len(record)) + record
        for record in records
    ]
    return b"".join((header, query.question, *answers, OWN_OPT if query.extended else b""))


def address_records(kind: int, addresses: Iterable[str]) -> list[bytes]:
    """Return the contents of A or AAAA records for the addresses of that family."""
    family = 4 if kind == A else 6
    numbers = [parse_address(text) for text in addresses]
    return [number.to_bytes(ADDRESS_BITS[of] // 8, "big") for of, number in numbers if of == family][:MOST_ADDRESSES]


def name_record(name: str) -> bytes:
    """Return the content of a PTR record."""
    return b"".join(bytes((len(label),)) + label.encode() for label in name.split(".")) + b"\0"


def address_in(name: str) -> str | None:
    """Return the address that a reverse look-up is about, such as 198.18.1.0 for ``0.1.18.198.in-addr.arpa``."""
    parts = name.split(".")[-3::-1]
    if name.endswith(".in-addr.arpa") and len(parts) == 4:
        text = ".".join(parts)
    elif name.endswith(".ip6.arpa") and [len(part) for part in parts] == [1] * 32:
        text = ":".join("".join(parts[start : start + 4]) for start in range(0, 32, 4))
    else:
        return None
    try:
        return format_address(*parse_address(text))
    except InvalidValue:
        return None


def _read_labels(message: bytes) -> tuple[list[bytes], int]:
    """Return the labels of the first question and where they end, which is after the message if they are broken.

    Pointers can only lead to names earlier in a message, and there is none.
    """
    labels = []
    position = HEADER.size
    while position < len(message) and (length := message[position]):
        position += 1 + length
        if length > LONGEST_LABEL or position - HEADER.size > LONGEST_NAME + 1:
            return [], len(message)
        labels.append(message[position - length : position])
    return labels, position + 1
