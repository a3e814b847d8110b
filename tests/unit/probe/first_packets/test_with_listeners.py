from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from meshnet.probe.cases.flows import generate_probes
from meshnet.probe.first_packets.with_listeners import (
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
from tests.clock import patch_time
from tests.unit.probe.layouts import make_layout, spec

if TYPE_CHECKING:
    import pytest


def test_one_failed_probe_fails_the_verification() -> None:
    probes = generate_probes(spec(), make_layout())
    passed = tuple(probe_result(probe, probe.predicted.disposition) for probe in probes)
    assert Verification(passed, ()).ok
    assert not Verification((*passed[1:], probe_result(probes[0], "dropped")), ()).ok


def test_report_lists_failures_and_skipped_interfaces() -> None:
    probes = generate_probes(spec(), make_layout(families=(4,)))
    results = (
        probe_result(probes[0], "dropped"),
        *(probe_result(probe, probe.predicted.disposition) for probe in probes[1:]),
    )
    untouched = (UntouchedRule(6, "nat", "nat.x", "-A MESHNET_OUT -j RETURN"),)
    answer, _, *lines = str(
        Verification(results, (SkippedInterface("eth5", "already exists"),), "nftables", untouched)
    ).splitlines()
    assert answer == "failed: some traffic does not go where the spec says"
    assert lines[0].split() == ["flow", "predicted", "observed", "ok"]
    assert lines[1].endswith("NO") and all(line.endswith("yes") for line in lines[2 : len(results) + 1])
    assert any(line.startswith("failed: in via mnprobe0") for line in lines)
    assert "not probed: interface eth5: already exists" in lines
    assert "rule not exercised: IPv6 nat -A MESHNET_OUT -j RETURN" in lines
    assert lines[-1] == f"{len(results) - 1} of {len(results)} probes behaved as the spec predicts"


def test_source_ports_are_unique() -> None:
    """Ports that a test listener uses are skipped."""
    ports = list(islice(source_ports(0.0, {MIN_PORT + 1}), 10_000))
    assert ports[:3] == [MIN_PORT, MIN_PORT + 2, MIN_PORT + 3]
    assert len(set(ports)) == 10_000


def test_consecutive_runs_use_different_ports() -> None:
    """The first run's conntrack entries last two minutes, and would apply to the second run's packets."""
    first = set(islice(source_ports(1000.0, set()), 300))
    for later in (1, 10, 60, 119):
        assert first.isdisjoint(islice(source_ports(1000.0 + later, set()), 300))
    assert (MAX_PORT - MIN_PORT) / PORTS_PER_SECOND > 120


def test_application_listens_on_every_probed_port() -> None:
    probes = generate_probes(spec(), make_layout())
    ports = _application_ports(probes)
    assert len(ports) == len(set(ports)) and ("tcp", 80) in ports and ("tcp", 15008) in ports


class FakeSelector:
    """Each poll takes ``poll_seconds``, and one probe completes at each poll number in ``reply_at``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, poll_seconds: float, reply_at: set[int]) -> None:
        self.poll_seconds, self.reply_at, self.clock, self.poll_count = poll_seconds, reply_at, 0.0, 0
        self.run: Any = object.__new__(ProbeRun)
        self.run._probes, self.run._outcomes, self.run._veth_by_socket = (
            generate_probes(spec(), make_layout())[:3],
            {},
            {},
        )
        self.run._spec, self.run._selector, self.run._frames = spec(), self, {}
        patch_time(monkeypatch, "monotonic", lambda: self.clock)

    def select(self, _: float) -> list[Any]:
        self.poll_count += 1
        self.clock += self.poll_seconds
        if self.poll_count in self.reply_at:
            self.run._outcomes[len(self.run._outcomes)] = "direct"
        return []

    def wait(self) -> int:
        counts: list[int] = []
        self.run.wait(lambda done, _: counts.append(done))
        return len(counts)


def test_stalled_machine_does_not_cause_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    assert FakeSelector(monkeypatch, poll_seconds=10.0, reply_at={3, 6, 9}).wait() == 3


def test_progress_resets_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    selector = FakeSelector(monkeypatch, poll_seconds=0.05, reply_at={30, 60, 90})
    assert (selector.wait(), selector.clock > 2 * REPLY_TIMEOUT_SECONDS) == (3, True)


def test_unanswered_probes_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    selector = FakeSelector(monkeypatch, poll_seconds=0.05, reply_at={1})
    assert selector.wait() == 1
    assert REPLY_TIMEOUT_SECONDS < selector.clock < 2 * REPLY_TIMEOUT_SECONDS
