"""Build and parse the frame of a DNS message (RFC 1035 section 4, RFC 6891). ``dns_records.py`` reads what is in it.

This runs for every query, and dnspython needs longer for one message than the proxy does for a whole lookup.
"""

from __future__ import annotations

import contextlib
import re
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from meshnet.core.model.cidr import ADDRESS_BITS, format_address, parse_address
from meshnet.core.model.errors import InvalidValue
from meshnet.core.model.hostname import MAX_LABEL_LENGTH, MAX_NAME_LENGTH

A = 1
PTR = 12
TXT = 16
AAAA = 28
OPT = 41
NS = 2
CNAME = 5
SOA = 6
SVCB = 64
HTTPS = 65
IXFR = 251
AXFR = 252
DS = 43
RRSIG = 46
DNSKEY = 48
ANY = 255
TRANSFER_TYPES = (IXFR, AXFR)
UNSUPPORTED_TYPE = 0
CLASS_IN = 1

NO_ERROR, FORMAT_ERROR, SERVER_FAILURE, NO_SUCH_NAME, NOT_IMPLEMENTED, REFUSED = range(6)
BAD_VERSION = 16
RCODE_MASK = 0x0F

HEADER = struct.Struct("!6H")
RESPONSE = 0x8000
OPCODE_MASK = 0x7800
RECURSION_DESIRED = 0x0100
RECURSION_AVAILABLE = 0x0080
CHECKING_DISABLED = 0x0010

TRUNCATED = 0x0200
AUTHENTIC_DATA = 0x0020
DNSSEC_OK = 0x8000

TTL_SECONDS = 60
PLAIN_REPLY_BYTES = 512
EDNS_REPLY_BYTES = 1232
RECORD_FIELDS = struct.Struct("!2HIH")  # type, class, TTL, size of the RDATA
POINTER = 0xC0

QUESTION_FIELDS = struct.Struct("!2H")
"""The type and class, which follow the name."""

ANSWER_FIELDS = struct.Struct("!3HIH")  # name pointer, type, class, TTL, size of the RDATA
POINTER_TO_QUESTION_NAME = 0xC000 | HEADER.size
QUESTION_NAME = POINTER_TO_QUESTION_NAME.to_bytes(2)

MAX_ADDRESSES = 8
"""Even with a 255-byte name, this many fit in the 512 bytes that every client accepts."""

OPT_RECORD = struct.pack("!BHHIH", 0, OPT, 1232, 0, 0)
"""The EDNS record that a reply must include if the query had one. 1232 bytes fit in the minimum IPv6 MTU."""

OPT_RECORD_PREFIX = struct.pack("!BH", 0, OPT)
"""Every EDNS record starts with an empty name and the type OPT."""

OPT_FIELDS = struct.Struct("!3sH2B2H")  # prefix, UDP size, upper bits of the rcode, version, flags, size of the options

HOST_NAME = re.compile(rb"(?:[a-z0-9_-]+\.)*+(?!(?:[0-9]+|0x[0-9a-f]*)\Z)[a-z0-9_-]+")
"""The names that ``normalise_host_name`` accepts."""

Record = tuple[int, int, int, int, int]
"""A record's offset, type and TTL, and the offsets at which its RDATA starts and ends."""


@dataclass(slots=True)
class Query:
    """A parsed query. ``error_rcode`` is set if it is malformed or unsupported. ``name`` is None for no host name.

    ``max_reply_bytes`` is the size that the client accepts over UDP. ``has_records`` is true if there is more than a
    question and an EDNS record, such as a signature.
    """

    id: int
    flags: int
    error_rcode: int = NO_ERROR
    question: bytes = b""
    name: str | None = None
    record_type: int = 0
    has_edns: bool = False
    max_reply_bytes: int = PLAIN_REPLY_BYTES
    edns_flags: int = 0
    options: bytes = b""
    has_records: bool = False

    @property
    def is_for_root(self) -> bool:
        return self.question[:1] == b"\0"


def build_query(name: str, record_type: int, query_id: int = 0x6D6E) -> bytes:
    header = HEADER.pack(query_id, RECURSION_DESIRED, 1, 0, 0, 0)
    return header + ptr_record(name) + QUESTION_FIELDS.pack(record_type, CLASS_IN)


