from __future__ import annotations

from meshnet.model.nft import ADOPTED, UNKNOWN, NftChain, NftSet, NftTable
from meshnet.model.plan import Plan
from meshnet.model.value import replace
from meshnet.reconciler.restorable import restorable_nft, rollback_plan

PORTS = NftSet("in_ports", "inet_service", ((80, 80),))
RULES = ("tcp dport @in_ports jump nat_in", 'accept comment "meshnet:jump nobody @here"')
OURS = NftTable("meshnet", (PORTS,), (NftChain("nat_in", "", ()), NftChain("nat_out", "", RULES)))
STRANGE = replace(
    OURS,
    sets=(PORTS, replace(PORTS, name='x"\n')),
    chains=(
        NftChain("counter", "", ("drop",)),
        NftChain("nat_in", "", ()),
        NftChain("nat_out", "", (*RULES, f"{UNKNOWN} quota) drop", "jump counter", "tcp dport @lost drop")),
    ),
    extras=("flags 0x1",),
)


def test_a_table_of_ours_comes_back():
    assert rollback_plan(Plan(nft=(OURS,)), Plan()) == (Plan(nft=(OURS,)), [])


def test_what_others_put_there_is_lost_unless_it_is_still_there():
    before = Plan(nft=(STRANGE,))
    assert rollback_plan(before, before) == (before, [])
    assert rollback_plan(before, Plan()) == (Plan(nft=(OURS,)), ["other programs' rules in table inet meshnet"])


def test_a_table_of_istio_s_is_never_written():
    assert restorable_nft(replace(OURS, extras=(ADOPTED,))) is None
