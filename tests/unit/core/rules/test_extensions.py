"""Check that each row of tests/extensions.py renders to its text and parses back from it."""

from __future__ import annotations

import pytest

from meshnet.core.model.errors import UnsupportedError
from meshnet.core.render.iptables import format_rules
from meshnet.core.render.nftables import RuleContext, _TableRenderer
from meshnet.core.rules.extensions.verdicts import Accept, Jump, Return
from meshnet.core.rules.iptables.iptables_rule import parse_rule
from meshnet.core.rules.nftables.nft_rule import parse_rule as parse_nft_rule
from meshnet.core.rules.program import Program, SpecRule
from tests.extensions import ROWS, TARGETS, required_matches


def row_ids(rows):
    return [iptables or nft for _, _, iptables, nft in rows]


def render_nft(extension, matches, family):
    """Render a match or target for nft, leaving chain names unchanged."""
    rule = SpecRule("x.y", matches, Accept(), "", family)
    context = RuleContext(rule, _TableRenderer(Program("p", (4, 6)), traced=False))
    context.chain_name = str
    return extension.to_nft(context)


@pytest.mark.parametrize(("family", "match", "iptables", "nft"), ROWS, ids=row_ids(ROWS))
def test_iptables_match_round_trip(family, match, iptables, nft):
    required = required_matches(match, family)
    if iptables:
        (text,) = format_rules((*required, match), Return(), "", family)
        assert text.endswith(f"{iptables} -j RETURN")
        assert parse_rule(text, family).matches == (*required, match)


@pytest.mark.parametrize(("family", "match", "iptables", "nft"), ROWS, ids=row_ids(ROWS))
def test_nft_match_round_trip(family, match, iptables, nft):
    required = required_matches(match, family)
    if nft:
        assert render_nft(match, required, family) == nft
        families, rule = parse_nft_rule(f"{nft} counter accept", {})
        assert family in families
        assert rule.matches in ((match,), (*required, match))
        assert rule.target == Accept()


@pytest.mark.parametrize(("target", "table", "iptables", "nft"), TARGETS, ids=row_ids(TARGETS))
def test_target_round_trip(target, table, iptables, nft):
    required = required_matches(target)
    if iptables:
        (text,) = format_rules(required, target, "", 4)
        assert text.endswith(iptables)
        assert parse_rule(text, 4).target == target
    if nft:
        assert render_nft(target, required, 4 if nft.startswith("ip ") else None) == nft
        assert parse_nft_rule(nft, {})[1].target == target


def test_jump_rejects_unsafe_chain_names():
    for name in ("a b", "-j", "x;y", 'a"', "", "a\n"):
        with pytest.raises(UnsupportedError):
            Jump(name).to_iptables(4)
