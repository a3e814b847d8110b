from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.spec.nearest import closest_match, distance

WORDS = st.text("abc", max_size=6)


@pytest.mark.parametrize(
    ("one", "other", "steps"),
    [("", "", 0), ("a", "", 1), ("", "ab", 2), ("port", "prot", 1), ("mode", "node", 1), ("ports", "port", 1)],
)
def test_steps_between_words(one: str, other: str, steps: int) -> None:
    assert distance(one, other) == steps


@given(WORDS, WORDS)
def test_there_and_back_is_as_far(one: str, other: str) -> None:
    assert distance(one, other) == distance(other, one) <= max(len(one), len(other))
    assert (distance(one, other) == 0) == (one == other)


def test_the_nearest_word_or_none() -> None:
    keys = ("excludePorts", "excludeSources", "ports", "port")
    assert closest_match("exclude_ports", keys) == "excludePorts"
    assert closest_match("EXCLUDEPORTS", keys) == "excludePorts"
    assert closest_match("ports", keys) == "ports"
    assert closest_match("prots", keys) == "ports"
    assert closest_match("nothing", keys) == ""


def test_a_long_word_costs_no_more_than_a_short_one(monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[int] = []

    def count(one: str, other: str) -> int:
        compared.append(len(one))
        return distance(one, other)

    monkeypatch.setattr("meshnet.spec.nearest.distance", count)
    assert closest_match("exclude_ports" * 100_000, ["excludePorts", "x" * 60]) == ""
    assert compared == [64]
    assert closest_match(
        "traffic.sidecar.istio.io/excludeInboundPort", ["traffic.sidecar.istio.io/excludeInboundPorts"]
    )
