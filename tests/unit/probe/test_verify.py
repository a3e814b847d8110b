from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from meshnet.probe import verify as module
from meshnet.probe.flows import generate_probes
from meshnet.probe.verify import (
    MAX_PORT,
    MIN_PORT,
    PORTS_PER_SECOND,
    REPLY_TIMEOUT_SECONDS,
    ProbeRun,
    SkippedInterface,
    UntouchedRule,
    Verification,
    _application_ports,
    probe_result,
    source_ports,
)
from tests.unit.probe.layouts import make_layout, spec

if TYPE_CHECKING:
    import pytest


def test_one_failed_probe_fails_the_verification() -> None:
    probes = generate_probes(spec(), make_layout())
    right = tuple(probe_result(item, item.predicted.disposition) for item in probes)
    assert Verification(right, ()).ok
    assert not Verification((*right[1:], probe_result(probes[0], "dropped")), ()).ok


def test_report_lists_failures_and_skipped_interfaces() -> None:
    probes = generate_probes(spec(), make_layout(families=(4,)))
    results = (
        probe_result(probes[0], "dropped"),
        *(probe_result(item, item.predicted.disposition) for item in probes[1:]),
    )
    untouched = (UntouchedRule(6, "nat", "nat.x", "-A MESHNET_OUT -j RETURN"),)
    lines = str(
        Verification(results, (SkippedInterface("eth5", "leads elsewhere"),), "nftables", untouched)
    ).splitlines()
    assert lines[0].split() == ["flow", "predicted", "observed", "ok"]
    assert lines[1].endswith("NO") and all(line.endswith("yes") for line in lines[2 : len(results) + 1])
    assert any(line.startswith("failed: in via mnprobe0") for line in lines)
    assert "not probed: interface eth5: leads elsewhere" in lines
    assert "rule not exercised: IPv6 nat -A MESHNET_OUT -j RETURN" in lines
    assert lines[-1] == f"{len(results) - 1} of {len(results)} probes behaved as the spec predicts"


def test_source_ports_are_unique() -> None:
    """Ports that a test listener uses are skipped."""
    many = list(islice(source_ports(0.0, {MIN_PORT + 1}), 10_000))
    assert many[:3] == [MIN_PORT, MIN_PORT + 2, MIN_PORT + 3]
    assert len(set(many)) == 10_000


def test_consecutive_runs_use_different_ports() -> None:
    """The first run's conntrack entries last two minutes, and would apply to the second run's packets."""
    first = set(islice(source_ports(1000.0, set()), 300))
    for later in (1, 10, 60, 119):
        assert first.isdisjoint(islice(source_ports(1000.0 + later, set()), 300))
    assert (MAX_PORT - MIN_PORT) / PORTS_PER_SECOND > 120


def test_application_listens_on_every_probed_port() -> None:
    probes = generate_probes(spec(), make_layout())
    posts = _application_ports(probes)
    assert len(posts) == len(set(posts)) and ("tcp", 80) in posts and ("tcp", 15008) in posts


class Machine:
    """A fake selector. Each poll takes ``each`` seconds, and a probe completes at each poll number in ``landing``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, each: float, landing: set[int]) -> None:
        self.each, self.landing, self.clock, self.looks = each, landing, 0.0, 0
        self.run: Any = object.__new__(ProbeRun)
        self.run._probes, self.run._outcomes, self.run._veth_by_socket = (
            generate_probes(spec(), make_layout())[:3],
            {},
            {},
        )
        self.run._spec, self.run._selector, self.run._frames = spec(), self, {}
        monkeypatch.setattr(module.time, "monotonic", lambda: self.clock)

    def select(self, _: float) -> list[Any]:
        self.looks += 1
        self.clock += self.each
        if self.looks in self.landing:
            self.run._outcomes[len(self.run._outcomes)] = "direct"
        return []

    def wait(self) -> int:
        counts: list[int] = []
        self.run.wait(lambda landed, _: counts.append(landed))
        return len(counts)


def test_stalled_machine_does_not_cause_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Machine(monkeypatch, each=10.0, landing={3, 6, 9}).wait() == 3


def test_progress_resets_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, each=0.05, landing={30, 60, 90})
    assert (machine.wait(), machine.clock > 2 * REPLY_TIMEOUT_SECONDS) == (3, True)


def test_unanswered_probes_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, each=0.05, landing={1})
    assert machine.wait() == 1
    assert REPLY_TIMEOUT_SECONDS < machine.clock < 2 * REPLY_TIMEOUT_SECONDS
