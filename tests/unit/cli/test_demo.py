from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.lab import demo, servers
from meshnet.lab.demo import CLIENT, PASSTHROUGH, DemoResult, Row
from meshnet.model.value import replace
from tests.unit.cli.commands import data

if TYPE_CHECKING:
    from collections.abc import Callable


def outcomes(**wrong: Any) -> DemoResult:
    """All as expected, but for the second row."""
    hidden = (Row(name, PASSTHROUGH, PASSTHROUGH, 2, 2, 2) for name in ("redirect", "tproxy"))
    first, second, third = Row("without rules", CLIENT, CLIENT), *hidden
    return DemoResult("embedded", (first, replace(second, **wrong), third, Row("kept", CLIENT, CLIENT, 2, 2, 2)))


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Any]]:
    """Has the demo show some outcomes; what it was asked for."""

    def shows(found: DemoResult) -> list[Any]:
        asked: list[Any] = []

        def run(backend: str, kind: Any, progress: Callable[[str], None]) -> DemoResult:
            asked.extend((backend, kind))
            for row in found.rows:
                progress(row.name)
            return replace(found, sidecar=kind)

        monkeypatch.setattr(demo, "run", run)
        monkeypatch.setattr(servers, "detect_sidecar", lambda: ("embedded", "envoy was killed by SIGILL"))
        return asked

    return shows


def test_four_rows_as_expected(called: Any, asked: Callable[..., list[Any]]) -> None:
    words = asked(outcomes())
    code, out, err = called("demo")
    assert (code, words) == (0, ["auto", "embedded"])
    assert err.splitlines() == [
        "using meshnet's own proxy instead of Envoy: envoy was killed by SIGILL",
        *(f"… {row.name}" for row in outcomes().rows),
    ]
    assert f"The client is {CLIENT['ipv4']} and {CLIENT['ipv6']}. The proxy is meshnet's own." in out
    lines = [line for line in out.splitlines() if line.endswith("yes")]
    assert len(lines) == 4
    assert "127.0.0.6" in lines[1] and "2 of 2" in lines[1]
    assert "2 of 2" not in lines[0]


def test_what_was_asked_for_is_handed_on(called: Any, asked: Callable[..., list[Any]]) -> None:
    words = asked(outcomes())
    assert data(called("demo", "--backend", "nftables", "--sidecar", "envoy", "-o", "json")[1])["sidecar"] == "envoy"
    assert words == ["nftables", "envoy"]


def test_missing_probes_are_explained(
    called: Any, asked: Callable[..., list[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked(outcomes())
    monkeypatch.setattr(demo, "can_probe", lambda: False)
    code, _, err = called("demo", "--sidecar", "envoy")
    assert code == 0
    assert f"sending no probes: scapy is not installed ({sys.executable} -m pip install scapy)" in err.splitlines()


@pytest.mark.parametrize(
    ("wrong", "shown"),
    [
        ({"seen": {"ipv4": "127.0.0.6", "ipv6": "timeout"}}, "timeout"),
        ({"through_sidecar": 1}, "1 of 2"),
        ({"probes": 3}, "2 of 3"),
    ],
)
def test_one_row_that_is_not_makes_a_negative_answer(
    called: Any, asked: Callable[..., list[Any]], wrong: dict[str, Any], shown: str
) -> None:
    asked(outcomes(**wrong))
    code, out, _ = called("demo")
    (line,) = (line for line in out.splitlines() if line.endswith("NO"))
    assert code == 1
    assert shown in line


def test_data_of_each_row(called: Any, asked: Callable[..., list[Any]]) -> None:
    asked(outcomes(probes_ok=1))
    code, out, _ = called("demo", "-o", "json")
    found = data(out)
    assert (code, found["ok"], [row["ok"] for row in found["rows"]]) == (1, False, [True, False, True, True])
    first, second, *_ = found["rows"]
    assert (first["probes"], first["seen"]) == (0, CLIENT)
    assert (second["probes"], second["probes_ok"], second["through_sidecar"]) == (2, 1, 2)
