"""The loop around a repair: what it says, when it looks again, and what ends it."""

from __future__ import annotations

from typing import Any

import pytest

from meshnet.cni.repair import PodReport
from meshnet.cni.repair_loop import RepairLoop
from meshnet.model.errors import CniError, ToolError

FINE = [PodReport("shop", "a", "captured")]
DRIFTED = [*FINE, PodReport("shop", "b", "drifted", "2 differences")]


class Agent:
    """Finds what it is given, round by round, and ends after the last one."""

    def __init__(self, *rounds: Any) -> None:
        self.rounds = list(rounds)
        self.said: list[str] = []
        self.published: list[Any] = []
        self.pauses: list[float] = []
        self.full = False

    def run(self, interval: float = 60.0) -> None:
        RepairLoop(self.run_once, self.publish, self.said.append, self.wait).run(interval)

    def run_once(self) -> list[PodReport]:
        found = self.rounds.pop(0)
        if isinstance(found, Exception):
            raise found
        return found  # type: ignore[no-any-return]

    def publish(self, checked: list[PodReport] | None) -> None:
        if self.full:
            raise OSError(28, "No space left on device")
        self.published.append(checked)

    def wait(self, seconds: float) -> bool:
        self.pauses.append(seconds)
        return bool(self.rounds)


def test_what_was_said_is_not_repeated() -> None:
    agent = Agent(DRIFTED, DRIFTED, FINE, DRIFTED)
    agent.run()
    assert agent.said == ["shop/b: drifted: 2 differences"] * 2
    assert agent.published == [DRIFTED, DRIFTED, FINE, DRIFTED]
    assert agent.pauses == [60.0] * 4


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (CniError(11, "listing the node's pods took longer than 15 s", "503"), "took longer than 15 s: 503"),
        (ToolError("no network uses meshnet-cni"), "no network uses meshnet-cni"),
        (PermissionError(13, "Permission denied"), "Permission denied"),
    ],
)
def test_a_failure_is_told_once_and_tried_again_with_longer_pauses(error: Exception, words: str) -> None:
    agent = Agent(*[error] * 5, FINE, error)
    agent.run(10.0)
    assert agent.pauses == [1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 1.0]
    assert agent.published == [*[None] * 5, FINE, None]
    assert len(agent.said) == 3
    assert agent.said[0].startswith("can't look at the node's pods: ") and agent.said[0].endswith(words)
    assert agent.said[1] == "the node's pods can be looked at again"


def test_metrics_that_can_t_be_written_don_t_end_it() -> None:
    agent = Agent(FINE, FINE)
    agent.full = True
    agent.run()
    assert agent.said == ["can't write the metrics: [Errno 28] No space left on device"]
