"""Detecting that the agent's DaemonSet was deleted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent import daemon_set
from meshnet.cni.agent.daemon_set import DaemonSetWatch
from meshnet.core.model.errors import ApiError
from tests.clock import patch_time
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PRESENT = {"metadata": {"resourceVersion": "7"}, "items": [{}]}
GONE: dict[str, Any] = {"metadata": {"resourceVersion": "8"}, "items": []}


def event(kind: str, **metadata: str) -> dict[str, Any]:
    return {"type": kind, "object": {"metadata": metadata}}


class StubApi:
    """Replays ``lists`` as the responses to list requests, and ``watches`` as the events of watch requests."""

    def __init__(self, lists: list[Any], watches: list[list[Any]]) -> None:
        self.lists, self.watches = lists, watches
        self.paths: list[str] = []

    def get(self, path: str) -> dict[str, Any]:
        self.paths.append(path)
        return self._next(self.lists.pop(0) if self.lists else ApiError(401, "Unauthorized"))

    def events(self, path: str, seconds: int) -> Iterator[dict[str, Any]]:
        self.paths.append(path)
        yield from map(self._next, self.watches.pop(0))

    def _next(self, item: Any) -> dict[str, Any]:
        if isinstance(item, Exception):
            raise item
        response: dict[str, Any] = item
        return response


def make_watch(lists: list[Any], watches: list[list[Any]]) -> tuple[DaemonSetWatch, StubApi, list[str]]:
    api, logged = StubApi(lists, watches), list[str]()
    return DaemonSetWatch(api, "kube-system", "agent", logged.append), api, logged  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("events", "deleted"),
    [
        ([], False),
        ([event("MODIFIED")], False),
        ([event("MODIFIED"), event("DELETED")], True),
        ([event("MODIFIED", deletionTimestamp="2026-01-01T00:00:00Z")], True),
        ([event("DELETED"), event("ADDED")], False),
        ([{"type": "ERROR", "object": {"code": 410}}, event("DELETED")], False),
    ],
)
def test_watch_events_update_the_deleted_state(events: list[Any], deleted: bool) -> None:
    watch, api, _ = make_watch([PRESENT], [events])
    watch.watch()
    assert watch.is_deleted() is deleted
    assert api.paths[1] == f"{api.paths[0]}&resourceVersion=7"


def test_a_deletion_between_two_watches() -> None:
    watch, _, _ = make_watch([PRESENT, GONE], [[], []])
    watch.watch()
    assert not watch.is_deleted()
    watch.watch()
    assert watch.is_deleted()


def test_daemon_set_that_never_existed_does_not_count_as_deleted() -> None:
    watch, _, _ = make_watch([GONE], [[]])
    watch.watch()
    assert not watch.is_deleted()


def test_deletion_is_remembered_after_the_token_is_revoked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemon_set, "RETRY_SECONDS", 0.01)
    watch, api, logged = make_watch([OSError("refused"), OSError("refused"), PRESENT], [[event("DELETED")]])
    watch.start()
    assert watch.is_deleted(20)
    wait_until(lambda: not api.lists and len(api.paths) > 5)
    assert watch.is_deleted()
    assert logged == [
        "cannot watch DaemonSet kube-system/agent (refused), "
        "so the plugin will stay installed if the DaemonSet is deleted"
    ]


@pytest.mark.parametrize("ending", [[], [{"type": "ERROR", "object": {"code": 410}}], [OSError("reset")]])
def test_watches_that_end_early_back_off_until_one_lasts(monkeypatch, ending):
    watch, api, _ = make_watch([PRESENT] * 11, [ending] * 11)
    pauses = []

    def sleep(seconds):
        pauses.append(seconds)
        if not api.lists:
            raise KeyboardInterrupt

    patch_time(monkeypatch, "sleep", sleep)
    patch_time(monkeypatch, "monotonic", lambda: 200 * (len(api.lists) < 2))  # the tenth watch lasts
    with pytest.raises(KeyboardInterrupt):
        watch._watch_forever()
    for pause, least in zip(pauses, (5, 10, 20, 30, 30, 30, 30, 30, 30, 5, 10), strict=True):
        assert least <= pause <= 2 * least
