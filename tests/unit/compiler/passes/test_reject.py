from __future__ import annotations

import pytest

from meshnet.rules.extensions.connmark import SetConnectionMark
from meshnet.rules.extensions.owner import group, not_owned_by
from meshnet.rules.extensions.reject import PROHIBITED, RESET, Reject
from meshnet.rules.extensions.verdicts import Jump
from tests.unit.compiler.compiling import ids, program
from tests.unit.compiler.passes.compare import added, rule

REFUSING = "outbound: {otherwise: reject}\n"
RULES = [
    "nat.out.otherwise.enter",
    "nat.out.otherwise.mark",
    "filter.out.otherwise.reset",
    "filter.out.otherwise.reject",
]


def test_nat_decides_last_and_filter_answers():
    assert added("", REFUSING) == RULES
    assert ids(program(REFUSING), "nat", "MESHNET_OUT")[-1] == "out.otherwise.enter"
    assert rule(REFUSING, "nat.out.otherwise.mark").target == SetConnectionMark(0x53A, 0xFFF)
    answers = [rule(REFUSING, name).target for name in RULES[2:]]
    assert answers == [Reject(RESET), Reject(PROHIBITED)]


def test_only_a_spec_that_refuses_has_rules_in_filter():
    assert {entry.table for entry in program("dns: {capture: all}\n").entries} == {"raw", "mangle", "nat"}
    assert [entry.hook for entry in program(REFUSING).entries if entry.table == "filter"] == ["OUTPUT"]


@pytest.mark.parametrize("groups", ["[7, 8]", "[]"])
def test_whose_group_is_not_listed_goes_there_at_once(groups):
    others = rule(f"outbound: {{groups: {groups}, otherwise: reject}}\n", "nat.out.groups.others")
    assert others.target == Jump("MESHNET_REFUSED", goto=True)
    assert others.matches == (() if groups == "[]" else (not_owned_by(group(7, 8)),))


def test_nothing_is_captured_and_all_is_refused():
    """Without a redirection, one rule has to ask conntrack, or the kernel wouldn't look into nat."""
    nothing = "inbound: {mode: none}\noutbound: {mode: none, otherwise: reject}\n"
    names = ids(program(nothing), "nat", "MESHNET_OUT")
    assert names[-2:] == ["out.otherwise.enter", "out.translation.keep"]
