"""Read and write the names, records and options in DNS messages, with dnspython.

``dns.message`` is avoided, because it imports a module for each type of record that it meets. The proxy may not
import anything while it serves.
"""

from __future__ import annotations

import functools
import re
import struct
from collections.abc import Iterable, Sequence

import dns.exception
import dns.rdata
import dns.wire
from dns.edns import EDECode, EDEOption, OptionType

from meshnet.core.model.hostname import MAX_LABEL_LENGTH
from meshnet.proxy.wire import dns_message as wire
from meshnet.proxy.wire.dns_message import HEADER, Query, Record

MAX_TTL_SECONDS = 86400
MAX_NEGATIVE_TTL_SECONDS = 3600
MAX_ALIASES = 16
QUESTION_NAME = wire.QUESTION_NAME
MAX_NAME_BYTES = 255
MAX_LABELS = 127
MAX_POINTERS = MAX_LABELS + 1  # one before each label, and one before the root
POINTER_TARGET_MASK = 0x3FFF
TTL = struct.Struct("!I")
TTL_TO_RDATA = 6
OPTION_FIELDS = struct.Struct("!2H")
PASSED_FLAGS = wire.RECURSION_DESIRED | wire.AUTHENTIC_DATA | wire.CHECKING_DISABLED

NEGATIVE_SOA = dns.rdata.from_text("IN", "SOA", "meshnet.invalid. nobody.invalid. 1 3600 1200 604800 0")
HOP_BY_HOP = frozenset((OptionType.COOKIE, OptionType.KEEPALIVE, OptionType.PADDING))

LABEL = re.compile(b"|".join(rb"\x%02x.{%d}" % (size, size) for size in range(1, MAX_LABEL_LENGTH + 1)), re.DOTALL)
"""A length, and that many bytes. A pattern is much faster than a loop, and one reply can have 500,000 labels."""

WRITTEN_NAME = re.compile(rb"(?:%s){0,%d}+(?:\0|(?P<pointer>[\xc0-\xff].))" % (LABEL.pattern, MAX_LABELS), re.DOTALL)
ESCAPES = {byte: f"\\{byte:03}" for byte in (*range(0x21), ord("."), *range(0x7F, 0x100))}
ESCAPES |= {ord(character): f"\\{character}" for character in '"();\\@$'}
"""As in a zone file (RFC 1035 section 5.1), except that a dot becomes a number."""


class Reply:
    """A resolver's reply, which may be used until ``expires``. Raises ValueError if it is malformed."""

    __slots__ = ("answers", "expires", "is_truncated", "message", "rcode", "received", "records")

    def __init__(self, message: bytes, question_size: int, received: float) -> None:
        _, flags, question_count, answer_count, authority_count, additional_count = HEADER.unpack_from(message)
        self.message = message
        self.received = received
        self.expires = received
        self.rcode = flags & wire.RCODE_MASK
        self.is_truncated = flags & wire.TRUNCATED
        count = 0 if self.is_truncated else answer_count + authority_count + additional_count
        question_end = HEADER.size + question_count * question_size
        self.records = wire.find_records(message, question_end, count)
        self.answers = self.records[:answer_count]
        if self.rcode in (wire.NO_ERROR, wire.NO_SUCH_NAME):
            self.expires += self._lifetime(message[question_end - 4] << 8 | message[question_end - 3])

    def _lifetime(self, asked_type: int) -> int:
        """Return the lowest TTL. A negative answer has one only with an SOA record (RFC 2308 section 5)."""
        lifetime = MAX_TTL_SECONDS
        is_complete = False
        for _, record_type, ttl, _, end in self.records:
            if record_type == wire.OPT:
                self.rcode |= ttl >> 24 << 4
                continue
            if not ttl or ttl >> 31:  # RFC 2181 section 8
                return 0
            if record_type == wire.SOA:
                ttl = min(ttl, MAX_NEGATIVE_TTL_SECONDS, *TTL.unpack_from(self.message, end - TTL.size))
            lifetime = min(lifetime, ttl)
            is_complete = is_complete or record_type in (asked_type, wire.SOA)
        return lifetime if is_complete else 0

    def aged(self, now: float) -> bytes:
        """Return the message, with the time since its arrival taken off each TTL."""
        age = int(now - self.received)
        if age <= 0:
            return self.message
        message = bytearray(self.message)
        for _, record_type, ttl, start, _ in self.records:
            if record_type != wire.OPT:
                TTL.pack_into(message, start - TTL_TO_RDATA, ttl - age if ttl > age else 0)
        return bytes(message)

    def addresses(self) -> list[str]:
        """Return the addresses of the name that was asked for, or of the one that it is an alias for."""
        return wire.record_addresses(self.message, self.follow_aliases()[1])

    def aliases(self) -> list[str]:
        """Return the names that the CNAME records lead to from the one that was asked for."""
        return list(map(name_text, self.follow_aliases()[0]))

    def follow_aliases(self) -> tuple[Sequence[bytes], list[Record]]:
        """Return the targets of the chain of CNAME records in wire format, and the records at its end."""
        message = self.message
        for record in self.answers:
            if record[1] == wire.CNAME or not message.startswith(QUESTION_NAME, record[0]):
                break
        else:
            return (), self.answers
        read = NameReader(message).read
        try:
            names = [read(HEADER.size)[0].lower()]
            owned = [(read(record[0])[0].lower(), record) for record in self.answers]
            aliases = {owner: start for owner, (_, kind, _, start, _) in owned if kind == wire.CNAME}
            while names[-1] in aliases and len(names) <= MAX_ALIASES:
                names.append(read(aliases[names[-1]])[0].lower())
        except ValueError:
            return (), []
        return names[1:], [record for owner, record in owned if owner == names[-1]]


