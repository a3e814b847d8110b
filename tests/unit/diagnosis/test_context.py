from __future__ import annotations

import pytest

from meshnet.diagnosis.context import CheckContext
from meshnet.rules.iptables.parse import parse_iptables
from meshnet.rules.nftables.nft_ruleset import parse_nftables as read_nft
from tests.unit.simulate.pods import host, table

TEXT = "*nat\n:A - [0:0]\n-A A -p tcp -m comment --comment x -j RETURN\n-A A -d {} -j DROP\nCOMMIT\n"


@pytest.mark.parametrize(("family", "cidr"), [(4, "10.0.0.0/8"), (6, "fd00::/8")])
def test_locate_rule(family, cidr):
    context = CheckContext(parse_iptables(TEXT.format(cidr), family), host())
    first, second = context.locate_rule("nat", "A", 1), context.locate_rule("nat", "A", 2)
    assert (str(first), first.rule, first.comment, first.line) == ("rule 1 of nat A", "-p tcp -j RETURN", "x", 3)
    assert (second.family, second.rule) == (family, f"-d {cidr} -j DROP")


@pytest.mark.parametrize(("table", "chain"), [("raw", "A"), ("nat", "B")])
def test_locating_missing_rule_fails_assertion(table, chain):
    with pytest.raises(AssertionError):
        CheckContext(parse_iptables(TEXT.format("10.0.0.0/8"), 4), host()).locate_rule(table, chain, 1)


def test_syntax_follows_rule_set() -> None:
    (nft,) = read_nft("table ip a {\n chain b {\n  tcp dport 80 drop\n }\n}\n")
    assert (
        CheckContext(parse_iptables(table("filter", "-A INPUT -j DROP"), 4), host()).choose_syntax("-j", "jump") == "-j"
    )
    assert CheckContext(nft, host()).choose_syntax("-j", "jump") == "jump"