def parse_query(message: bytes) -> Query | None:
    """Parse a query. Return None if the message must be ignored because it is a response or is too short."""
    if len(message) < HEADER.size:
        return None
    query_id, flags, question_count, answer_count, authority_count, additional_count = HEADER.unpack_from(message)
    if flags & RESPONSE:
        return None
    if flags & OPCODE_MASK:  # not a standard query
        return _with_edns(Query(query_id, flags, NOT_IMPLEMENTED), message)
    labels, name_end = _parse_labels(message)
    question_end = name_end + 4
    if question_count != 1 or answer_count or question_end > len(message):
        return _with_edns(Query(query_id, flags, FORMAT_ERROR), message)
    record_type, record_class = QUESTION_FIELDS.unpack_from(message, name_end)
    text = b".".join(labels).lower()
    is_host_name = text.count(b".") < len(labels) and HOST_NAME.fullmatch(text)
    name = text.decode() if is_host_name else None
    record_type = record_type if record_class == CLASS_IN else UNSUPPORTED_TYPE
    query = Query(query_id, flags, NO_ERROR, message[HEADER.size : question_end], name, record_type)
    if authority_count or additional_count:
        try:
            _read_edns(query, message, find_records(message, question_end, authority_count + additional_count))
        except ValueError:
            query.error_rcode = FORMAT_ERROR
            _with_edns(query, message)
    return query


def _with_edns(query: Query, message: bytes) -> Query:
    """Note the EDNS record of a message that is no ordinary query. Even an error must echo it (RFC 6891 section 7)."""
    _, _, question_count, *record_counts = HEADER.unpack_from(message)
    position = HEADER.size
    with contextlib.suppress(IndexError, struct.error):
        for _ in range(question_count):
            position = _skip_name(message, position) + QUESTION_FIELDS.size
        for _ in range(sum(record_counts)):
            position = _skip_name(message, position)
            record_type, size, ttl, length = RECORD_FIELDS.unpack_from(message, position)
            if record_type == OPT:
                query.has_edns = True
                query.edns_flags = ttl & DNSSEC_OK
                query.max_reply_bytes = max(size, PLAIN_REPLY_BYTES)
                break
            position += RECORD_FIELDS.size + length
    return query


def parse_other_operation(message: bytes) -> Query | None:
    """Parse the zone of a message such as an update (RFC 2136) as if it were a question."""
    query_id, flags, zone_count, *_ = HEADER.unpack_from(message)
    query = parse_query(HEADER.pack(query_id, 0, zone_count, 0, 0, 0) + message[HEADER.size :])
    if query is not None:
        query.flags = flags
        query.has_records = True
        _with_edns(query, message)
    return query


def plain_request(query: Query) -> bytes:
    """Return an A or AAAA query as ``build_query`` makes it with the id 0, so that they share a cached reply."""
    return HEADER.pack(0, RECURSION_DESIRED, 1, 0, 0, 0) + query.question.lower()


def _read_edns(query: Query, message: bytes, records: list[Record]) -> None:
    for offset, record_type, _, start, end in records:
        if record_type != OPT:
            query.has_records = True
            continue
        if query.has_edns or message[offset]:
            raise ValueError("a message may have one EDNS record, for the root")
        _, size, _, version, flags, _ = OPT_FIELDS.unpack_from(message, offset)
        query.has_edns = True
        query.edns_flags = flags & DNSSEC_OK
        query.options = message[start:end]
        query.max_reply_bytes = max(size, PLAIN_REPLY_BYTES)
        if version:
            query.error_rcode = BAD_VERSION


def find_records(message: bytes, position: int, count: int) -> list[Record]:
    """Return the places of the ``count`` records that start at ``position``. Raises ValueError if some are missing."""
    records = []
    try:
        for _ in range(count):
            fields = _skip_name(message, position)
            record_type, _, ttl, size = RECORD_FIELDS.unpack_from(message, fields)
            start = fields + RECORD_FIELDS.size
            records.append((position, record_type, ttl, start, start + size))
            position = start + size
    except (IndexError, struct.error):
        raise ValueError("the DNS message is malformed") from None
    if position > len(message):
        raise ValueError("the DNS message is malformed")
    return records


