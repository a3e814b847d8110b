from __future__ import annotations

import pytest

from meshnet.rules.saved import SavedChain, SavedRule, parse
from tests import conformance
from tests.sections import with_counters

SMALL = "# a comment\n*nat\n:OUTPUT ACCEPT [0:0]\n:A - [0:0]\n[0:0] -A OUTPUT -j A\n[0:0] -A A\nCOMMIT\n"


@pytest.mark.conformance
@pytest.mark.parametrize("path", conformance.files("iptables-save"), ids=lambda path: path.stem)
def test_nothing_of_a_real_rule_set_is_lost(path):
    text = with_counters(path.read_text(encoding="utf-8"))
    lines = [line for line in text.splitlines() if line.startswith("[")]
    tables = parse(text)
    assert [f"[0:0] -A {rule.chain} {rule.text}" for table in tables for rule in table.rules] == lines
    assert not any(rule.is_multiline for table in tables for rule in table.rules)
    assert sum(len(table.chains) for table in tables) == sum(line.startswith(":") for line in text.splitlines())
    assert len(tables) == sum(line.startswith("*") for line in text.splitlines())


def test_chains_policies_and_rules():
    (table,) = parse(SMALL)
    assert table.name == "nat"
    assert table.chains == (SavedChain("OUTPUT", "ACCEPT"), SavedChain("A", "-"))
    assert table.rules == (SavedRule("OUTPUT", "-j A"), SavedRule("A", ""))


@pytest.mark.parametrize("letter", ["\u2028", "\x0c", "\x1c", "\x85", "\r"])
def test_a_comment_may_hold_what_ends_lines_elsewhere(letter):
    """One such comment, of anybody's rule, would have kept meshnet out of the pod."""
    words = f'-m comment --comment "a{letter}b" -j A'
    (table,) = parse(SMALL.replace("-j A", words))
    assert table.rules[0] == SavedRule("OUTPUT", words)


def test_counters_are_packets_and_no_part_of_the_rule():
    (table,) = parse("*nat\n:OUTPUT ACCEPT [7:420]\n[3:180] -A OUTPUT -p tcp -j RETURN\nCOMMIT\n")
    assert table.rules == (SavedRule("OUTPUT", "-p tcp -j RETURN", 3),)


def test_tables_don_t_share_chains():
    first, second = parse(SMALL + SMALL.replace("*nat", "*raw"))
    assert (first.name, second.name) == ("nat", "raw")
    assert first.rules == second.rules


QUOTED = '-m comment --comment "{}" -j RETURN'


@pytest.mark.parametrize(
    "comment",
    [
        "a\nb",
        "a\n[0:0] -A OUTPUT -j MESHNET_OUT\n",
        "a\nCOMMIT\n# Completed\n*raw\n:OUTPUT ACCEPT [0:0]",
        'say \\"\n[0:0] -A OUTPUT -j A\\\\',
    ],
)
def test_a_comment_goes_on_to_its_closing_quote(comment):
    words = QUOTED.format(comment)
    (table,) = parse(SMALL.replace("-j A", words, 1))
    assert table.rules == (SavedRule("OUTPUT", words, 0, True), SavedRule("A", ""))


@pytest.mark.parametrize(
    "name",
    [
        "a\n-A OUTPUT",
        "a\nCOMMIT",
        "a\nCOMMIT\n#",
        "a\n*raw",
        "\n\n:",
        'a --comment "',
        '"',
        "a\n[x:0] -A A",
    ],
)
def test_the_name_of_an_interface_makes_no_other_rule(name):
    """15 bytes, which the tools print as they are."""
    words = f"-i {name} {QUOTED.format('meshnet:x')}"
    (table,) = parse(SMALL.replace("-j A", words, 1))
    assert table.rules == (SavedRule("OUTPUT", words, 0, "\n" in name), SavedRule("A", ""))


def test_a_chain_of_any_name_hides_no_other():
    (table,) = parse(SMALL.replace(":A -", ":x\n[0:0] -A OUTPUT -j ACCEPT - [0:0]\n:y\nz - [0:0]\n:A -"))
    assert SavedChain("A", "-") in table.chains
    assert [rule.chain for rule in table.rules] == ["OUTPUT", "A"]


def test_a_text_that_was_cut_off():
    (table,) = parse(SMALL.partition("\nCOMMIT")[0])
    assert len(table.rules) == 2


def test_nothing_is_no_table():
    assert parse("# empty\n\n") == ()
