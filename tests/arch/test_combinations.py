"""``make test`` skips some parameter combinations, but still covers every value."""

from __future__ import annotations

from collections import Counter
from itertools import product

from tests.combinations import choose_covering_subset, sample


def test_every_value_is_used_about_equally_often() -> None:
    combinations = list(product("abcdef", (4, 6), ("nft", "legacy", "nftables")))
    chosen = [combinations[position] for position in choose_covering_subset(combinations)]
    used = Counter(value for combination in chosen for value in combination)
    assert len(chosen) == 6
    assert [used[value] for value in "abcdef"] == [1] * 6
    assert (used[4], used[6]) == (3, 3)
    assert {used["nft"], used["legacy"], used["nftables"]} == {2}


def test_sample_keeps_all_cases_and_marks_most() -> None:
    cases = sample("abcde", every=3, name=str.upper)
    assert [(case.id, bool(case.marks)) for case in cases] == [
        ("A", False), ("B", True), ("C", True), ("D", False), ("E", True),
    ]  # fmt: skip
