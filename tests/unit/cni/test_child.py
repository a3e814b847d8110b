"""Work in a child: what comes back of it, and how it ends if it doesn't by itself."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

import pytest

from meshnet.cni import child
from meshnet.cni.child import run_in_child
from meshnet.cni.limits import Deadline
from meshnet.model.errors import CniError, ToolError

if TYPE_CHECKING:
    from collections.abc import Callable


def test_its_lines_come_back() -> None:
    parent = str(os.getpid())
    lines = run_in_child("work", lambda: ["a", "b\n", "ä" * 100_000, str(os.getppid()), str(os.getpid())])
    assert lines[:4] == ["a", "b\n", "ä" * 100_000, parent]
    assert lines[4] != parent


def fail() -> list[str]:
    raise ToolError("refused", detail="said")


def test_its_error_comes_back() -> None:
    with pytest.raises(CniError) as refused:
        run_in_child("work", fail)
    assert (refused.value.code, refused.value.message, refused.value.log) == (100, "refused", "said")


def wait() -> list[str]:
    time.sleep(30)
    return []


def use_memory() -> list[str]:
    return [str(len(bytearray(300 << 20)))]


def die() -> list[str]:
    os.kill(os.getpid(), 9)
    return []


@pytest.mark.parametrize(
    ("work", "code", "message"),
    [(wait, 11, "work took longer than 0.1 s"), (use_memory, 100, "memory"), (die, 11, "work ended with -9")],
)
def test_it_is_limited(work: Callable[[], list[str]], code: int, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "DEFAULT_TIMEOUT_SECONDS", 0.1)
    with pytest.raises(CniError, match=message) as refused:
        run_in_child("work", work)
    assert refused.value.code == code


def test_it_has_the_deadline_of_its_parent_and_time_to_undo_its_work() -> None:
    def undo() -> list[str]:
        try:
            time.sleep(30)
        finally:
            time.sleep(0.2)
        return []

    with pytest.raises(CniError, match=r"work took longer than 0\.\d+ s"), Deadline("ADD", 0.2, grace_seconds=1):
        run_in_child("work", undo)
