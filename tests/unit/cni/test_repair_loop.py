"""Logging and retry timing of the repair loop."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.cni.agent.repair import PodReport
from meshnet.cni.agent.repair_loop import RepairLoop
from meshnet.core.model.errors import CniError, ToolError

HEALTHY = [PodReport("shop", "a", "captured")]
DRIFTED = [*HEALTHY, PodReport("shop", "b", "drifted", "2 differences")]


class Agent:
    """Runs the loop with one scripted result per round, and stops after the last."""

    def __init__(self, *rounds: Any) -> None:
        self.rounds = list(rounds)
        self.logged: list[str] = []
        self.published: list[Any] = []
        self.pauses: list[float] = []
        self.is_disk_full = False

    def run(self, interval: float = 60.0) -> None:
        RepairLoop(self.run_once, self.publish, self.logged.append, self.wait).run(interval)

    def run_once(self) -> list[PodReport]:
        outcome = self.rounds.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome  # type: ignore[no-any-return]

    def publish(self, reports: list[PodReport] | None) -> None:
        if self.is_disk_full:
            raise OSError(28, "No space left on device")
        self.published.append(reports)

    def wait(self, seconds: float) -> bool:
        self.pauses.append(seconds)
        return bool(self.rounds)


def test_unchanged_lines_are_not_logged_again() -> None:
    agent = Agent(DRIFTED, DRIFTED, HEALTHY, DRIFTED)
    agent.run()
    assert agent.logged == ["shop/b: drifted: 2 differences"] * 2
    assert agent.published == [DRIFTED, DRIFTED, HEALTHY, DRIFTED]
    assert agent.pauses == [60.0] * 4


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (CniError(11, "listing the node's pods timed out after 15 s", "503"), "timed out after 15 s: 503"),
        (ToolError("cannot load the meshnet-cni configuration"), "cannot load the meshnet-cni configuration"),
        (PermissionError(13, "Permission denied"), "Permission denied"),
    ],
)
def test_failure_is_logged_once_and_retried_with_backoff(error: Exception, message: str) -> None:
    agent = Agent(*[error] * 5, HEALTHY, error)
    agent.run(10.0)
    assert agent.pauses == [1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 1.0]
    assert agent.published == [*[None] * 5, HEALTHY, None]
    assert len(agent.logged) == 3
    assert agent.logged[0].startswith("cannot check the node's pods: ") and agent.logged[0].endswith(message)
    assert agent.logged[1] == "recovered: the node's pods can be checked again"


def test_metrics_write_error_does_not_stop_the_loop() -> None:
    agent = Agent(HEALTHY, HEALTHY)
    agent.is_disk_full = True
    agent.run()
    assert agent.logged == ["cannot write the metrics: No space left on device"]


def test_a_pod_that_recovers_is_logged_once() -> None:
    recovered = [*HEALTHY, PodReport("shop", "b", "captured")]
    agent = Agent(DRIFTED, recovered, recovered)
    agent.run()
    assert agent.logged == ["shop/b: drifted: 2 differences", "shop/b: captured: its rules are correct now"]
