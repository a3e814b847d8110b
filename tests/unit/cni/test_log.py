from __future__ import annotations

import os
from pathlib import Path

import pytest

from meshnet.cni.plugin import log as module
from meshnet.cni.plugin.log import Logger


def test_lines_go_to_standard_error_and_to_the_file(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    logger = Logger("ADD net", "info", str(tmp_path / "log"))
    logger.debug("not this")
    logger.info("intercepted")
    logger.error("a\nb\x1b[2J \ud800")
    stderr = capfd.readouterr().err
    assert stderr.splitlines() == [
        "meshnet-cni: info: ADD net: intercepted",
        "meshnet-cni: error: ADD net: a\\nb\\x1b[2J \\ud800",
    ]
    logged = (tmp_path / "log").read_text().splitlines()
    assert [line.partition(f" {os.getpid()} ")[2] for line in logged] == [
        "info: ADD net: intercepted",
        "error: ADD net: a\\nb\\x1b[2J \\ud800",
    ]


def test_the_file_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: object) -> None:
    monkeypatch.setattr(module, "MAX_FILE_BYTES", 10_000)
    logger = Logger(file=str(tmp_path / "log"))
    for number in range(60):
        logger.info(f"line {number} {'x' * 3000}")
    sizes = [path.stat().st_size for path in tmp_path.iterdir()]
    assert 1 <= len(sizes) <= 2
    assert max(sizes) < 10_000 + module.MAX_LINE_LENGTH + 100
    logged = "".join(path.read_text() for path in tmp_path.iterdir())
    assert "line 59 " in logged
    assert "line 0 " not in logged


@pytest.mark.parametrize("kind", ["directory", "fifo", "link", "gone"])
def test_unwritable_file_is_reported_once(tmp_path: Path, capfd: pytest.CaptureFixture[str], kind: str) -> None:
    path = tmp_path / kind
    if kind == "directory":
        path.mkdir()
    elif kind == "fifo":
        os.mkfifo(path)
    elif kind == "link":
        path.symlink_to(tmp_path / "target")
    else:
        path = tmp_path / "none" / "log"
    logger = Logger(file=str(path))
    logger.info("one")
    logger.info("two")
    stderr = capfd.readouterr().err
    assert (stderr.count("cannot write log file"), stderr.count("info:")) == (1, 2)
    assert not (tmp_path / "target").exists()
