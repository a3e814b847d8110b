"""Classify the first bytes of a packet. The bytes are untrusted, and never leave this module.

Each packet is classified alone, so binary data may look like a protocol. The diagnosis trusts a class only if it fits
the start of the connection.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from meshnet.core.model.errors import NotAllowed
from meshnet.core.model.observed.recording import MAX_CONTENTS, Content, ContentKind, Sighting
from meshnet.proxy.wire import proxy_header

DIGEST_BYTES = 64
GIST_BYTES = 16
REQUEST = re.compile(rb"([A-Z]{3,10}) (https?://[^/ ]*+)?(\S*+)(?: HTTP/1\.[01]\r?\n|(?<=\S{500})\Z)")
STATUS = re.compile(rb"HTTP/1\.[01] ([1-5]\d\d)")
LENGTH = re.compile(rb"(?i)\ncontent-length: *(\d{1,15})\r")
CHUNKED = re.compile(rb"(?i)\ntransfer-encoding:[^\n]*chunked")
LAST_CHUNK = re.compile(rb"(?:\A|\n)0\r\n\r\n\Z")
CHUNK_SIZE = re.compile(rb"\A[0-9a-fA-F]{1,8}\r\n")
METHODS: dict[bytes, ContentKind] = {b"CONNECT": "http-connect", b"HEAD": "http-head"}
SOCKS5 = re.compile(rb"(?s)\x05[\0-\x08]\0(?:\x01.{6}|\x04.{18}|\x03(.))")
SOCKS_STEPS: dict[ContentKind, re.Pattern[bytes]] = {
    "socks-hello": re.compile(rb"(?s)\x05(?:\x01[\0-\x03]|\x02[\0-\x03]{2}|\x03[\0-\x03]{3})(?=[\x01\x05]|\Z)"),
    "socks-choice": re.compile(rb"(?:\x05[\0\x02\xff]|\x01[\0-\x02\xff])(?=[\x01\x05]|\Z)"),
    "socks4": re.compile(rb"(?s)\x04\x01.{6}[ -~]*\0(?:[!-~]+\0)?\Z|\0[\x5a-\x5d].{6}"),
}
TLS_RECORD = re.compile(rb"(?s)([\x14-\x17])\x03[\0-\x04](..)")
TLS_ALERT = 21
TLS_HANDSHAKE = 22
TLS_DATA = 23
SEALED_ALERT_BYTES = 19
DNS = re.compile(rb"(?s)..[\0-\x07\x80-\x87].\0\x01\0.\0.\0.([^\0]{0,254}\0..)\0\x01")
MULTICAST_DNS_PORTS = (5353, 5355, 137)
"""Multicast name services have the format of DNS, but most of their messages get no answer."""

HANDSHAKE_DATAGRAM = re.compile(
    rb"(?s)[\xc0-\xcf]\0\0\0\x01|\x01\0\0\0.{144}\Z|\0\x01..\x21\x12\xa4\x42|\x16\xfe[\xfd\xff]"
    rb"|[\x1b\x23\xdb\xe3]\0.{46}\Z"
)
"""The first message of QUIC, WireGuard, STUN, DTLS or NTP."""


def classify(packet: Sighting, payload: bytes) -> tuple[Content, ...]:
    """Return the messages that start in ``payload``, which is the start of the packet's data."""
    contents: list[Content] = []
    missing = packet.size - len(payload)
    while len(contents) < MAX_CONTENTS - 3 and (prelude := _prelude(packet, payload)):
        contents.append(prelude)
        payload = payload[prelude.length :]
    if not payload:
        return tuple(contents)
    if packet.transport == "udp":
        return (*contents, _datagram(packet, payload))
    contents += _stream(payload, len(payload) + missing)
    if not missing and LAST_CHUNK.search(payload[-6:]):
        contents.append(Content("http-end"))
    return tuple(contents)


def without_hashes(sightings: Sequence[Sighting]) -> list[Sighting]:
    """Replace each hash with a serial number, which tells only whether two messages were equal."""
    numbers = {0: 0}

    def renumber(content: Content) -> Content:
        digest = numbers.setdefault(content.digest, len(numbers))
        gist = numbers.setdefault(content.gist, len(numbers))
        return replace(content, digest=digest, gist=gist)

    return [replace(sighting, contents=tuple(map(renumber, sighting.contents))) for sighting in sightings]