def build_reply(
    query: Query,
    records: Sequence[bytes] = (),
    rcode: int = NO_ERROR,
    ttl: int = TTL_SECONDS,
    *,
    authority: bytes = b"",
    options: bytes = b"",
    aliases: Sequence[bytes] = (),
) -> bytes:
    """Return the reply to ``query``. ``records`` holds the RDATA of each answer, all of the queried type.

    ``authority`` is one whole record, and ``options`` are for the EDNS record. ``aliases`` are the targets of a chain
    of CNAME records, in wire format. The answers belong to the last one.
    """
    rcode = query.error_rcode or rcode
    copied_flags = query.flags & (OPCODE_MASK | RECURSION_DESIRED | CHECKING_DISABLED)
    flags = RESPONSE | RECURSION_AVAILABLE | copied_flags | rcode & RCODE_MASK
    answer_count = len(aliases) + len(records)
    reply = HEADER.pack(query.id, flags, bool(query.question), answer_count, bool(authority), query.has_edns)
    reply += query.question
    owner = POINTER_TO_QUESTION_NAME
    for alias in aliases:
        reply += ANSWER_FIELDS.pack(owner, CNAME, CLASS_IN, ttl, len(alias))
        owner = POINTER << 8 | len(reply)
        reply += alias
    for record in records:
        reply += ANSWER_FIELDS.pack(owner, query.record_type, CLASS_IN, ttl, len(record)) + record
    if not query.has_edns:
        return reply + authority
    edns = OPT_FIELDS.pack(OPT_RECORD_PREFIX, EDNS_REPLY_BYTES, rcode >> 4, 0, query.edns_flags, len(options))
    return reply + authority + edns + options


def truncated_reply(query: Query) -> bytes:
    """Return a reply that makes the client ask again over TCP."""
    reply = build_reply(query)
    return reply[:2] + (int.from_bytes(reply[2:4]) | TRUNCATED).to_bytes(2) + reply[4:]


def answered_addresses(reply: bytes) -> list[str]:
    """Return the addresses in a reply's A and AAAA answers. Raises ValueError if it is malformed."""
    try:
        _, _, question_count, answer_count, _, _ = HEADER.unpack_from(reply)
        position = HEADER.size
        for _ in range(question_count):
            position = _skip_name(reply, position) + QUESTION_FIELDS.size
    except (IndexError, struct.error):
        raise ValueError("the resolver's reply is malformed") from None
    return record_addresses(reply, find_records(reply, position, answer_count))


def record_addresses(message: bytes, records: Iterable[Record]) -> list[str]:
    """Return the addresses in the A and AAAA records among ``records``."""
    return [
        format_address(4 if record_type == A else 6, int.from_bytes(message[start:end]))
        for _, record_type, _, start, end in records
        if (record_type, end - start) in ((A, 4), (AAAA, 16))
    ]


def _skip_name(message: bytes, position: int) -> int:
    while 0 < message[position] < POINTER:
        position += 1 + message[position]
    return position + (2 if message[position] else 1)


def address_records(record_type: int, addresses: Iterable[str]) -> list[bytes]:
    """Return the RDATA for an A or AAAA reply, skipping addresses of the other family."""
    family = 4 if record_type == A else 6
    matching_addresses = [
        address for address_family, address in map(parse_address, addresses) if address_family == family
    ]
    return [address.to_bytes(ADDRESS_BITS[family] // 8, "big") for address in matching_addresses[:MAX_ADDRESSES]]


def ptr_record(name: str) -> bytes:
    """Return the RDATA of a PTR record for ``name``."""
    return b"".join(map(txt_record, name.split("."))) + b"\0"


def txt_record(text: str) -> bytes:
    content = text.encode()
    return bytes((len(content),)) + content


def parse_txt_reply(reply: bytes) -> str | None:
    """Return the text of the first answer in a reply from ``build_reply``, or None if it has no answer."""
    _, name_end = _parse_labels(reply)
    record = reply[name_end + QUESTION_FIELDS.size + ANSWER_FIELDS.size :]
    return record[1 : 1 + record[0]].decode("ascii", "replace") if record else None


def parse_reverse_name(name: str) -> str | None:
    """Return the address in a reverse DNS name, such as 198.18.1.0 for ``0.1.18.198.in-addr.arpa``, or None."""
    parts = list(reversed(name.split(".")[:-2]))  # without "in-addr.arpa" or "ip6.arpa"
    if name.endswith(".in-addr.arpa") and len(parts) == 4:
        text = ".".join(parts)
    elif name.endswith(".ip6.arpa") and len(parts) == 32 and all(len(hex_digit) == 1 for hex_digit in parts):
        text = ":".join("".join(parts[start : start + 4]) for start in range(0, 32, 4))
    else:
        return None
    try:
        return format_address(*parse_address(text))
    except InvalidValue:
        return None


def _parse_labels(message: bytes) -> tuple[list[bytes], int]:
    """Return the labels of the first question's name, and the offset after the name.

    An offset of ``len(message)`` or more means that the name is malformed, truncated or compressed.
    """
    labels = []
    position = HEADER.size
    end = len(message)
    while position < end and (length := message[position]):
        position += 1 + length
        if length > MAX_LABEL_LENGTH:
            return [], end
        labels.append(message[position - length : position])
    return ([], end) if position - HEADER.size > MAX_NAME_LENGTH + 1 else (labels, position + 1)
