"""What a namespace holds as one subject: rules of either variant, our tables, and what is only named."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from meshnet.kernel import detect
from meshnet.kernel.detect import FamilyState, VariantState
from meshnet.kernel.netns import namespace_ref
from meshnet.model.names import NFT_TABLE_COMMENT
from meshnet.reconciler.active_rules import ActiveRules, read_active_rules
from tests.unit.cli.places import FakePlace
from tests.unit.kernel.fake_nft import fake_tables
from tests.unit.simulate.pods import table

if TYPE_CHECKING:
    from tests.unit.kernel.fake_nft import Tables

HELD = table("nat", "-A OUTPUT -j ACCEPT")
OURS = """table inet meshnet { # handle 1
	chain out { # handle 2
		type filter hook output priority -150; policy accept;
		meta nfproto ipv6 drop # handle 7
		meta nfproto ipv4 drop # handle 8
		accept # handle 9
	}
}
"""
"""Three rules, the first of IPv6 alone, the second of IPv4."""


class Pod(FakePlace):
    def __init__(self) -> None:
        super().__init__()
        self.ref = namespace_ref("pod")
        self.tables: Tables = {}
        self.variants: dict[int, tuple[VariantState, ...]] = {4: (), 6: ()}

    def evidence(self) -> tuple[FamilyState, ...]:
        assert self.inside
        return tuple(FamilyState(family, self.variants[family]) for family in (4, 6))

    def read(self) -> ActiveRules:
        return read_active_rules(self)  # type: ignore[arg-type]


@pytest.fixture
def pod(monkeypatch: pytest.MonkeyPatch) -> Pod:
    made = Pod()
    monkeypatch.setattr(detect, "inspect_iptables", made.evidence)
    made.tables = fake_tables(monkeypatch)
    return made


def names(found: ActiveRules, family: int) -> list[str]:
    return [held.name for rules in found.rules if rules.family == family for held in rules.tables]


def test_nothing_at_all(pod: Pod) -> None:
    found = pod.read()
    assert [rules.family for rules in found.rules] == [4, 6]
    assert (found.intercepting[4], found.order_warnings, found.tables, found.has_legacy_rules) == (
        {"nftables": 0},
        (),
        (),
        False,
    )


def test_our_table_is_beside_iptables(pod: Pod) -> None:
    pod.variants[4] = (VariantState("nft", True, managed_rules=1, text=HELD),)
    pod.tables["meshnet"] = (NFT_TABLE_COMMENT, OURS)
    found = pod.read()
    assert names(found, 4) == ["nat", "inet meshnet"]
    assert names(found, 6) == ["inet meshnet"]
    assert found.intercepting == {4: {"iptables-nft": 1, "nftables": 1}, 6: {"nftables": 1}}


def test_a_rule_s_number_is_its_place_among_those_of_the_family(pod: Pod) -> None:
    pod.tables["meshnet"] = (NFT_TABLE_COMMENT, OURS)
    found = pod.read()
    assert found.rule_numbers(4) == {("inet meshnet", "out", 8): 1, ("inet meshnet", "out", 9): 2}
    assert found.rule_numbers(6) == {("inet meshnet", "out", 7): 1, ("inet meshnet", "out", 9): 2}


def test_at_one_place_with_iptables_our_table_is_followed_alone(pod: Pod) -> None:
    pod.variants[4] = (VariantState("nft", True, foreign_rules=1, text=table("mangle", "-A OUTPUT -j ACCEPT")),)
    pod.tables["meshnet"] = (NFT_TABLE_COMMENT, OURS)
    found = pod.read()
    assert names(found, 4) == ["inet meshnet"]
    (told,) = found.order_warnings
    assert told.startswith("IPv4: ") and told.endswith("only inet meshnet was analysed")


def test_of_two_variants_the_one_with_rules_of_ours(pod: Pod) -> None:
    pod.variants[6] = (
        VariantState("nft", True, foreign_rules=9, text=HELD),
        VariantState("legacy", True, managed_rules=1, text=table("raw", "-A OUTPUT -j ACCEPT")),
    )
    found = pod.read()
    assert names(found, 6) == ["raw"]
    assert found.has_legacy_rules
    (told,) = found.order_warnings
    assert "only those of iptables-legacy were analysed" in told


def test_what_couldn_t_be_read_and_others_tables_are_named(pod: Pod) -> None:
    pod.variants[4] = (
        VariantState(
            "legacy", False, problem="tables exist, but iptables-legacy-save is missing", has_unreadable_tables=True
        ),
    )
    pod.variants[6] = (VariantState("legacy", False, problem="not installed"),)
    pod.tables["theirs"] = ("", "")
    assert pod.read().notes == (
        "cannot read the IPv4 rules of iptables-legacy: tables exist, but iptables-legacy-save is missing",
        "table inet theirs belongs to another program and was not analysed",
    )


def test_a_table_of_ours_that_nft_can_t_print(pod: Pod) -> None:
    pod.tables["meshnet"] = (NFT_TABLE_COMMENT, "")
    assert pod.read().notes == ("table inet meshnet: nft cannot list this table",)
