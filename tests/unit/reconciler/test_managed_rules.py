from __future__ import annotations

import pytest

from meshnet.model.plan import EarlierRule, EntryText
from meshnet.reconciler.managed_rules import find_managed_rules
from meshnet.rules.saved import parse
from tests.sections import with_counters

KEY = ("iptables-nft", 4)
NAT = """*nat
:OUTPUT ACCEPT [0:0]
:MESHNET_OUT - [0:0]
:THEIRS - [0:0]
-A OUTPUT -j THEIRS
-A OUTPUT -m comment --comment "meshnet:nat.out.entry" -j MESHNET_OUT
-A MESHNET_OUT -j RETURN
-A THEIRS -m comment --comment "not MESHNET_OUT" -j RETURN
COMMIT
"""


def observed(text, key=KEY, planned=(), *, adopting=False):
    return find_managed_rules({key: parse(with_counters(text))}, planned, adopting)


def test_ours_and_others_rules_are_told_apart():
    seen = observed(NAT)
    (table,) = seen.own.tables
    assert [(chain.name, chain.rules) for chain in table.chains] == [("MESHNET_OUT", ("-j RETURN",))]
    # where the entry stands is where a roll-back puts it again
    (entry,) = table.entries
    assert entry == EntryText("OUTPUT", '-m comment --comment "meshnet:nat.out.entry" -j MESHNET_OUT', 2)
    assert (table.backend, seen.unshared_tables) == ("iptables-nft", frozenset())


@pytest.mark.parametrize(
    ("more", "unshared"),
    [("", True), ("-A OUTPUT -j ACCEPT\n", False), (":THEIRS - [0:0]\n", False), (":INPUT DROP [0:0]\n", False)],
)
@pytest.mark.parametrize("ours", ["", ":MESHNET_A - [0:0]\n-A OUTPUT -j MESHNET_A\n-A MESHNET_A -j RETURN\n"])
def test_a_table_in_which_nobody_else_has_anything(more, unshared, ours):
    text = f"*nat\n:OUTPUT ACCEPT [0:0]\n{ours}{more}COMMIT\n"
    assert observed(text).unshared_tables == ({(4, "nat")} if unshared else set())
    assert observed(text, ("iptables-legacy", 4)).unshared_tables == set()


ISTIO = """*nat
:PREROUTING ACCEPT [0:0]
:ISTIO_INBOUND - [0:0]
-A PREROUTING -i eth8 -j RETURN
-A PREROUTING -p tcp -j ISTIO_INBOUND
-A PREROUTING -p tcp -j ISTIO_INBOUND
-A OUTPUT -p tcp -j ACCEPT
-A OUTPUT -o eth8 -j RETURN
-A ISTIO_INBOUND -p tcp -j RETURN
COMMIT
"""


def test_istio_s_chains_are_ours_for_who_adopts_them():
    (found,) = observed(ISTIO, adopting=True).own.tables
    assert [chain.name for chain in found.chains] == ["ISTIO_INBOUND"]
    assert [(entry.hook, entry.position) for entry in found.entries] == [
        ("PREROUTING", 1),
        ("PREROUTING", 2),
        ("PREROUTING", 3),
        ("OUTPUT", 2),
    ]
    assert observed(ISTIO).own.tables == ()


def test_with_our_tag_they_are_ours_and_an_interface_s_return_is_not():
    tagged = ISTIO.replace(
        "-p tcp -j ISTIO_INBOUND", '-p tcp -m comment --comment "meshnet:nat.in" -j ISTIO_INBOUND', 1
    )
    for adopting in (False, True):
        (found,) = observed(tagged, adopting=adopting).own.tables
        assert [entry.position for entry in found.entries] == [2, 3]


@pytest.mark.parametrize("chain", ["ISTIO_PRERT", "ISTIO_POSTRT"])
def test_ambient_mode_s_chains_are_its_agent_s(chain):
    text = ISTIO.replace(":ISTIO_INBOUND - [0:0]", f":ISTIO_INBOUND - [0:0]\n:{chain} - [0:0]")
    assert observed(text, adopting=True).own.tables == ()


def test_rules_of_others_before_ours():
    rules = ["-j LOG", "-p tcp -j ACCEPT", '-m comment --comment "meshnet:x" -j RETURN', "-j DROP"]
    text = "*nat\n:OUTPUT ACCEPT [0:0]\n" + "".join(f"-A OUTPUT {rule}\n" for rule in rules) + "COMMIT\n"
    assert observed(text).earlier_rules == (EarlierRule("iptables-nft", 4, "nat", "OUTPUT", 2, "-p tcp -j ACCEPT"),)


@pytest.mark.parametrize(
    "rule", ['--modprobe=/x -m comment --comment "meshnet:x" -j RETURN', "-m length --length 7 -j MESHNET_OUT"]
)
def test_what_meshnet_never_writes_is_somebody_else_s(rule):
    seen = observed(NAT.replace("-j THEIRS", rule, 1))
    assert rule not in [entry.rule for entry in seen.own.tables[0].entries]
    assert len(seen.notices) == 1 and rule in seen.notices[0]


def test_a_planned_rule_is_ours_as_it_stands():
    """Even one that could not be parsed: what is in the plan was written by meshnet."""
    rule = '-m later --comment "meshnet:x" -j MESHNET_OUT'
    text = NAT.replace("-j THEIRS", rule, 1)
    assert rule in [entry.rule for entry in observed(text, planned=(rule,)).own.tables[0].entries]
    assert rule not in [entry.rule for entry in observed(text).own.tables[0].entries]
