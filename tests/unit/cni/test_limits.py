"""Deadlines end whatever the main thread does, and the memory of a process is limited."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from meshnet.cni.limits import Deadline, extend_deadline
from meshnet.model.errors import CniError

ROOT = Path(__file__).resolve().parents[3]


def test_work_that_ends_in_time_is_left_alone() -> None:
    with Deadline("ADD", 0.05):
        pass
    time.sleep(0.1)
    assert extend_deadline() == 0


def test_a_deadline_inside_another_one_leaves_that_its_time() -> None:
    with pytest.raises(CniError, match="ADD took"), Deadline("ADD", 0.3):
        with pytest.raises(CniError, match="the API took"), Deadline("the API", 0.05):
            time.sleep(5)
        assert 0 < extend_deadline() < 0.26
        with Deadline("ADD", 0.3), Deadline("the API", 5):
            pass
        time.sleep(10)


def test_what_nobody_expects_still_ends_the_work() -> None:
    with pytest.raises(CniError, match=r"ADD took longer than 0\.05 s") as refused, Deadline("ADD", 0.05):
        while True:
            try:
                time.sleep(5)
            except Exception:
                pytest.fail("the work went on")
    assert refused.value.code == 11


def test_undoing_the_work_may_take_a_little_longer() -> None:
    steps = []
    with pytest.raises(CniError), Deadline("ADD", 0.05, grace_seconds=0.3):
        try:
            time.sleep(5)
        finally:
            time.sleep(0.1)
            steps.append("undone")
            time.sleep(5)
            steps.append("never")
    assert steps == ["undone"]


def test_work_that_doesn_t_end_is_given_up() -> None:
    given_up = []

    def give_up() -> None:
        given_up.append(True)
        raise SystemExit

    with pytest.raises(SystemExit), Deadline("ADD", 0.05, grace_seconds=0.05, give_up=give_up):
        while True:
            try:
                time.sleep(5)
            except SystemExit:
                raise
            except BaseException as error:
                assert "longer" in str(error)
    assert given_up == [True]


def test_a_deadline_can_be_moved_back() -> None:
    with Deadline("ADD", 0.2, grace_seconds=5):
        assert 0 < extend_deadline() <= 0.2
        time.sleep(0.3)


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("bytearray(300 << 20)", "MemoryError"),
        ("import resource, sys; sys.exit(str(resource.getrlimit(resource.RLIMIT_CORE)))", "(0, 0)"),
        ("import os; fd = os.memfd_create('x'); os.pwrite(fd, b'x', 100 << 20)", "File too large"),
        (
            "import subprocess, sys; subprocess.run([sys.executable, '-c', 'bytearray(300 << 20)'], check=True)",
            "MemoryE",
        ),
    ],
)
def test_memory_is_limited(code: str, problem: str) -> None:
    program = f"from meshnet.cni.limits import limit_memory; limit_memory(); {code}"
    done = subprocess.run(
        (sys.executable, "-c", program),
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert problem in done.stderr
