from __future__ import annotations

import pytest

from meshnet.model.nft import NftSet
from meshnet.model.ranges import ifname_to_int
from meshnet.rules.nft_tokens import NftTokens, flag_bit, parse_element, parse_interface_name
from meshnet.rules.parsing import UnknownSyntax

TEN = 10 << 24


@pytest.mark.parametrize(
    ("kind", "word", "span"),
    [
        ("ipv4_addr", "10.0.0.1", (TEN | 1, TEN | 1)),
        ("ipv4_addr", "10.1.2.3/8", (TEN, TEN | 0xFFFFFF)),
        ("ipv4_addr", "10.0.0.1-10.0.0.9", (TEN | 1, TEN | 9)),
        ("ipv6_addr", "fd00::/8", (0xFD << 120, (0xFE << 120) - 1)),
        ("inet_service", "80", (80, 80)),
        ("inet_service", "http", (80, 80)),
        ("inet_service", "1000-2000", (1000, 2000)),
        ("uid", '"root"', (0, 0)),
        ("gid", "4294967294", (0xFFFFFFFE, 0xFFFFFFFE)),
        ("ifname", '"eth0"', (ifname_to_int("eth0"), ifname_to_int("eth0"))),
    ],
)
def test_an_element_is_a_span(kind, word, span) -> None:
    assert parse_element(kind, word) == span


@pytest.mark.parametrize(
    ("kind", "word"),
    [
        ("ipv4_addr", "fd00::1"),
        ("ipv6_addr", "10.0.0.1"),
        ("ipv4_addr", "10.0.0.0/33"),
        ("ipv4_addr", "somewhere"),
        ("inet_service", "65536"),
        ("inet_service", "80-"),
        ("uid", "somebody"),
        ("uid", "4294967295"),
        ("ifname", '"eth*"'),
    ],
)
def test_what_is_none(kind, word) -> None:
    with pytest.raises(UnknownSyntax):
        parse_element(kind, word)


@pytest.mark.parametrize("word", ['""', "eth+", "eth*", "@links", "a" * 16, "a\\b"])
def test_a_name_that_is_no_whole_one(word: str) -> None:
    with pytest.raises(UnknownSyntax):
        parse_interface_name(word)


SETS = {"ports": NftSet("ports", "inet_service", ((80, 80),))}


def words(text: str) -> NftTokens:
    return NftTokens(text.split(), SETS)


def test_values_and_what_is_left() -> None:
    one = words("{ a , b } accept")
    assert (one.parse_values(), one.remaining, one.peek()) == (["a", "b"], 1, "accept")
    assert not one.consume("drop") and one.consume("accept") and one.peek() == ""
    with pytest.raises(IndexError):
        one.next()


def test_negation() -> None:
    assert [words(text).parse_negation() for text in ("!= a", "== a", "a")] == [True, False, False]


def test_bits() -> None:
    known = {"a": 1, "b": 2, "c": 4}
    assert [words(text).parse_bits(known) for text in ("a", "a , c", "a | b", "( b | c )")] == [1, 5, 3, 6]
    with pytest.raises(UnknownSyntax):
        flag_bit(known, "d")


def test_a_set_has_to_be_known_and_of_the_type() -> None:
    assert words("@ports").parse_spans("inet_service") == words("{ 80 }").parse_spans("inet_service") == ((80, 80),)
    for name, kind in (("@ports", "uid"), ("@others", "inet_service")):
        with pytest.raises(UnknownSyntax):
            words(name).parse_spans(kind)  # type: ignore[arg-type]


def test_families_only_get_fewer() -> None:
    one = words("accept")
    one.restrict_family(4)
    assert one.families == (4,)
    one.restrict_family(6)
    assert one.families == ()
