from __future__ import annotations

import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.cidr import format_address
from meshnet.sandbox.dns_message import (
    AAAA,
    FORMAT_ERROR,
    NO_SUCH_NAME,
    NOT_IMPLEMENTED,
    PTR,
    A,
    address_in,
    address_records,
    name_record,
    read_query,
    write_answer,
)

EDNS = bytes.fromhex("00 0029 04d0 00000000 0000")


def query(
    name: bytes, kind: int = A, *, flags: int = 0x0100, network: int = 1, more: bytes = b"", extra: int = 0
) -> bytes:
    return struct.pack("!6H", 7, flags, 1, 0, 0, extra) + name + struct.pack("!2H", kind, network) + more


def test_an_answer_byte_by_byte() -> None:
    message = query(b"\1A\7eXample\0", flags=0x0110, more=EDNS, extra=1)
    received = read_query(message)
    assert received and (received.name, received.kind, received.code) == ("a.example", A, 0)
    answer = write_answer(received, address_records(A, ("198.18.1.0", "2001:2::100", "198.18.1.1")))
    assert answer == (
        bytes.fromhex("0007 8190 0001 0002 0000 0001") + b"\1A\7eXample\0" + bytes.fromhex("0001 0001")
        + bytes.fromhex("c00c 0001 0001 0000003c 0004 c6120100")
        + bytes.fromhex("c00c 0001 0001 0000003c 0004 c6120101")
        + EDNS
    )  # fmt: skip


@pytest.mark.parametrize(
    ("message", "answer"),
    [
        (b"", None),
        (query(b"\1a\0")[:11], None),
        (query(b"\1a\0", flags=0x8180), None),  # a response: two servers could go on for ever
        (query(b"\1a\0")[:12], f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query(b"\1a\0")[:-1], f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query(b"\xc0\x0c"), f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query(b"\x40" + b"a" * 64 + b"\0"), f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query(b"\x3f" + b"a" * 300), f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query((b"\x3f" + b"a" * 63) * 4 + b"\0"), f"0007 818{FORMAT_ERROR} 0000 0000 0000 0000"),
        (struct.pack("!6H", 7, 0, 2, 0, 0, 0) + b"\0\0\1\0\1" * 2, f"0007 808{FORMAT_ERROR} 0000 0000 0000 0000"),
        (query(b"\1a\0", flags=0x2800), f"0007 a88{NOT_IMPLEMENTED} 0000 0000 0000 0000"),  # an update
    ],
)
def test_broken_queries(message: bytes, answer: str | None) -> None:
    received = read_query(message)
    assert (write_answer(received) if received else None) == (bytes.fromhex(answer) if answer else None)


@pytest.mark.parametrize(
    "name", [b"\0", b"\3a.b\1c\0", b"\3a b\0", b"\2a\n\0", b"\1*\1a\0", b"\3\xc3\xa4a\0", b"\x03127\x011\0"]
)
def test_names_that_no_host_has(name: bytes) -> None:
    received = read_query(query(name))
    assert received and (received.name, received.code) == (None, 0)
    answer = write_answer(received, code=NO_SUCH_NAME)
    assert answer[3] & 15 == NO_SUCH_NAME
    assert answer.endswith(name + b"\0\1\0\1")


def test_other_classes_have_no_type() -> None:
    received = read_query(query(b"\1a\0", network=3))
    assert received and received.kind == 0


@given(st.binary(max_size=600) | st.binary(max_size=40).map(query))
def test_hostile_bytes_are_answered_within_512(message: bytes) -> None:
    received = read_query(message)
    if received is not None:
        assert len(write_answer(received, address_records(AAAA, ["2001:2::1"] * 20))) <= 512


def test_the_longest_answers_fit_into_512_bytes() -> None:
    longest = (b"\x3f" + b"a" * 63) * 3 + b"\x3d" + b"a" * 61 + b"\0"
    received = read_query(query(longest, AAAA, more=EDNS, extra=1))
    assert received and received.name and len(received.name) == 253
    assert len(write_answer(received, address_records(AAAA, ["2001:2::1"] * 20))) <= 512


@given(st.ip_addresses())
def test_reverse_names(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> None:
    assert address_in(address.reverse_pointer) == format_address(address.version, int(address))


@pytest.mark.parametrize(
    "name",
    ["in-addr.arpa", "1.2.3.in-addr.arpa", "5.1.2.3.4.in-addr.arpa", "1.2.3.400.in-addr.arpa", "1.2.3.x.in-addr.arpa",
     "1.ip6.arpa", f"{'g.' * 32}ip6.arpa", "ab." + "1." * 30 + "ip6.arpa", "4.3.2.1.example.arpa"],
)  # fmt: skip
def test_names_that_are_no_address(name: str) -> None:
    assert address_in(name) is None


def test_a_name_as_a_record() -> None:
    assert name_record("a.example") == b"\1a\7example\0"
    received = read_query(query(name_record("0.1.18.198.in-addr.arpa"), PTR))
    assert received and received.name and address_in(received.name) == "198.18.1.0"
