"""A success of STATUS is reused only briefly, and only while nothing has changed."""

import os
import time

from meshnet.cni.plugin.config import parse_config
from meshnet.cni.plugin.recent_status import VALID_SECONDS, RecentStatus


def recent(directory, **settings):
    raw = {"cniVersion": "1.1.0", "name": "net", "interception": {}, "stateDir": str(directory / "state")}
    return RecentStatus(parse_config("STATUS", raw | settings))


def test_a_success_ends_with_time_settings_or_tools(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    assert not recent(tmp_path).has_succeeded()
    recent(tmp_path).record_success()
    assert recent(tmp_path).has_succeeded()
    assert not recent(tmp_path, backend="nftables").has_succeeded()
    (record,) = (tmp_path / "state/.status").iterdir()
    for age in (VALID_SECONDS + 1, -3600):
        os.utime(record, (0, time.time() - age))
        assert not recent(tmp_path).has_succeeded()
    recent(tmp_path).record_success()
    (tmp_path / "bin").mkdir()
    assert not recent(tmp_path).has_succeeded()
