from __future__ import annotations

import pytest

from meshnet.core.kernel import cgroups
from meshnet.core.model.nft import ADOPTED_MARKER, UNRECOGNISED_MARKER, NftChain, NftSet, NftTable
from meshnet.core.model.plan import ChainText, Plan, TableText
from meshnet.core.model.value import replace
from meshnet.core.reconciler.restorable import restorable_nft, rollback_plan, without_missing_cgroups

PORTS = NftSet("in_ports", "inet_service", ((80, 80),))
RULES = ("tcp dport @in_ports jump nat_in", 'accept comment "meshnet:jump nobody @here"')
MESHNET_TABLE = NftTable("meshnet", (PORTS,), (NftChain("nat_in", "", ()), NftChain("nat_out", "", RULES)))
TAMPERED_TABLE = replace(
    MESHNET_TABLE,
    sets=(PORTS, replace(PORTS, name='x"\n')),
    chains=(
        NftChain("counter", "", ("drop",)),
        NftChain("nat_in", "", ()),
        NftChain("nat_out", "", (*RULES, f"{UNRECOGNISED_MARKER} quota) drop", "jump counter", "tcp dport @lost drop")),
    ),
    extras=("flags 0x1",),
)


def test_managed_table_is_restored():
    assert rollback_plan(Plan(nft=(MESHNET_TABLE,)), Plan()) == (Plan(nft=(MESHNET_TABLE,)), [])


def test_foreign_rules_are_lost_unless_the_table_is_unchanged():
    before = Plan(nft=(TAMPERED_TABLE,))
    assert rollback_plan(before, before) == (before, [])
    assert rollback_plan(before, Plan()) == (
        Plan(nft=(MESHNET_TABLE,)),
        ["other programs' rules in table inet meshnet"],
    )


def test_istio_table_is_never_written():
    assert restorable_nft(replace(MESHNET_TABLE, extras=(ADOPTED_MARKER,))) is None


def iptables_plan(*rules):
    return Plan((TableText(4, "nat", (ChainText("MESHNET_OUT", rules),), ()),))


def nft_plan(*rules):
    return Plan(nft=(NftTable("meshnet", (), (NftChain("nat_out", "", rules),)),))


@pytest.mark.parametrize(
    ("plan_of", "rule", "pruned"),
    [
        (iptables_plan, "-m cgroup --path {} -j RETURN", ()),
        (iptables_plan, "-m cgroup ! --path {} -j RETURN", ("-j RETURN",)),
        (nft_plan, 'socket cgroupv2 level 1 "{}" return', ()),
    ],
)
def test_a_deleted_cgroup_is_not_written_back(monkeypatch, plan_of, rule, pruned):
    monkeypatch.setattr(cgroups, "mount_point", lambda: "/sys/fs/cgroup")
    monkeypatch.setattr(cgroups, "cgroup_id", {"running": 7}.get)
    plan = plan_of(rule.format("running"), rule.format("deleted"))
    assert without_missing_cgroups(plan, Plan()) == plan_of(rule.format("running"), *pruned)
    assert without_missing_cgroups(plan, unchanged=plan) == plan
    monkeypatch.setattr(cgroups, "mount_point", lambda: None)
    assert without_missing_cgroups(plan, Plan()) == plan


def test_the_loss_of_a_foreign_iptables_rule_is_reported():
    _, losses = rollback_plan(iptables_plan("-m unheard-of -j DROP"), Plan())
    assert losses == ["other programs' rules in meshnet's IPv4 nat chains"]


def test_an_intact_iptables_table_is_restored_without_losses():
    assert rollback_plan(iptables_plan("-j RETURN"), Plan()) == (iptables_plan("-j RETURN"), [])


def test_a_rule_for_a_cgroup_that_has_only_a_number_left_is_dropped():
    table = NftTable("meshnet", (), (NftChain("nat_out", "", ("socket cgroupv2 level 1 4711 accept", "drop")),))
    assert list(without_missing_cgroups(Plan(nft=(table,)), Plan()).rules()) == ["drop"]
