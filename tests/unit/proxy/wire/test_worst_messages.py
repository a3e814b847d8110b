"""The work for a message grows only with its length, whatever it contains.

Steps are the lines of Python that run. A pattern's steps can't be counted, so patterns get a line that is so long that
quadratic work would take hours, and the test would never finish.
"""

import contextlib
import struct
import sys
import tracemalloc

import pytest

from meshnet.core.model.errors import AmbiguousHello, NotAllowed
from meshnet.proxy.wire import (
    dns_message,
    dns_records,
    dns_rewrite,
    dry_run,
    forwarded_for,
    ftp,
    http,
    proxy_header,
    proxy_request,
    request_hosts,
    socks,
    tls,
)

LARGEST = 65535
QUESTION = b"\1a\0\0\1\0\1"
FILLER_START = 12 + len(QUESTION) + 12
CHUNKED = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"


def count_steps(function, message, limit):
    steps = 0

    def trace(_frame, event, _argument):
        nonlocal steps
        steps += event == "line"
        assert steps <= limit
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        with contextlib.suppress(ValueError, NotAllowed, AmbiguousHello):
            function(message)
    finally:
        sys.settrace(previous)
    return steps


def repeat(start, part, end=b"", size=LARGEST):
    return start + part * ((size - len(start) - len(end)) // len(part)) + end


def pointer(offset):
    return (0xC000 | offset).to_bytes(2)


def record(owner, kind=dns_message.A, rdata=bytes(4)):
    return owner + struct.pack("!HHIH", kind, 1, 60, len(rdata)) + rdata


def reply_with(filler, owners):
    """Return the largest reply whose first record holds ``filler``, and whose A records point to places in that."""
    count = (LARGEST - FILLER_START - len(filler)) // 16
    records = [record(pointer(FILLER_START + owners[number % len(owners)])) for number in range(count)]
    header = struct.pack("!6H", 1, 0x8180, 1, count + 1, 0, 0)
    return header + QUESTION + record(pointer(12), dns_message.TXT, filler) + b"".join(records)


def pointer_chain(count, label=b""):
    """Return a reply whose names are each of the names in a chain of ``count`` pointers, the longest first."""
    size = len(label) + 2
    links = [label + pointer(FILLER_START + (number - 1) * size if number else 12) for number in range(count)]
    return reply_with(b"".join(links), range((count - 1) * size, -1, -size))


def long_names(label):
    """Return a reply with thousands of different names, of up to 127 labels each."""
    filler = (label * 127 + b"\0") * 60
    return reply_with(filler, [start + offset for offset in range(0, 128, 2) for start in range(0, len(filler), 255)])


def read_reply(message):
    reply = dns_records.Reply(message, len(QUESTION), 0)
    reply.aged(5)
    dns_message.answered_addresses(message)
    reply.addresses()
    dns_rewrite.rewrite(reply, QUESTION, lambda address: dns_records.name_text(address.owner).encode()[:4])


def read_query(message):
    dns_message.parse_other_operation(message)
    dns_records.shared_request(dns_message.parse_query(message), with_options=True)


def query_with_options():
    options = repeat(b"", b"\0\1\0\0", size=LARGEST - 30)
    return struct.pack("!6H", 1, 0, 1, 0, 0, 1) + QUESTION + record(b"\0", dns_message.OPT, options)


def hello_with(extensions):
    body = bytes(35) + b"\0\0\0" + len(extensions).to_bytes(2) + extensions
    message = b"\1" + len(body).to_bytes(3) + body
    parts = [message[start : start + 1024] for start in range(0, len(message), 1024)]
    return b"".join(b"\x16\3\1" + len(part).to_bytes(2) + part for part in parts)


def follow_requests(data):
    request_hosts.RequestHosts(lambda _: None).feed(data)


def follow_bytewise(data):
    requests = request_hosts.RequestHosts(lambda _: None)
    for position in range(len(data)):
        requests.feed(data[position : position + 1])


def take_body(data):
    http.RequestBody(CHUNKED).take(data)


def track_response(data):
    http.ResponseTracker(CHUNKED).feed(data)


def query_header(*counts):
    return struct.pack("!6H", 1, 0, *counts)


GET = b"GET / HTTP/1.1\r\n"
PROXY_V2 = proxy_header.V2_SIGNATURE + b"\x21\x11" + (4080).to_bytes(2)
WORST = {  # the parser, its message, and the most steps for each byte
    "endless pointers": (read_reply, pointer_chain(8000), 3),
    "most pointers": (read_reply, pointer_chain(127), 10),
    "most pointers and labels": (read_reply, pointer_chain(126, b"\1a"), 15),
    "longest host names": (read_reply, long_names(b"\1a"), 15),
    "longest other names": (read_reply, long_names(b"\1."), 20),
    "endless labels": (read_query, repeat(query_header(1, 0, 0, 0), b"\1a"), 10),
    "questions": (read_query, repeat(query_header(65535, 65535, 65535, 65535), b"\0"), 5),
    "records": (read_query, repeat(query_header(1, 0, 0, 65535) + QUESTION, record(b"\0", rdata=b"")), 5),
    "EDNS options": (read_query, query_with_options(), 15),
    "TLS extensions": (tls.parse_server_name, hello_with(b"\0\1\0\0" * 16000), 5),
    "TLS records": (tls.parse_server_name, repeat(b"\x16\3\1\0\4\1\0\xff\0", b"\x16\3\1\0\1\0"), 1),
    "TLVs": (proxy_header.parse_header, PROXY_V2 + bytes(4080), 2),
    "headers": (forwarded_for.parse_forwarded_for, repeat(GET, b"a:\r\n", b"\r\n", 32768), 3),
    "entries": (forwarded_for.parse_forwarded_for, repeat(GET + b"X-Forwarded-For:", b",", b"\r\n\r\n", 32768), 3),
    "proxy headers": (proxy_request.parse_http_request, repeat(b"GET http://a/ HTTP/1.1", b"\r\na", b"\r\n\r\n"), 1),
    "SOCKS name": (proxy_request.parse_socks_request, b"\5\1\0\3\xfd" + b"a." * 126 + b"a\0\1", 5),
    "SOCKS datagram": (lambda data: socks.datagram_header_size(memoryview(data)), repeat(b"\0\0\0\3", b"\xff"), 1),
    "empty lines": (follow_requests, repeat(b"", b"\n"), 15),
    "bare returns": (follow_requests, repeat(b"GET /\n", b"\r", b"\n"), 15),
    "hosts": (follow_requests, repeat(GET, b"Host:a\nHost:b\n"), 10),
    "one byte at a time": (follow_bytewise, repeat(b"GET /", b"a", size=16384), 25),
    "framing headers": (http.RequestBody, repeat(GET, b"content-length:1\r\n", b"\r\n"), 5),
    "chunks": (take_body, repeat(b"", b"1\r\na\r\n", size=16384), 40),
    "interim responses": (track_response, repeat(b"", b"HTTP/1.1 100\n\n", size=16384), 40),
    "nested lists": (dry_run.parse_question, b"[" * dry_run.MAX_MESSAGE_BYTES, 1),
}


@pytest.mark.regression
@pytest.mark.parametrize("name", WORST)
def test_steps_for_each_byte(name):
    parse, message, steps_per_byte = WORST[name]
    assert count_steps(parse, message, limit=steps_per_byte * len(message)) > 0


def rewrite_ftp_reply(line):
    ftp.rewrite_reply(memoryview(line), "192.0.2.1")


@pytest.mark.regression
@pytest.mark.parametrize(
    ("parse", "start", "part", "end"),
    [
        (rewrite_ftp_reply, b"227 1,1,1,1,1,", b"1", b""),
        (rewrite_ftp_reply, b"227 ", b"1", b""),
        (lambda line: forwarded_for.parse_entry(line.decode()), b"[", b":", b""),
        (take_body, b"1;", b" ", b"\n\r\n"),
        (take_body, b"0\r\na:", b" ", b"\0\r\n\r\n"),
        (http.RequestBody, GET + b"Content-Length:", b" ", b"\0\r\n\r\n"),
        (track_response, b"HTTP/1.1 200 OK\r\na:", b" ", b"\0\r\n\r\n"),
        (track_response, b"HTTP/1.1 200 OK\r\na:a", b" ", b"\0\r\n\r\n"),
        (follow_requests, b"GET a:", b"/a@", b" HTTP/1.1\r\n"),
        (follow_requests, CHUNKED + b"1", b" ", b"x\r\n"),
        (proxy_request.parse_http_request, b"GET http://", b"a", b"\0\r\n\r\n"),
    ],
)
def test_no_pattern_backtracks_through_a_long_line(parse, start, part, end):
    assert count_steps(parse, repeat(start, part, end, size=1 << 20), limit=2000) > 0


def test_a_rewritten_reply_stops_growing_at_the_largest_size():
    reply = dns_records.Reply(pointer_chain(1, b"\1a" * 126), len(QUESTION), 0)
    addresses = iter(range(1, LARGEST))
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="reply is too long"):
            dns_rewrite.rewrite(reply, QUESTION, lambda _: next(addresses).to_bytes(4))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 16 * LARGEST


def test_the_longest_name_may_have_a_pointer_for_each_label():
    reply = dns_records.Reply(pointer_chain(126, b"\1a"), len(QUESTION), 0)
    name, _ = dns_records.read_name(reply.message, reply.answers[1][0])
    assert name == b"\1a" * 127 + b"\0"
