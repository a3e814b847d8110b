from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshnet.spec.nearest import closest_match, edit_distance

WORDS = st.text("abc", max_size=6)


@pytest.mark.parametrize(
    ("source", "target", "steps"),
    [("", "", 0), ("a", "", 1), ("", "ab", 2), ("port", "prot", 1), ("mode", "node", 1), ("ports", "port", 1)],
)
def test_edit_distance(source: str, target: str, steps: int) -> None:
    assert edit_distance(source, target) == steps


@given(WORDS, WORDS)
def test_edit_distance_is_symmetric(source: str, target: str) -> None:
    assert edit_distance(source, target) == edit_distance(target, source) <= max(len(source), len(target))
    assert (edit_distance(source, target) == 0) == (source == target)


def test_closest_match() -> None:
    keys = ("excludePorts", "excludeSources", "ports", "port")
    assert closest_match("exclude_ports", keys) == "excludePorts"
    assert closest_match("EXCLUDEPORTS", keys) == "excludePorts"
    assert closest_match("ports", keys) == "ports"
    assert closest_match("prots", keys) == "ports"
    assert closest_match("nothing", keys) == ""


def test_long_input_is_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[int] = []

    def count(source: str, target: str) -> int:
        compared.append(len(source))
        return edit_distance(source, target)

    monkeypatch.setattr("meshnet.spec.nearest.edit_distance", count)
    assert closest_match("exclude_ports" * 100_000, ["excludePorts", "x" * 60]) == ""
    assert compared == [64]
    assert closest_match(
        "traffic.sidecar.istio.io/excludeInboundPort", ["traffic.sidecar.istio.io/excludeInboundPorts"]
    )
