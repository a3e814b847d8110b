from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

from meshnet.cni.agent.metrics import format_metrics, write_atomically
from meshnet.cni.agent.repair import PodReport

if TYPE_CHECKING:
    from pathlib import Path

LINE = re.compile(r'^[a-z_]+(\{[a-z]+="([^"\\\n]|\\["\\n])*"(,[a-z]+="([^"\\\n]|\\["\\n])*")*\})? [0-9]+$')


def test_metrics_have_a_line_for_each_pod() -> None:
    text = format_metrics(
        [PodReport("shop", "a", "captured"), PodReport("shop", "b", "drifted", "2 differences")], "here"
    )
    lines = text.splitlines()
    assert text.endswith("\n")
    assert all(line.startswith("# ") or LINE.match(line) for line in lines)
    assert 'meshnet_cni_pod_captured{node="here",namespace="shop",pod="b",state="drifted"} 0' in lines


def test_failed_check_has_no_pod_samples() -> None:
    lines = format_metrics(None, "here").splitlines()
    assert [line for line in lines if not line.startswith("#")] == ['meshnet_cni_repair_up{node="here"} 0']
    assert 'meshnet_cni_repair_up{node="here"} 1' in format_metrics([], "here").splitlines()


@pytest.mark.parametrize("label_value", ['a"b', "a\\", "a\nb", '\\"', '"}'])
def test_label_values_are_escaped(label_value: str) -> None:
    lines = format_metrics([PodReport(label_value, label_value, "captured")], label_value).splitlines()
    assert all(line.startswith("# ") or LINE.match(line) for line in lines), lines


def test_metrics_that_cannot_be_written_leave_nothing_behind(tmp_path: Path) -> None:
    (tmp_path / "m.prom").mkdir()
    with pytest.raises(OSError):
        write_atomically(str(tmp_path / "m.prom"), "a 1\n")
    assert [path.name for path in tmp_path.iterdir()] == ["m.prom"]
