"""Each row of tests/extensions.py: a match or target is written in its words, and its words are read as it."""

from __future__ import annotations

import pytest

from meshnet.model.errors import UnsupportedError
from meshnet.render.iptables import format_rules
from meshnet.render.nftables import RuleContext, _Writer
from meshnet.rules.extensions.protocol import TCP, Protocol
from meshnet.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.rules.iptables_rule import parse_rule
from meshnet.rules.nft_rule import parse_rule as read_nft_rule
from meshnet.rules.program import Program, SpecRule
from tests.extensions import ICMP, MATCHES, NEED_TCP, TARGETS

ROWS = [(4, match, iptables, nft) for match, iptables, nft in MATCHES] + ICMP


def named(rows):
    return [item[2] or item[-1] for item in rows]


def in_front(item, family=4):
    """What a rule needs besides."""
    if type(item).__name__ == "IcmpType":
        return (Protocol((1 if family == 4 else 58,)),)
    return (TCP,) if isinstance(item, NEED_TCP) else ()


def nft_words(item, matches, family):
    """A match or target as nft's words; a chain keeps its name."""
    rule = SpecRule("x.y", matches, Accept(), "", family)
    words = RuleContext(rule, _Writer(Program("p", (4, 6)), False))
    words.chain = str
    return item.to_nft(words)


@pytest.mark.parametrize(("family", "match", "iptables", "nft"), ROWS, ids=named(ROWS))
def test_a_match_in_iptables(family, match, iptables, nft):
    front = in_front(match, family)
    if iptables:
        (text,) = format_rules((*front, match), Return(), "", family)
        assert text.endswith(f"{iptables} -j RETURN")
        assert parse_rule(text, family).matches == (*front, match)


@pytest.mark.parametrize(("family", "match", "iptables", "nft"), ROWS, ids=named(ROWS))
def test_a_match_in_nft(family, match, iptables, nft):
    front = in_front(match, family)
    if nft:
        assert nft_words(match, front, family) == nft
        families, rule = read_nft_rule(f"{nft} counter accept", {})
        assert family in families
        assert rule.matches in ((match,), (*front, match))
        assert rule.target == Accept()


@pytest.mark.parametrize(("target", "table", "iptables", "nft"), TARGETS, ids=named(TARGETS))
def test_a_target(target, table, iptables, nft):
    front = in_front(target)
    if iptables:
        (text,) = format_rules(front, target, "", 4)
        assert text.endswith(iptables)
        assert parse_rule(text, 4).target == target
    if nft:
        assert nft_words(target, front, None) == nft
        assert read_nft_rule(nft, {})[1].target == target


def test_a_jump_names_its_chain_and_nothing_else():
    for name in ("a b", "-j", "x;y", 'a"', "", "a\n"):
        with pytest.raises(UnsupportedError):
            Jump(name).to_iptables(4)
