"""A peer that hangs costs the benchmark only that peer's figures."""

import contextlib
import importlib
import subprocess
from pathlib import Path

import pytest


@pytest.fixture
def measure_with_hanging(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "scripts")
    proxy = importlib.import_module("benchmarks.proxy")
    monkeypatch.setattr(proxy, "proxied_pod", lambda _, kind: contextlib.nullcontext((kind, [], "", 0)))

    def measure(hanging):
        def measure_rate(kind, *command):
            if kind == hanging:
                raise subprocess.TimeoutExpired(command, 60)
            return 100 if kind == "embedded" else 200

        monkeypatch.setattr(proxy, "measure_rate", measure_rate)
        proxy.report_tcp("load", proxy.PROXIES, proxy.METRICS, rounds=1)

    return measure


def test_the_other_peers_are_still_measured(measure_with_hanging, capsys):
    measure_with_hanging("nginx")
    assert "| One upload, Mbit/s | 100 | 200 (0.50) | no result | 200 (0.50) |" in capsys.readouterr().out


def test_a_hang_of_meshnet_fails_the_benchmark(measure_with_hanging):
    with pytest.raises(subprocess.TimeoutExpired):
        measure_with_hanging("embedded")
