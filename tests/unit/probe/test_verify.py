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


def test_one_wrong_probe_is_enough() -> None:
    found = generate_probes(spec(), make_layout())
    right = tuple(probe_result(item, item.predicted.disposition) for item in found)
    assert Verification(right, ()).ok
    assert not Verification((*right[1:], probe_result(found[0], "dropped")), ()).ok


def test_the_table_says_what_is_wrong_and_what_was_not_probed() -> None:
    found = generate_probes(spec(), make_layout(families=(4,)))
    seen = (probe_result(found[0], "dropped"), *(probe_result(item, item.predicted.disposition) for item in found[1:]))
    untouched = (UntouchedRule(6, "nat", "nat.x", "-A MESHNET_OUT -j RETURN"),)
    lines = str(Verification(seen, (SkippedInterface("eth5", "leads elsewhere"),), "nftables", untouched)).splitlines()
    assert lines[0].split() == ["flow", "predicted", "seen", "ok"]
    assert lines[1].endswith("NO") and all(line.endswith("yes") for line in lines[2 : len(seen) + 1])
    assert any(line.startswith("failed: in via mnprobe0") for line in lines)
    assert "not probed: interface eth5: leads elsewhere" in lines
    assert "rule not exercised: IPv6 nat -A MESHNET_OUT -j RETURN" in lines
    assert lines[-1] == f"{len(seen) - 1} of {len(seen)} probes behaved as the spec predicts"


def test_every_probe_has_a_source_port_of_its_own() -> None:
    """A spec may list such a port, and then a listener has it."""
    many = list(islice(source_ports(0.0, {MIN_PORT + 1}), 10_000))
    assert many[:3] == [MIN_PORT, MIN_PORT + 2, MIN_PORT + 3]
    assert len(set(many)) == 10_000


def test_a_run_that_follows_another_has_other_ports() -> None:
    """What conntrack keeps of the first run for two minutes would translate the packets of the second."""
    first = set(islice(source_ports(1000.0, set()), 300))
    for later in (1, 10, 60, 119):
        assert first.isdisjoint(islice(source_ports(1000.0 + later, set()), 300))
    assert (MAX_PORT - MIN_PORT) / PORTS_PER_SECOND > 120


def test_the_application_listens_wherever_it_is_called() -> None:
    found = generate_probes(spec(), make_layout())
    posts = _application_ports(found)
    assert len(posts) == len(set(posts)) and ("tcp", 80) in posts and ("tcp", 15008) in posts


class Machine:
    """A selector whose looks last ``each`` seconds; ``landing``: at which of them one probe more has landed."""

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
        told: list[int] = []
        self.run.wait(lambda landed, _: told.append(landed))
        return len(told)


def test_what_is_under_way_is_waited_for_on_a_machine_that_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Machine(monkeypatch, each=10.0, landing={3, 6, 9}).wait() == 3


def test_what_lands_late_is_waited_for_as_long_as_something_lands(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, each=0.05, landing={30, 60, 90})
    assert (machine.wait(), machine.clock > 2 * REPLY_TIMEOUT_SECONDS) == (3, True)


def test_what_never_lands_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(monkeypatch, each=0.05, landing={1})
    assert machine.wait() == 1
    assert REPLY_TIMEOUT_SECONDS < machine.clock < 2 * REPLY_TIMEOUT_SECONDS
