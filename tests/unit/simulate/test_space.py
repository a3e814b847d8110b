from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.model.cidr import parse_cidr
from meshnet.model.host import AddressSet, Host, SetMember
from meshnet.rules.iptables import parse_iptables
from meshnet.simulate.space import Dimension, MatchedValues, equivalence_classes
from tests.unit.simulate.pods import host, number, table


def questions(*rules, family=4, on=None):
    return MatchedValues(
        [parse_iptables(table("mangle", *(f"-A OUTPUT {rule}" for rule in rules)), family)], on or Host(), family
    )


def kinds(values, *asked):
    """Which questions each value answers yes to; no two values the same."""
    found = [tuple(question(value) for question in asked) for value in values]
    assert len(set(found)) == len(found)
    return set(found)


def test_values_that_no_question_tells_apart_are_one():
    values, masks = equivalence_classes([((10, 20),), ((15, 30),)], [12, 99], 1000)
    assert (values, masks) == ([12, 99, 15, 21], [0b101, 0b1100])
    assert equivalence_classes([], [5, 6], 9) == ([5], [])


@given(st.lists(st.lists(st.tuples(st.integers(0, 50), st.integers(0, 9)), min_size=1, max_size=3), max_size=6))
def test_classes_are_those_that_asking_each_number_gives(asked):
    ranges = [tuple((low, low + size) for low, size in item) for item in asked]

    def way(number):
        return tuple(any(low <= number <= high for low, high in item) for item in ranges)

    values, masks = equivalence_classes(ranges, (7,), 60)
    assert len({way(number) for number in values}) == len(values)
    assert {way(number) for number in values} == {way(number) for number in range(61)}
    for place, mask in enumerate(masks):
        assert mask == sum(1 << at for at, number in enumerate(values) if way(number)[place])


def test_a_mask_answers_which_classes_a_question_is_true_of():
    dimension = Dimension("port", [80, 443, 22])
    assert dimension.all_classes == 0b111
    assert dimension.matching_classes("web", lambda port: port in (80, 443)) == 0b011
    assert dimension.matching_classes("web", lambda port: False) == 0b011, "asked once"


def test_ports_on_both_sides_of_each_span():
    found = questions("-p tcp --dport 80:90", "-p tcp -m multiport --dports 443,1000:").ports("port", [1]).values
    several = kinds(found, lambda n: 80 <= n <= 90, lambda n: n == 443 or n >= 1000)
    assert several == {(False, False), (True, False), (False, True)}


def test_the_first_value_stands_for_the_ordinary_class():
    assert questions("-p tcp --dport 80").ports("port", [4711]).values[0] == 4711


@pytest.mark.parametrize(
    ("family", "block", "inside"), [(4, "10.0.0.0/8", "10.255.255.255"), (6, "fd00::/8", "fd00::1")]
)
def test_addresses_inside_and_outside_of_a_block(family, block, inside):
    asked = parse_cidr(block)
    found = questions(f"-d {block}", family=family).addresses("destination", [number(inside)]).values
    assert {asked.contains(family, value) for value in found} == {True, False}
    assert found[0] == number(inside)


def test_blocks_of_a_set_are_asked_about_too():
    made = AddressSet("s", ("net",), (SetMember(parse_cidr("10.9.0.0/16")),))
    asked = questions("-m set --match-set s dst", on=Host(sets=(made,)))
    assert any(parse_cidr("10.9.0.0/16").contains(4, value) for value in asked.addresses("destination", [1]).values)


def test_a_namespace_s_own_addresses_are_apart():
    found = questions(on=host()).addresses("destination", [number("8.8.8.8")]).values
    assert {number("10.1.0.2"), number("127.0.0.0")} & set(found)


def test_an_identity_that_is_named_and_one_that_is_not():
    found = questions("-m owner --uid-owner 1337", "-m owner --gid-owner 5-9").ids("uid")
    assert 1337 in found and any(value != 1337 for value in found)
    found = questions("-m owner --gid-owner 5-9").ids("gid")
    assert any(5 <= value <= 9 for value in found) and any(not 5 <= value <= 9 for value in found)


def test_marks_that_a_rule_asks_for():
    found = questions("-m mark --mark 0x539/0xfff -j ACCEPT", "-m mark ! --mark 0x1/0x1 -j ACCEPT").marks()
    assert {(value & 0xFFF == 0x539, value & 1 == 1) for value in found} == {
        (False, False),
        (False, True),
        (True, True),
    }


def test_without_a_question_there_is_one_mark():
    assert questions("-j ACCEPT").marks() == [0]
