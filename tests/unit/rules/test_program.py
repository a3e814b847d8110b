from __future__ import annotations

from meshnet.rules.extensions.verdicts import Accept
from meshnet.rules.program import Program, SpecChain, SpecRule


def test_a_rule_without_a_family_holds_for_both():
    both, six = SpecRule("a", (), Accept(), "x"), SpecRule("b", (), Accept(), "x", 6)
    assert [rule.applies_to(family) for rule in (both, six) for family in (4, 6)] == [True, True, False, True]
    made = Program("p", (4, 6), (SpecChain("nat", "A", (both,)), SpecChain("raw", "B", (six,))))
    assert made.rules() == (both, six)
