from __future__ import annotations

import pytest

from meshnet.core.model.cidr import Cidr
from meshnet.core.model.errors import ToolError
from meshnet.core.model.nft import NftChain, NftSet, NftTable
from meshnet.core.model.plan import Observed, Plan
from meshnet.core.model.routing import Route
from meshnet.core.reconciler.reconcile import reconcile, steps_for_empty_namespace

BASE_DECLARATION = "type nat hook output priority -100; policy accept;"
SET = NftSet("in_ports", "inet_service", ((80, 80), (90, 95)))
CHAIN = NftChain("nat_output", BASE_DECLARATION, ("tcp dport @in_ports accept", "drop"))
TABLE = NftTable("meshnet", (SET,), (CHAIN,))
NEW_ROUTE = Route(Cidr(4, 0, 0), 133)
OLD_ROUTE = Route(Cidr(6, 0, 0), 200)


def changes(planned, installed=(), foreign_nft_tables=(), *, rewrite=False, routing=((), ())):
    plan = Plan((), routing[0], tuple(planned))
    observed = Observed(
        managed=Plan((), routing[1], tuple(installed)), foreign_nft_tables=frozenset(foreign_nft_tables)
    )
    return reconcile(plan, observed, rewrite=rewrite)


def test_identical_tables_are_in_sync():
    assert changes([TABLE], [TABLE]).empty
    assert changes([TABLE], [TABLE], rewrite=True).steps != ()


def test_table_is_written_between_adding_and_deleting_routes():
    result = changes([TABLE], routing=((NEW_ROUTE,), (OLD_ROUTE,)))
    assert [(step.tool, step.family) for step in result.steps] == [("ip", 4), ("nft", "inet"), ("ip", 6)]
    with pytest.raises(ValueError, match="both IPv4 and IPv6"):
        _ = result.steps[1].single_family
    assert steps_for_empty_namespace(Plan(nft=(TABLE,)))[0].text == result.steps[1].text


@pytest.mark.parametrize(
    ("installed", "lines"),
    [
        (
            NftTable("meshnet", (SET,), (NftChain("nat_output", BASE_DECLARATION, ("drop",)),)),
            ("+ nft inet meshnet rule nat_output tcp dport @in_ports accept",),
        ),
        (
            NftTable("meshnet", (SET,), (NftChain("nat_output", BASE_DECLARATION, (*CHAIN.rules, "accept")),)),
            ("- nft inet meshnet rule nat_output accept",),
        ),
        (NftTable("meshnet", (SET,), (CHAIN, NftChain("old", "", ()))), ("- nft inet meshnet chain old",)),
        (
            NftTable(
                "meshnet", (SET,), (NftChain("nat_output", BASE_DECLARATION.replace("accept", "drop"), CHAIN.rules),)
            ),
            (
                f"- nft inet meshnet chain nat_output {BASE_DECLARATION.replace('accept', 'drop')}",
                f"+ nft inet meshnet chain nat_output {BASE_DECLARATION}",
            ),
        ),
        (
            NftTable("meshnet", (NftSet("in_ports", "inet_service", ((80, 80),)),), (CHAIN,)),
            ("+ nft inet meshnet set in_ports { 90-95 }",),
        ),
        (
            NftTable("meshnet", (SET, NftSet("out_ids", "uid", ((1, 1),))), (CHAIN,)),
            ("- nft inet meshnet set out_ids { 1 }",),
        ),
        (NftTable("meshnet", (SET,), (CHAIN,), ("flags 0x1",)), ("- nft inet meshnet flags 0x1",)),
    ],
)
def test_differences(installed, lines):
    result = changes([TABLE], [installed])
    assert result.differences == lines
    recreate = "add table inet meshnet\ndelete table inet meshnet\n"
    assert result.steps[0].text.startswith(recreate if installed.has_foreign_content else "flush table inet meshnet\n")
    assert len(result.steps) == 1 and result.steps[0].text.count("table inet meshnet {") == 1


def test_base_chains_are_kept_when_rules_change():
    """Deleting and recreating a base chain would leave the hook empty for a moment."""
    other = NftTable(
        "meshnet", (SET,), (NftChain("nat_output", BASE_DECLARATION, ("drop",)), NftChain("nat_old", "", ("drop",)))
    )
    text = changes([TABLE], [other]).steps[0].text
    assert text.splitlines()[:2] == ["flush table inet meshnet", "delete chain inet meshnet nat_old"]
    assert "delete chain inet meshnet nat_output" not in text


def test_new_set_is_filled_before_rules_use_it():
    steps = changes([TABLE], [NftTable("meshnet", (), (CHAIN,))]).steps
    first, second = (step.text for step in steps)
    assert "set in_ports" in first and "chain" not in first
    assert "tcp dport @in_ports accept" in second


def test_nat_rules_overlap_with_mangle_rules_during_a_switch():
    """A packet between the mangle and nat hooks must hit one of the two rules."""
    declaration = "type {} hook prerouting priority {}; policy accept;"
    old = NftTable(
        "meshnet",
        (SET,),
        (NftChain("nat_prerouting", declaration.format("nat", -100), ("tcp dport @in_ports redirect to :1",)),),
    )
    other = NftSet("in_ports", "inet_service", ((1, 1), (3, 3)))
    new = NftTable(
        "meshnet",
        (other,),
        (NftChain("mangle_prerouting", declaration.format("filter", -150), ("dport @in_ports tproxy",)),),
    )
    sets, first, last = (step.text for step in changes([new], [old]).steps)
    assert "set in_ports_before" in sets and "set in_ports {" not in sets
    assert "dport @in_ports_before redirect" in first and "dport @in_ports tproxy" in first
    assert "delete chain" not in first
    assert "redirect" not in last and "delete chain inet meshnet nat_prerouting" in last
    assert "delete set inet meshnet in_ports_before" in last
    assert len(changes([old], [new]).steps) == 1, "the reverse switch needs only one step"


def test_old_table_is_deleted_after_the_renamed_one_exists():
    result = changes([TABLE], [NftTable("old", (), (CHAIN,))], routing=((), (OLD_ROUTE,)))
    assert [(step.tool, step.names) for step in result.steps[1:]] == [("drop", ("old",)), ("ip", ())]
    assert "old" not in result.steps[0].text
    assert "- nft inet old table" in result.differences and "+ nft inet meshnet table" in result.differences


def test_removal():
    assert [(step.tool, step.names) for step in changes([], [TABLE]).steps] == [("drop", ("meshnet",))]


def test_unrestorable_table_is_deleted_last():
    """After that step, nothing can fail and require a rollback."""
    unrestorable = NftTable("x\n", (), (CHAIN,), ("flags 0x1",))
    result = changes([], [unrestorable, TABLE], routing=((), (OLD_ROUTE,)))
    assert [(step.tool, step.names) for step in result.steps] == [
        ("drop", ("meshnet",)),
        ("ip", ()),
        ("drop", ("x\n",)),
    ]
    assert all(line.isprintable() for line in result.differences)


def test_name_of_a_foreign_table_is_rejected():
    with pytest.raises(ToolError, match="not created by meshnet"):
        changes([TABLE], foreign_nft_tables=["meshnet"])
    assert changes([], foreign_nft_tables=["meshnet"]).empty


def test_a_new_set_is_filled_once_before_the_rules_that_use_it():
    old = NftTable("meshnet", (), (NftChain("nat_output", BASE_DECLARATION, ("drop",)),))
    fill, write = changes([TABLE], [old]).steps
    assert "90-95" in fill.text
    assert "90-95" not in write.text
