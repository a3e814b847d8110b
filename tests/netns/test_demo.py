"""Run the demo on the real kernel, and check which client address the application sees in each of its rows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from meshnet.cli.main import run_command_line
from meshnet.lab import demo
from meshnet.lab.demo import CLIENT_ADDRESSES, PASSTHROUGH_ADDRESSES, run


def _interfaces() -> list[str]:
    return sorted(path.name for path in Path("/sys/class/net").iterdir())


@pytest.mark.parametrize("sidecar", ["envoy", "embedded"])
@pytest.mark.parametrize("backend", ["iptables-nft", "iptables-legacy", "libiptc", "nftables"])
def test_each_row_has_the_expected_client_address(backend: str, sidecar: str) -> None:
    before = _interfaces()
    report = run(backend, sidecar)  # type: ignore[arg-type]
    assert [row.name for row in report.rows] == [
        "without rules",
        "redirect",
        "tproxy",
        "tproxy, original source",
    ]
    assert [row.measured for row in report.rows] == [
        CLIENT_ADDRESSES,
        PASSTHROUGH_ADDRESSES,
        PASSTHROUGH_ADDRESSES,
        CLIENT_ADDRESSES,
    ]
    assert [row.proxied_requests for row in report.rows] == [0, 2, 2, 2]
    assert report.ok
    assert _interfaces() == before


def test_falls_back_to_embedded_proxy_if_envoy_fails(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHNET_ENVOY", "/bin/false")
    monkeypatch.setattr(demo, "can_probe", lambda: False)
    assert run_command_line(["demo", "-o", "json"]) == 0
    output = capsys.readouterr()
    assert (
        output.err.splitlines()[0]
        == "using meshnet's own proxy instead of Envoy: envoy exited with code 1 before it was ready"
    )
    report = json.loads(output.out)
    assert (report["ok"], report["sidecar"]) == (True, "embedded")
    assert [(row["proxied_requests"], row["probes"]) for row in report["rows"]] == [(0, 0), (2, 0), (2, 0), (2, 0)]


def test_json_output(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["demo", "-o", "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["ok"] is True
    assert report["sidecar"] == "envoy"
    assert [row["measured"] == row["expected"] for row in report["rows"]] == [True] * 4
    assert all(row["probes"] == row["probes_ok"] for row in report["rows"])
    assert [row["probes"] > 0 for row in report["rows"]] == [False, True, True, True]