def _prelude(packet: Sighting, data: bytes) -> Content | None:
    """Return the message of a proxy protocol that the data starts with."""
    if proxy_header.has_signature(data):
        with suppress(NotAllowed):
            if header := proxy_header.parse_header(data, packet.transport):
                return Content("proxy-header", header.client[2] if header.client else 0, header.length)
        return Content("proxy-header", length=len(data))
    if packet.transport == "udp" or data[:1] > b"\5" or _is_framed_dns(data, packet.size):
        return None  # the length before a DNS message can look like SOCKS
    if match := SOCKS5.match(data):
        return Content("socks5", data[1], match.end() + (match[1][0] + 2 if match[1] else 0))
    steps = ((kind, pattern.match(data)) for kind, pattern in SOCKS_STEPS.items())
    return next((Content(kind, data[1], step.end()) for kind, step in steps if step), None)


def _is_framed_dns(data: bytes, size: int) -> bool:
    return int.from_bytes(data[:2]) == size - 2 and DNS.match(data[2:]) is not None


def _stream(data: bytes, size: int) -> Iterator[Content]:
    if request := REQUEST.match(data):
        kind = METHODS.get(request[1], "http-request")
        yield Content(kind, int(bool(request[2])), digest=hash(data[:512]), gist=hash((request[1], request[3][:256])))
    elif status := STATUS.match(data):
        yield from _response(int(status[1]), data)
    elif TLS_RECORD.match(data):
        yield _tls(data, size)
    elif _is_framed_dns(data, size) and (message := _dns(data[2:])):
        yield message
    else:
        yield _opaque("ssh" if data.startswith(b"SSH-") else "data", CHUNK_SIZE.sub(b"", data))


def _response(code: int, data: bytes) -> Iterator[Content]:
    head, separator, body = data.partition(b"\r\n\r\n")
    if code < 200 and (final := STATUS.match(body)):
        yield Content("http-status", int(final[1]))
        return
    head += separator
    declared = LENGTH.search(head)
    is_chunked = CHUNKED.search(head)
    length = len(head) + int(declared[1]) if declared and not is_chunked else 0
    kind: ContentKind
    if is_chunked:
        kind = "http-chunked"
    elif separator and not length:
        kind = "http-stream"
    else:
        kind = "http-status"
    yield Content(kind, code, length, hash(head))
    if body:
        yield _opaque("data", CHUNK_SIZE.sub(b"", body).removesuffix(b"\r\n0\r\n\r\n"))


def _tls(data: bytes, size: int) -> Content:
    if data[0] == TLS_HANDSHAKE and data[5:7] in (b"\1\0", b"\2\0"):
        return _opaque("tls-hello", data)
    offset = 0
    lengths = []
    has_alert = False
    while record := TLS_RECORD.match(data, offset):
        kind = record[1][0]
        length = int.from_bytes(record[2])
        body = data[record.end() : record.end() + 2]
        if (kind, length, len(body), body[:1]) == (TLS_ALERT, 2, 2, b"\2"):  # fatal
            return _opaque("tls-alert", data, body[1])
        if kind == TLS_ALERT or (kind, length) == (TLS_DATA, SEALED_ALERT_BYTES):
            has_alert = True
        elif kind == TLS_DATA:
            lengths.append(length)
        offset = record.end() + length
    if not lengths:
        return _opaque("tls-close" if has_alert else "tls-handshake", data)
    is_uniform = len(set(lengths)) == 1 and offset == size
    return replace(_opaque("tls-data", data, len(lengths)), length=lengths[0] if is_uniform else 0)


def _datagram(packet: Sighting, data: bytes) -> Content:
    message = None if packet.port in MULTICAST_DNS_PORTS else _dns(data)
    return message or _opaque("udp-handshake" if HANDSHAKE_DATAGRAM.match(data) else "data", data)


def _dns(data: bytes) -> Content | None:
    if not (message := DNS.match(data)):
        return None
    (flags,) = struct.unpack_from("!H", data, 2)
    question = hash(message[1].lower())
    if flags >> 15:
        return Content("dns-answer", flags & 15, digest=question, gist=question)
    return Content("dns-query", digest=hash(data[:DIGEST_BYTES]), gist=question)


def _opaque(kind: ContentKind, data: bytes, code: int = 0) -> Content:
    return Content(kind, code, digest=hash(data[:DIGEST_BYTES]), gist=hash(data[:GIST_BYTES]))
