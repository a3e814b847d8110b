from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.core.model.nft import NftTable
from meshnet.core.reconciler.counters import read_counters, sum_by_rule_id, untouched_rules
from meshnet.core.reconciler.nft_observe import ObservedTable

if TYPE_CHECKING:
    from meshnet.core.model.cidr import Family

SAVED = """\
*nat
:OUTPUT ACCEPT [0:0]
:MESHNET_OUTBOUND - [0:0]
[7:420] -A OUTPUT -m comment --comment "meshnet:out.enter" -j MESHNET_OUTBOUND
[9:540] -A OUTPUT -m comment --comment "another program" -j ACCEPT
[3:180] -A OUTPUT -p tcp -j ACCEPT
[0:0] -A MESHNET_OUTBOUND -p tcp -m comment --comment "meshnet:out.capture" -j REDIRECT --to-ports 15001
COMMIT
"""
ENTRY_RULE = '-m comment --comment "meshnet:out.enter" -j MESHNET_OUTBOUND'
REDIRECT_RULE = '-p tcp -m comment --comment "meshnet:out.capture" -j REDIRECT --to-ports 15001'
RETURN_RULE = 'meta l4proto tcp return comment "meshnet:out.direct"'


class FakeIptablesHost:
    """A fake host that returns fixed iptables-save output."""

    def __init__(self, **texts: str) -> None:
        self._texts = {("iptables-nft", int(family[1:])): text for family, text in texts.items()}

    def dump_iptables(self) -> dict[tuple[str, Family], str]:
        return self._texts  # type: ignore[return-value]

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        return (), frozenset()


class FakeNftHost(FakeIptablesHost):
    def __init__(self, *packets: dict[tuple[str, str], int]) -> None:
        super().__init__()
        self._packets = packets

    def read_nft(self) -> tuple[tuple[ObservedTable, ...], frozenset[str]]:
        counts = (
            ObservedTable(NftTable(f"meshnet{number}", (), ()), packets) for number, packets in enumerate(self._packets)
        )
        return tuple(counts), frozenset()


def packet_counts(host: Any) -> Any:
    return read_counters(host)


def test_only_meshnet_rules_are_counted() -> None:
    assert packet_counts(FakeIptablesHost(v4=SAVED)) == {
        (4, "nat", "OUTPUT", ENTRY_RULE): 7,
        (4, "nat", "MESHNET_OUTBOUND", REDIRECT_RULE): 0,
    }


def test_families_and_tables_are_counted_separately() -> None:
    mangle = SAVED.replace("*nat", "*mangle").replace("[7:420]", "[1:60]")
    counts = packet_counts(FakeIptablesHost(v4=SAVED, v6=SAVED + mangle))
    assert {key[:2]: packets for key, packets in counts.items() if key[2] == "OUTPUT"} == {
        (4, "nat"): 7,
        (6, "nat"): 7,
        (6, "mangle"): 1,
    }


@pytest.mark.parametrize("texts", [{}, {"v4": ""}, {"v4": "*nat\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n", "v6": ""}])
def test_empty_namespace(texts: dict[str, str]) -> None:
    assert packet_counts(FakeIptablesHost(**texts)) == {}


def test_nftables_counters() -> None:
    host = FakeNftHost({("outbound", RETURN_RULE): 5, ("outbound", "accept"): 9}, {("outbound", RETURN_RULE): 6})
    assert packet_counts(host) == {
        ("inet", "meshnet0", "outbound", RETURN_RULE): 5,
        ("inet", "meshnet1", "outbound", RETURN_RULE): 6,
    }


def test_rules_with_unchanged_counts_are_untouched() -> None:
    before = packet_counts(FakeIptablesHost(v4=SAVED))
    after = packet_counts(FakeIptablesHost(v4=SAVED.replace("[0:0] -A", "[1:60] -A")))
    (untouched,) = untouched_rules(before, after)
    assert untouched == {"family": 4, "table": "nat", "id": "out.enter", "rule": f"-A OUTPUT {ENTRY_RULE}"}


def test_new_rule_is_untouched_until_it_matches_a_packet() -> None:
    after = packet_counts(FakeIptablesHost(v4=SAVED))
    assert [rule["id"] for rule in untouched_rules({}, after)] == ["out.capture"]


def test_rule_with_a_reset_counter_counts_as_touched() -> None:
    """Replacing a table resets its counters, so a count of three after seven means three new packets."""
    before = packet_counts(FakeIptablesHost(v4=SAVED))
    after = packet_counts(FakeIptablesHost(v4=SAVED.replace("[7:420]", "[3:180]")))
    assert [rule["id"] for rule in untouched_rules(before, after)] == ["out.capture"]


def test_nft_rule_is_printed_without_the_append_flag() -> None:
    counts = packet_counts(FakeNftHost({("outbound", RETURN_RULE): 0}))
    assert untouched_rules(counts, counts) == (
        {"family": "inet", "table": "meshnet0", "id": "out.direct", "rule": f"outbound {RETURN_RULE}"},
    )


def test_both_families_of_a_rule_are_added_up():
    rule = ("nat", "MESHNET_OUT", '-m comment --comment "meshnet:nat.out.x" -j RETURN')
    assert sum_by_rule_id({(4, *rule): 2, (6, *rule): 3}) == {"nat.out.x": 5}
