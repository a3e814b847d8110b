from __future__ import annotations

import pytest

from meshnet.model.cidr import parse_address
from meshnet.model.errors import NotAllowed
from meshnet.sidecar.forwarded_for import LONGEST_HEAD, read_entry, read_forwarded


def request(*lines: str) -> bytes:
    return "\r\n".join(("GET / HTTP/1.1", "Host: shop", *lines, "", "body")).encode()


@pytest.mark.parametrize(
    ("data", "entries"),
    [
        (request("X-Forwarded-For: 192.0.2.1"), ["192.0.2.1"]),
        (request("x-forwarded-for:192.0.2.1,2001:db8::1 "), ["192.0.2.1", "2001:db8::1"]),
        (request("X-Forwarded-For: 192.0.2.1", "Accept: *", "X-Forwarded-For: 192.0.2.2"), ["192.0.2.1", "192.0.2.2"]),
        (request("X-Forwarded-For: ,192.0.2.1, "), ["192.0.2.1"]),
        (request("X-Forwarded-For-Too: 192.0.2.1"), []),
        (request(), []),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", []),
        (b"\x16\x03\x01\x02", []),
        (b"EHLO shop\r\n", []),
    ],
)
def test_the_entries_of_a_request(data: bytes, entries: list[str]) -> None:
    assert read_forwarded(data) == entries


def test_a_head_is_read_once_it_is_complete() -> None:
    whole = request("X-Forwarded-For: 192.0.2.1")
    end = whole.index(b"\r\n\r\n") + 4
    assert [read_forwarded(whole[:length]) for length in range(end)] == [None] * end


@pytest.mark.parametrize(
    "data", [request("X-Forwarded-For: 192.0.2.1,", " 192.0.2.2"), request("A: " + "a" * LONGEST_HEAD)[:LONGEST_HEAD]]
)
def test_a_head_in_which_an_entry_could_hide_is_refused(data: bytes) -> None:
    with pytest.raises(NotAllowed):
        read_forwarded(data)


@pytest.mark.parametrize("word", ["192.0.2.1", "192.0.2.1:4000"])
def test_an_ipv4_entry(word: str) -> None:
    assert read_entry(word) == parse_address("192.0.2.1")


@pytest.mark.parametrize("word", ["2001:db8::1", "[2001:db8::1]", "[2001:db8::1]:4000"])
def test_an_ipv6_entry(word: str) -> None:
    assert read_entry(word) == parse_address("2001:db8::1")


@pytest.mark.parametrize("word", ["unknown", "_hidden", "192.0.2.1.2", "[", "010.0.0.1"])
def test_an_entry_without_an_address_is_refused(word: str) -> None:
    with pytest.raises(NotAllowed, match="malformed X-Forwarded-For"):
        read_entry(word)
