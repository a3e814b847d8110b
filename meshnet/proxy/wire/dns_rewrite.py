"""Change or remove the records of a reply that carry addresses, and keep the others as they are."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from meshnet.proxy.wire import dns_message as wire
from meshnet.proxy.wire.dns_message import HEADER, RECORD_FIELDS, Record
from meshnet.proxy.wire.dns_records import NameReader, Reply

ADDRESS_TYPES = frozenset((wire.A, wire.AAAA, wire.SVCB, wire.HTTPS))
MAX_MESSAGE_BYTES = 65535

NAME = -1
STRING = -2
COMPRESSIBLE: dict[int, tuple[int, ...]] = {
    **dict.fromkeys((2, 3, 4, 5, 7, 8, 9, 12, 30, 39), (NAME,)),  # NS, MD, MF, CNAME, MB, MG, MR, PTR, NXT, DNAME
    **dict.fromkeys((6, 14, 17), (NAME, NAME)),  # SOA, MINFO, RP
    **dict.fromkeys((15, 18, 21, 36), (2, NAME)),  # MX, AFSDB, RT, KX
    24: (18, NAME),  # SIG
    26: (2, NAME, NAME),  # PX
    33: (6, NAME),  # SRV
    35: (4, STRING, STRING, STRING, NAME),  # NAPTR
}
"""The fields of each type up to its last name that may be compressed (RFC 3597 section 4). A number is a size."""


class AddressRecord(NamedTuple):
    """An A, AAAA, SVCB or HTTPS record, or the signature for those of one name. ``owner`` is in wire format."""

    is_answer: bool
    owner: bytes
    record_type: int
    is_signature: bool
    rdata: bytes


def rewrite(reply: Reply, question: bytes, change: Callable[[AddressRecord], bytes | None]) -> Reply:
    """Return the reply with the RDATA that ``change`` returns. None removes the record. Raises ValueError."""
    message = reply.message
    names = NameReader(message)
    changes = _changes(reply, names, change)
    if not changes:
        return reply
    query_id, flags, question_count, *counts = HEADER.unpack_from(message)
    section_ends = (counts[0], counts[0] + counts[1])
    first = min(changes)
    # Compressed names point backwards, so only those after the first change need to be written out.
    body = bytearray(message[HEADER.size : reply.records[first][0]])
    written = set()
    for index, record in enumerate(reply.records[first:], first):
        rdata = changes[index] if index in changes else _expanded_rdata(names, record)
        whole = b"" if rdata is None else _whole_record(names, record, rdata, question, is_new=index in changes)
        if whole and whole not in written:
            body += whole
            written.add(whole)
        else:
            counts[sum(index >= end for end in section_ends)] -= 1
        if HEADER.size + len(body) > MAX_MESSAGE_BYTES:
            raise ValueError("the resolver's reply is too long")
    if first < len(reply.answers):
        flags &= ~wire.AUTHENTIC_DATA
    rewritten = Reply(HEADER.pack(query_id, flags, question_count, *counts) + body, len(question), reply.received)
    rewritten.expires = min(rewritten.expires, reply.expires)
    return rewritten


def _changes(
    reply: Reply, names: NameReader, change: Callable[[AddressRecord], bytes | None]
) -> dict[int, bytes | None]:
    """Return the new RDATA by the index of each record that doesn't stay as it is."""
    message = reply.message
    changes = {}
    for index, (offset, own_type, _, start, end) in enumerate(reply.records):
        is_signature = own_type == wire.RRSIG
        record_type = int.from_bytes(message[start : start + 2]) if is_signature else own_type
        if record_type in ADDRESS_TYPES:
            owner = names.read(offset)[0].lower()
            rdata = message[start:end]
            new = change(AddressRecord(index < len(reply.answers), owner, record_type, is_signature, rdata))
            if new != rdata:
                changes[index] = new
    return changes


def _whole_record(names: NameReader, record: Record, rdata: bytes, question: bytes, *, is_new: bool) -> bytes:
    owner, position = names.read(record[0])
    record_type, record_class, ttl, _ = RECORD_FIELDS.unpack_from(names.message, position)
    if len(owner) > len(wire.QUESTION_NAME) and owner.lower() == question[:-4].lower():
        owner = wire.QUESTION_NAME
    if len(rdata) > MAX_MESSAGE_BYTES:
        raise ValueError("the resolver's reply is too long")
    ttl = min(ttl, wire.TTL_SECONDS) if is_new else ttl
    return owner + RECORD_FIELDS.pack(record_type, record_class, ttl, len(rdata)) + rdata


def _expanded_rdata(names: NameReader, record: Record) -> bytes:
    message = names.message
    _, record_type, _, position, end = record
    rdata = b""
    for field in COMPRESSIBLE.get(record_type, ()):
        if position >= end:
            raise ValueError("the DNS message is malformed")
        if field == NAME:
            part, position = names.read(position)
        else:
            part = message[position : position + (1 + message[position] if field == STRING else field)]
            position += len(part)
        rdata += part
    return rdata + message[position:end]
