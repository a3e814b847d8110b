"""Tables change in an order that lets no packet escape, and entries keep their place among foreign rules."""

import pytest

from meshnet.core.model.names import LAST_NAT_CHAIN
from meshnet.core.model.plan import APPENDED, ChainText, EarlierRule, EntryText, Observed, Plan, TableText
from meshnet.core.reconciler.apply import apply, pending_changes
from meshnet.core.reconciler.mode_switch import merge_iptables
from meshnet.core.reconciler.reconcile import reconcile
from tests.unit.core.reconciler.memory import MemoryHost

BACKEND = "iptables-nft"


def table(name, chain, hook="PREROUTING", position=1):
    return TableText(4, name, (ChainText(chain, ()),), (EntryText(hook, f"-j {chain}", position),), BACKEND)


def plan(**chains):
    return Plan(tuple(table(name, f"MESHNET_{chain}") for name, chain in chains.items()))


@pytest.mark.parametrize(
    ("old", "new", "order"),
    [
        pytest.param(plan(), plan(filter="A", mangle="SEAL"), "filter mangle", id="rejection starts"),
        pytest.param(plan(filter="A", mangle="SEAL"), plan(), "mangle filter", id="rejection ends"),
        pytest.param(plan(filter="A", nat="A"), plan(filter="B", nat="B"), "filter nat", id="rejection stays"),
        pytest.param(plan(filter="A"), plan(filter="B", mangle="SEAL"), "filter mangle filter", id="seal arrives"),
        pytest.param(plan(nat="A"), plan(nat="INBOUND", mangle="DELIVER"), "mangle nat", id="outbound to TPROXY"),
        pytest.param(plan(mangle="DELIVER"), plan(nat="A"), "nat mangle", id="outbound to REDIRECT"),
        pytest.param(plan(mangle="INBOUND"), plan(nat="INBOUND"), "nat mangle", id="inbound to REDIRECT"),
    ],
)
def test_the_order_of_tables(old, new, order):
    (step,) = reconcile(new, Observed(old)).steps
    assert [line[1:] for line in step.text.splitlines() if line.startswith("*")] == order.split()


@pytest.mark.parametrize(
    ("chain", "is_kept"), [("MESHNET_" + "A" * 18, True), ("MESHNET_" + "A" * 19, False), ("ISTIO_A", False)]
)
def test_old_rules_follow_the_new_ones_if_their_chain_can_be_renamed(chain, is_kept):
    merged = merge_iptables(table("nat", "MESHNET_NEW"), table("nat", chain), Plan())
    entries = (EntryText("PREROUTING", "-j MESHNET_NEW", 1), EntryText("PREROUTING", f"-j {chain}_0", 2))
    assert (merged and merged.entries) == (entries if is_kept else None)


@pytest.mark.parametrize(
    ("chain", "position", "intruder", "remark"),
    [
        ("MESHNET_A", 1, "-I POSTROUTING 1 -j ACCEPT", "now after: -j ACCEPT"),
        ("MESHNET_A", 1, "-A POSTROUTING -j ACCEPT", None),
        ("MESHNET_A", 1, "-I POSTROUTING 1 -p tcp", None),
        (LAST_NAT_CHAIN, APPENDED, "-A POSTROUTING -j ACCEPT", "now before: -j ACCEPT"),
        (LAST_NAT_CHAIN, APPENDED, "-I POSTROUTING 1 -j ACCEPT", None),
    ],
)
def test_an_entry_moves_only_if_foreign_rules_get_in_its_way(chain, position, intruder, remark):
    entries = (EntryText("POSTROUTING", f"-j {chain}", position), EntryText("OUTPUT", f"-j {chain}", position))
    planned = Plan((TableText(4, "nat", (ChainText(chain, ()),), entries, BACKEND),))
    host = MemoryHost()
    apply(host, planned)
    host.fakes[BACKEND].restore(4, f"*nat\n{intruder}\n{intruder}\nCOMMIT\n")
    remarks = [line.partition(" # ")[2] for line in apply(host, planned).differences]
    assert remarks == ([remark] if remark else [])
    assert pending_changes(host, planned).empty


@pytest.mark.parametrize(("hook", "is_displaced"), [("PREROUTING", True), ("OUTPUT", False)])
def test_one_foreign_rule_displaces_only_the_entry_in_its_own_chain(hook, is_displaced):
    installed = Plan((table("nat", "MESHNET_A", position=2),))
    observed = Observed(installed, earlier_rules=(EarlierRule(BACKEND, 4, "nat", hook, 1, "-j ACCEPT"),))
    assert bool(reconcile(plan(nat="A"), observed).steps) == is_displaced


def test_a_changed_entry_is_replaced():
    host = MemoryHost()
    apply(host, plan(nat="A"))
    assert "+ iptables -t nat -A PREROUTING -j MESHNET_B" in apply(host, plan(nat="B")).differences
    assert host.observe().managed == plan(nat="B")