class NameReader:
    """Reads the names of one message. It follows each pointer once, however many names lead to it."""

    __slots__ = ("_suffixes", "message")

    def __init__(self, message: bytes) -> None:
        self.message = message
        self._suffixes: dict[int, bytes] = {}

    def read(self, offset: int, pointers_left: int = MAX_POINTERS) -> tuple[bytes, int]:
        """Return a name in wire format without compression, and the offset after it. Raises ValueError."""
        message = self.message
        if not (written := WRITTEN_NAME.match(message, offset)):
            raise ValueError("a name in the DNS message is cut off or malformed")
        name = written[0]
        if pointer := written["pointer"]:
            target = int.from_bytes(pointer) & POINTER_TARGET_MASK
            if target >= offset or not pointers_left:
                raise ValueError("a name in the DNS message has an invalid pointer")
            if target not in self._suffixes:
                self._suffixes[target], _ = self.read(target, pointers_left - 1)
            name = name.removesuffix(pointer) + self._suffixes[target]
        if len(name) > MAX_NAME_BYTES:
            raise ValueError("a name in the DNS message is too long")
        return name, written.end()


def read_name(message: bytes, offset: int) -> tuple[bytes, int]:
    """Like ``NameReader.read``, for a single name."""
    return NameReader(message).read(offset)


def name_text(name: bytes) -> str:
    """Return a result of ``read_name`` as the first of its ``spellings``."""
    labels = _labels(name)
    text = b".".join(labels)
    return text.decode() if text.count(b".") < len(labels) and wire.HOST_NAME.fullmatch(text) else _escaped(labels)


def spellings(question: bytes) -> tuple[str, str]:
    """Return any name as printable text with dots only between labels, and as a careless resolver would read it.

    Such a resolver splits a label at a dot, and ends the name at a zero byte.
    """
    labels = _labels(read_name(question, 0)[0])
    careless = b".".join(labels).partition(b"\0")[0].split(b".")
    return _escaped(labels), _escaped(filter(None, careless))


def _labels(name: bytes) -> list[bytes]:
    return [label[1:] for label in LABEL.findall(name.lower())]


def _escaped(labels: Iterable[bytes]) -> str:
    return ".".join([label.decode("latin-1").translate(ESCAPES) for label in labels])


def shared_request(query: Query, *, with_options: bool) -> bytes:
    """Return a query in the form that equal ones share: without id, capitals and cookie. Raises ValueError."""
    request = HEADER.pack(0, query.flags & PASSED_FLAGS, 1, 0, 0, query.has_edns)
    request += query.question[:-4].lower() + query.question[-4:]
    if not query.has_edns:
        return request
    options = _end_to_end_options(query.options) if with_options and query.options else b""
    edns = wire.OPT_FIELDS.pack(wire.OPT_RECORD_PREFIX, query.max_reply_bytes, 0, 0, query.edns_flags, len(options))
    return request + edns + options


def _end_to_end_options(options: bytes) -> bytes:
    parser = dns.wire.Parser(options)
    passed = []
    try:
        while parser.remaining():
            code = parser.get_uint16()
            content = parser.get_counted_bytes(2)
            if code not in HOP_BY_HOP:
                passed.append(_option(code, content))
    except dns.exception.FormError:
        raise ValueError("an EDNS option is malformed") from None
    return b"".join(passed)


def _option(code: int, content: bytes) -> bytes:
    return OPTION_FIELDS.pack(code, len(content)) + content


BLOCKED = _option(OptionType.EDE, EDEOption(EDECode.BLOCKED).to_wire() or b"")
"""The EDNS option that tells a rejected name from one that doesn't exist (RFC 8914)."""


def negative_reply(query: Query, rcode: int, ttl: int, options: bytes = b"") -> bytes:
    """Return a reply without answers, and with the SOA record that says how long that holds (RFC 2308 section 3)."""
    # A name that doesn't exist can't be a zone, so its parent stands in.
    parent = query.question[0] + 1 if rcode == wire.NO_SUCH_NAME and query.question[0] else 0
    zone = (wire.POINTER_TO_QUESTION_NAME + parent).to_bytes(2)
    return wire.build_reply(query, (), rcode, authority=zone + _soa_fields(ttl), options=options)


@functools.lru_cache(maxsize=128)
def _soa_fields(ttl: int) -> bytes:
    rdata = NEGATIVE_SOA.replace(minimum=ttl).to_wire() or b""
    return wire.RECORD_FIELDS.pack(wire.SOA, wire.CLASS_IN, ttl, len(rdata)) + rdata
