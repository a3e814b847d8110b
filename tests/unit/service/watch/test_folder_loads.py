import math

import pytest

from meshnet.core.model.errors import ToolError
from meshnet.core.model.observed.health import ProxyHealth
from meshnet.host.backlog import (
    ABANDONED,
    Backlog,
    BacklogFile,
    Unmet,
    forget_abandoned,
    hand_over,
    parse_backlog,
    read_unmet,
)
from meshnet.host.status import with_unmet
from meshnet.host.status_report import SpecStatus, Status
from meshnet.service.watch.folder_loads import FolderLoads
from meshnet.service.watch.forked_job import run_apart
from meshnet.service.watch.spec_folder import Loaded
from tests.unit.service.fakes import HeldRunner

SKIPPED = Backlog((Unmet("lan.yaml", "skipped"),), ("lan.yaml",), is_start=True)
LEFT = [Unmet("", f"skipped; {ABANDONED}")]
REJECTED = Backlog((Unmet("lan", "rejected"),), ("lan.yaml", "user.yaml"), ("lan.yaml",))


class Folder:
    """A watched folder, whose loads have the ``result`` that the test sets."""

    def __init__(self, path, namespace, clock):
        self.result = Backlog()
        self.calls = []
        self.log = []
        self.clock = clock
        self.runner = HeldRunner()
        self.loads = FolderLoads(path, self._load, BacklogFile(namespace, path), self.runner, self.log.append, clock)

    def _load(self, earlier, is_start):
        self.calls.append((earlier, is_start))
        if isinstance(self.result, Exception):
            raise self.result
        return Loaded(backlog=self.result)

    def run_for(self, seconds):
        for _ in range(seconds):
            self.clock.now += 1
            self.loads.step()
            self.runner.finish()


@pytest.fixture
def folder(tmp_path, namespace, clock):
    folder = Folder(tmp_path, namespace, clock)
    yield folder
    folder.loads.close()


def test_a_skipped_file_is_never_given_up(folder, namespace):
    folder.result = SKIPPED
    folder.loads.start(is_applied=False)
    folder.run_for(600)
    assert folder.calls[0] == (None, True) and set(folder.calls[1:]) == {(SKIPPED, True)} and len(folder.calls) < 70
    assert read_unmet(namespace) == list(SKIPPED.unmet)
    folder.result = Backlog()
    folder.run_for(10)
    assert read_unmet(namespace) == [] and folder.loads.due == math.inf


def test_the_service_retries_a_reload_that_failed_in_another_process(folder, namespace, tmp_path):
    folder.loads.start(is_applied=False)
    hand_over(namespace, tmp_path, REJECTED)
    assert read_unmet(namespace) == list(REJECTED.unmet)
    folder.run_for(9)
    assert folder.calls[1:] == [(REJECTED, False)] and read_unmet(namespace) == []


def test_a_reload_by_another_process_ends_the_retries_but_not_a_sighup(folder, namespace, tmp_path):
    folder.result = SKIPPED
    folder.loads.start(is_applied=False)
    folder.result = Backlog()
    folder.loads.reload()
    hand_over(namespace, tmp_path, Backlog())
    folder.run_for(30)
    assert folder.calls[1:] == [(None, False)]


def test_a_load_that_crashes_is_logged_once_and_retried(folder, namespace):
    folder.result = ToolError("crashed")
    folder.loads.start(is_applied=False)
    folder.run_for(30)
    assert len(folder.log) == 1 < len(folder.calls) and "crashed" in read_unmet(namespace)[0].problem


def test_only_the_backlog_of_a_folder_outlasts_a_crash(folder, namespace, tmp_path):
    files = BacklogFile(namespace, tmp_path), BacklogFile(namespace)
    run_apart(lambda: [file.write(SKIPPED) for file in files])
    assert read_unmet(namespace) == LEFT and len(list((tmp_path / "run").iterdir())) == 1
    folder.loads.start(is_applied=True)
    assert read_unmet(namespace) == list(SKIPPED.unmet)
    folder.run_for(9)
    assert folder.calls == [(SKIPPED, True)]


@pytest.mark.parametrize("ending", ["reload", "remove", "new namespace"])
def test_a_skipped_file_counts_after_its_watch_has_stopped(folder, namespace, tmp_path, ending):
    folder.result = SKIPPED
    folder.loads.start(is_applied=False)
    forget_abandoned(namespace)
    folder.loads.close()
    assert read_unmet(namespace) == LEFT
    if ending == "reload":
        hand_over(namespace, tmp_path, Backlog())
    elif ending == "remove":
        forget_abandoned(namespace)
    else:
        namespace.cookie += 1
    assert read_unmet(namespace) == []


@pytest.mark.parametrize("data", [b"", b"\xff", b"[]", b"{}", b'{"unmet": [1]}', b"[" * 9999], ids=range(6))
def test_a_damaged_backlog_is_an_error(data):
    with pytest.raises(ValueError, match=r"invalid|Expecting"):
        parse_backlog(data)


@pytest.mark.parametrize(
    ("spec", "sample"),
    [
        ("lan", 'proxy_healthy{program="proxy",spec="lan",port="1"} 0'),
        ("jail", 'spec_problems{spec="jail"} 1'),
        ("new.yaml", 'spec_problems{spec="new.yaml"} 1'),
    ],
)
def test_status_and_metrics_show_what_is_unmet(spec, sample):
    specs = tuple(SpecStatus(name, "Host", "", (), True, (), ()) for name in ("lan", "jail"))
    healthy = Status("", specs=specs, health=(ProxyHealth("proxy", "lan", (1,), "healthy"),))
    assert "meshnet_healthy 1" in healthy.metrics()
    status = with_unmet(healthy, Unmet(spec, "rejected"))
    assert status.has_faults and str(status).count("rejected") == 1
    assert sample in status.metrics() and "meshnet_healthy 0" in status.metrics()
