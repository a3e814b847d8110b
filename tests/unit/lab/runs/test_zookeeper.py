from __future__ import annotations

import pytest

from meshnet.lab.runs import zookeeper
from meshnet.lab.runs.zookeeper import MAX_FAILED_ROUNDS, configuration, logged_peers
from tests.clock import patch_time

ROUND = "INFO FastLeaderElection - Notification time out: 800 ms\n"
REQUEST = "INFO QuorumCnxManager - Received connection request from /10.244.9.11:40312\n"


def test_configuration_lists_members() -> None:
    text = configuration(["10.0.0.1", "fd00::2"])
    assert "server.1=10.0.0.1:2888:3888" in text and "server.2=[fd00::2]:2888:3888" in text


@pytest.mark.parametrize(
    ("logged", "peers"),
    [
        ("/127.0.0.6:40312", {"127.0.0.6"}),
        ("/[fd00:244:9:0:0:0:0:12]:36026", {"fd00:244:9::12"}),
        ("/fd00:244:9:0:0:0:0:12:36026", {"fd00:244:9::12"}),
        ("/[0:0:0:0:0:0:0:6]:1", {"::6"}),
    ],
)
def test_logged_peers(logged: str, peers: set[str]) -> None:
    line = f"INFO QuorumCnxManager - Received connection request from {logged}\n"
    assert logged_peers(f"INFO QuorumPeer - LOOKING\n{line}{line}") == peers


class Member:
    """A fake member whose log gains one failed election round each time it is read."""

    def __init__(self, log: str = "", rounds: int = 1000) -> None:
        self._log = log
        self._rounds = rounds
        self.reads = 0

    @property
    def stderr(self) -> str:
        self.reads += 1
        return self._log + ROUND * min(self.reads, self._rounds)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Replace the clock with a fake one, and return the list of sleep durations."""
    slept: list[float] = []
    patch_time(monkeypatch, "sleep", slept.append)
    patch_time(monkeypatch, "monotonic", lambda: sum(slept))
    return slept


def wait_for_quorum(monkeypatch: pytest.MonkeyPatch, members: list[Member], formed_after: int = 10_000) -> bool:
    polls = iter(range(20_000))
    monkeypatch.setattr(zookeeper, "_has_quorum", lambda _world: next(polls) >= formed_after)
    return zookeeper._wait_for_quorum(None, members)  # type: ignore[arg-type]


def test_gives_up_early_if_no_member_is_reached(monkeypatch: pytest.MonkeyPatch, clock: list[float]) -> None:
    assert not wait_for_quorum(monkeypatch, [Member(), Member(), Member()])
    assert MAX_FAILED_ROUNDS - 1 <= len(clock) < 20


@pytest.mark.parametrize(
    "members",
    [[Member(), Member(REQUEST), Member()], [Member(), Member(), Member(rounds=MAX_FAILED_ROUNDS)]],
    ids=["one was reached", "one has too few rounds"],
)
def test_waits_for_timeout_while_quorum_is_possible(
    monkeypatch: pytest.MonkeyPatch, clock: list[float], members: list[Member]
) -> None:
    assert not wait_for_quorum(monkeypatch, members)
    assert sum(clock) > zookeeper.QUORUM_SECONDS - 1


def test_quorum_is_detected_at_next_poll(monkeypatch: pytest.MonkeyPatch, clock: list[float]) -> None:
    assert wait_for_quorum(monkeypatch, [Member(REQUEST), Member(), Member()], formed_after=7)
    assert len(clock) == 7
