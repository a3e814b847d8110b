from __future__ import annotations

import pytest

from meshnet.model.hooks import BUILT_IN_CHAINS, BaseChain, built_in_chain

RAW_OUT = BaseChain("filter", "OUTPUT", -300)


@pytest.mark.parametrize(
    ("base", "stage"),
    [
        (RAW_OUT, "untracked"),
        (BaseChain("filter", "OUTPUT", -200), "tracked"),
        (BaseChain("filter", "INPUT", -300), "tracked"),
        (BaseChain("route", "OUTPUT", -150), "tracked"),
        (BaseChain("nat", "OUTPUT", -300), "nat"),
        (BaseChain("filter", "OUTPUT", -99), "translated"),
        (BaseChain("filter", "INPUT", 0), "tracked"),
        (BaseChain("filter", "INPUT", 101), "translated"),
        (BaseChain("filter", "FORWARD", 1000), "tracked"),
    ],
)
def test_how_far_conntrack_and_translation_are(base: BaseChain, stage: str) -> None:
    assert base.stage == stage


@pytest.mark.parametrize(
    ("base", "tied"),
    [
        (BaseChain("filter", "PREROUTING", -100), "translation"),
        (BaseChain("nat", "PREROUTING", -100), ""),
        (BaseChain("filter", "POSTROUTING", 100), "translation"),
        (BaseChain("filter", "PREROUTING", -200), "conntrack"),
        (BaseChain("filter", "INPUT", -200), ""),
        (BaseChain("filter", "FORWARD", -100), ""),
    ],
)
def test_what_may_come_first_as_well(base: BaseChain, tied: str) -> None:
    assert base.tied_with == tied


def test_only_mangle_s_output_routes_anew_and_a_chain_of_one_s_own_is_never_entered() -> None:
    places = {(table, hook): built_in_chain(table, hook) for table, hooks in BUILT_IN_CHAINS.items() for hook in hooks}
    assert [place for place, base in places.items() if base and base.kind == "route"] == [("mangle", "OUTPUT")]
    assert built_in_chain("raw", "OUTPUT") == RAW_OUT
    assert built_in_chain("nat", "INPUT") == BaseChain("nat", "INPUT", 100)
    assert (
        built_in_chain("nat", "FORWARD")
        is built_in_chain("nat", "OUT")
        is built_in_chain("inet mine", "OUTPUT")
        is None
    )


def test_in_iptables_order_raw_mangle_nat_filter() -> None:
    made = [built_in_chain(table, "OUTPUT") for table in ("raw", "mangle", "nat", "filter", "security")]
    assert [base.stage for base in made if base] == ["untracked", "tracked", "nat", "translated", "translated"]
