from __future__ import annotations

import pytest

from meshnet.diagnosis.patient import Patient
from meshnet.rules.iptables import parse_iptables
from meshnet.rules.nft_ruleset import parse_nftables as read_nft
from tests.unit.simulate.pods import table

TEXT = "*nat\n:A - [0:0]\n-A A -p tcp -m comment --comment x -j RETURN\n-A A -d {} -j DROP\nCOMMIT\n"


@pytest.mark.parametrize(("family", "block"), [(4, "10.0.0.0/8"), (6, "fd00::/8")])
def test_a_rule_by_its_place(family, block):
    patient = Patient(parse_iptables(TEXT.format(block), family), (), ())
    first, second = patient.place("nat", "A", 1), patient.place("nat", "A", 2)
    assert (str(first), first.rule, first.comment, first.line) == ("rule 1 of nat A", "-p tcp -j RETURN", "x", 3)
    assert (second.family, second.rule) == (family, f"-d {block} -j DROP")


@pytest.mark.parametrize(("table", "chain"), [("raw", "A"), ("nat", "B")])
def test_a_place_that_is_not_there_is_a_mistake_of_ours(table, chain):
    with pytest.raises(AssertionError):
        Patient(parse_iptables(TEXT.format("10.0.0.0/8"), 4), (), ()).place(table, chain, 1)


def test_the_words_are_of_those_whose_rules_they_are() -> None:
    (nft,) = read_nft("table ip a {\n chain b {\n  tcp dport 80 drop\n }\n}\n")
    assert Patient(parse_iptables(table("filter", "-A INPUT -j DROP"), 4), (), ()).in_words("-j", "jump") == "-j"
    assert Patient(nft, (), ()).in_words("-j", "jump") == "jump"
