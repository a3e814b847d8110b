from __future__ import annotations

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.cidr import format_address
from meshnet.sandbox.names import BLOCKS, FIRST_NUMBER, MOST_NAMES, NameTable, is_reserved


def test_a_name_has_the_same_number_in_both_families() -> None:
    names = NameTable()
    assert names.addresses_of("a.example") == ("198.18.1.0", "2001:2::100")
    assert names.addresses_of("b.example") == ("198.18.1.1", "2001:2::101")
    assert names.addresses_of("a.example") == ("198.18.1.0", "2001:2::100")
    assert names.name_of("198.18.1.1") == names.name_of("2001:2::101") == "b.example"


@pytest.mark.parametrize("address", ["198.18.0.1", "198.18.1.9", "10.0.1.0", "0.0.1.0", "2001:2::1", "2001:3::100"])
def test_other_addresses_have_no_name(address: str) -> None:
    names = NameTable()
    names.addresses_of("a.example")
    assert names.name_of(address) is None


def test_the_longest_unused_name_gives_its_address_up() -> None:
    names = NameTable(3)
    a, b, c = (names.addresses_of(name) for name in "abc")
    names.addresses_of("a")
    names.name_of(b[1])
    assert names.addresses_of("d") == c
    assert names.addresses_of("e") == a
    assert [names.name_of(address) for address, _ in (a, b, c)] == ["e", "b", "d"]


def test_the_last_name_has_the_last_address_of_the_block() -> None:
    last = FIRST_NUMBER + MOST_NAMES - 1
    assert format_address(4, BLOCKS[0].network + last) == "198.19.255.255"
    assert NameTable(MOST_NAMES + 1)._limit == MOST_NAMES


@given(st.lists(st.integers(0, 20)), st.integers(1, 9))
def test_every_address_has_one_name(asked: list[int], limit: int) -> None:
    names = NameTable(limit)
    current: dict[str, str] = {}
    for number in asked:
        for address in names.addresses_of(str(number)):
            current[address] = str(number)
    assert len(current) <= 2 * limit
    assert {address: names.name_of(address) for address in current} == current


@given(st.ip_addresses())
def test_the_reserved_blocks(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> None:
    blocks = [ipaddress.ip_network("198.18.0.0/15"), ipaddress.ip_network("2001:2::/48")]
    assert is_reserved(str(address)) is any(address in block for block in blocks)
    assert all(is_reserved(str(end)) for block in blocks for end in (block[0], block[-1]))
