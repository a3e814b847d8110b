from __future__ import annotations

from meshnet.rules.extensions.protocol import TCP
from meshnet.rules.extensions.verdicts import Accept, Drop
from meshnet.rules.ruleset import Chain, Rule, RuleSet, Table, merge_by_family


def test_a_rule_is_the_same_wherever_it_stands():
    one, other = Rule((TCP,), Accept(), line=3), Rule((TCP,), Accept(), line=9, text="x")
    assert one == other and hash(one) == hash(other)
    assert one != Rule((TCP,), Drop())
    assert one != Rule((), Accept())
    assert one != "a rule"


def test_a_rule_s_text_without_its_comment():
    assert Rule((), Accept(), "a", text='-m comment --comment "a" -j ACCEPT').display_text == "-j ACCEPT"
    assert Rule((), Accept(), "a", text='counter packets 1 bytes 2 accept comment "a"').display_text == "accept"
    assert Rule((), Accept()).display_text == ""


def test_tables_of_several_rule_sets_of_one_family():
    one, other = RuleSet(4, (Table("nat", ()),)), RuleSet(4, (Table("inet a", ()),))
    assert merge_by_family((one, RuleSet(6), other)) == (RuleSet(4, (*one.tables, *other.tables)), RuleSet(6))


def test_tables_and_chains_by_their_names():
    chains = (Chain("A", "", ()), Chain("OUTPUT", "ACCEPT", ()))
    held = RuleSet(4, (Table("nat", ()), Table("raw", chains)))
    assert held.table("raw").chain("OUTPUT") == chains[1]
    assert (held.table("mangle"), held.table("nat").chain("A"), RuleSet(6).table("nat")) == (None, None, None)
