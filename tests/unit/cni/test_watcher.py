from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from itertools import pairwise
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent import watcher
from meshnet.cni.agent.watcher import TaintRemover, Watcher
from meshnet.cni.install.installer import DesiredState, InstallPlan
from meshnet.cni.install.manifests import ClusterOptions, install_manifests
from meshnet.core.model.errors import NotReady, ToolError
from tests.unit.cni.nodes import CONFLIST, Node

if TYPE_CHECKING:
    from pathlib import Path

    from tests.cni.api import FakeApi


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def test_removed_entry_is_restored_with_backoff(node: Node) -> None:
    clock, logged = Clock(), []
    path = node.put("10-a.conflist", CONFLIST)
    watcher = Watcher(node.installer, logged.append, lambda _: False, clock)
    assert watcher.poll()
    writes = []
    for _ in range(600):
        if node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]:
            path.write_text(CONFLIST + " " * len(writes))
        clock.now += 1
        if watcher.poll():
            writes.append(clock.now)
    pauses = [later - earlier for earlier, later in pairwise(writes)]
    assert pauses[-1] >= 60
    assert len(writes) < 20
    assert pauses == sorted(pauses)
    clock.now += 1000
    assert watcher.poll()
    path.write_text(CONFLIST)
    clock.now += 1
    assert watcher.poll()


def test_incomplete_file_is_awaited_and_logged_once(node: Node) -> None:
    clock, logged = Clock(), []
    watcher = Watcher(node.installer, logged.append, lambda _: False, clock)
    for _ in range(3):
        assert not watcher.poll()
        clock.now += 1
    assert len(logged) == 1
    node.put("10-a.conflist", CONFLIST[:30])
    for _ in range(3):
        assert not watcher.poll()
        clock.now += 1
    assert (len(logged), (node.conf_dir / "10-a.conflist").read_text()) == (2, CONFLIST[:30])
    node.put("10-a.conflist", CONFLIST)
    assert watcher.poll()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"


def test_rewrite_right_after_an_install_is_detected(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    path = node.put("10-a.conflist", CONFLIST)
    install = node.installer.install

    def install_then_overwrite(*, allow_partial: bool) -> InstallPlan:
        plan = install(allow_partial=allow_partial)
        path.write_text(CONFLIST)
        return plan

    watcher = Watcher(node.installer, lambda _: None, lambda _: False, clock)
    monkeypatch.setattr(node.installer, "install", install_then_overwrite)
    watcher.poll()
    monkeypatch.undo()
    clock.now += 5
    assert watcher.poll()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"


def test_run_polls_until_stopped(node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    pauses: list[float] = []

    def wait(seconds: float) -> bool:
        pauses.append(seconds)
        return len(pauses) < 3

    Watcher(node.installer, node.logged.append, wait).run()
    assert pauses == [1.0] * 3


def test_unchanged_files_are_not_read_again(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", CONFLIST)
    watcher = Watcher(node.installer, node.logged.append, lambda _: False, Clock())
    for _ in range(3):
        assert watcher.poll()
    monkeypatch.setattr(node.installer, "install", lambda **_: pytest.fail("nothing has changed"))
    assert watcher.poll()


def test_only_new_problems_are_logged(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []
    reasons = iter(["a", "a", "b", "a"])

    def failing_install(*, allow_partial: bool) -> InstallPlan:
        raise NotReady(next(reasons))

    monkeypatch.setattr(node.installer, "install", failing_install)
    watcher = Watcher(node.installer, logged.append, lambda _: False, Clock())
    for _ in range(4):
        assert not watcher.poll()
    assert logged == ["waiting: a", "waiting: b", "waiting: a"]


def test_file_system_error_is_retried(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", CONFLIST)
    watcher = Watcher(node.installer, node.logged.append, lambda _: False, Clock())

    def failing_install(*, allow_partial: bool) -> InstallPlan:
        raise ToolError("no space left")

    monkeypatch.setattr(node.installer, "install", failing_install)
    assert not watcher.poll()
    monkeypatch.undo()
    assert watcher.poll()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"


def test_standby_agent_changes_nothing(node: Node) -> None:
    reasons: list[Any] = ["another agent", "another agent", OSError("disk full"), ""]

    def standby() -> str:
        reason = reasons.pop(0)
        if isinstance(reason, OSError):
            raise reason
        return str(reason)

    path = node.put("10-a.conflist", CONFLIST)
    logged: list[str] = []
    watcher = Watcher(node.installer, logged.append, lambda _: False, Clock(), standby)
    for _ in range(3):
        assert not watcher.poll()
        assert path.read_text() == CONFLIST
    assert watcher.poll()
    assert node.plugin_types("10-a.conflist")[-1] == "meshnet-cni"
    assert logged == ["another agent", "waiting: disk full"]


class TaintedNode(Node):
    """A node that is ready but still has its start-up taint."""

    def __init__(self, directory: Path, api: FakeApi) -> None:
        super().__init__(directory, entry={"kubernetes": {"kubeconfig": "/kubeconfig"}})
        self.put("10-a.conflist", CONFLIST)
        api.nodes["here"] = {"metadata": {"resourceVersion": "7"}, "spec": {"taints": [{"key": "wait"}, {"key": "x"}]}}
        api.kubeconfig(self.root)
        self.installer.install()
        self.logged.clear()
        self.taint = TaintRemover("wait", "here", self.paths, self.logged.append)


@pytest.fixture
def tainted(tmp_path: Path, api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> TaintedNode:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: "")
    return TaintedNode(tmp_path, api)


def test_taint_is_removed_once(tainted: TaintedNode, api: FakeApi) -> None:
    for _ in range(3):
        tainted.taint.remove_if_ready()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]
    assert tainted.logged == ["removed taint wait from node here"]
    assert len(api.requests) == 2


def test_a_taint_stays_until_the_node_is_ready(
    tainted: TaintedNode, api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: "not yet")
    tainted.taint.remove_if_ready()
    assert api.requests == []


def test_no_taint_means_no_readiness_check(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watcher, "why_not_ready", lambda _: pytest.fail("asked"))
    TaintRemover("", "", node.paths, node.logged.append).remove_if_ready()


def test_taint_removal_survives_a_missing_entry(tainted: TaintedNode, api: FakeApi) -> None:
    tainted.put("10-a.conflist", CONFLIST)
    for _ in range(3):
        tainted.taint.remove_if_ready()
    assert len(tainted.logged) == 1 and "cannot remove taint" in tainted.logged[0]
    tainted.installer.install()
    tainted.taint.remove_if_ready()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]


def test_api_error_is_logged_once_and_retried(tainted: TaintedNode, api: FakeApi) -> None:
    api.error_statuses = [403, 403]
    for _ in range(3):
        tainted.taint.remove_if_ready()
    assert len(tainted.logged) == 2
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]


def test_the_log_names_cilium_s_setting(node: Node) -> None:
    logged = []
    node.put("05-cilium.conflist", CONFLIST.replace("bridge", "cilium-cni"))
    Watcher(node.installer, logged.append, lambda _: False, Clock()).poll()
    assert logged == ["Cilium keeps removing meshnet-cni from this network unless cni.exclusive is false"]


def test_a_new_cluster_ca_reaches_the_plugin_without_a_new_token(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    node = Node(tmp_path, service_account_dir=str(tmp_path))
    node.put("10-a.conflist", CONFLIST)
    (tmp_path / "token").write_text("token")
    (tmp_path / "ca.crt").symlink_to("mounted")
    agent = Watcher(node.installer, node.logged.append, lambda _: False, Clock())
    for authority in ("old", "old and new"):
        (tmp_path / "mounted").write_text(authority)
        assert agent.poll() and agent.poll() and agent.poll()
        (cluster,) = json.loads(node.content()["meshnet-cni.kubeconfig"])["clusters"]
        assert base64.b64decode(cluster["cluster"]["certificate-authority-data"]).decode() == authority


def run_agent(node, options, wait):
    """Run the agent, which calls ``wait`` after each poll, and stops when that returns true."""
    watcher.watch(DesiredState(node.paths, {"interception": {}}), options, print, SimpleNamespace(wait=wait))


def test_the_liveness_probe_fails_only_while_the_loop_is_stalled(node, tmp_path):
    container, _ = install_manifests(ClusterOptions("a"))[-1]["spec"]["template"]["spec"]["containers"]
    ready_file = str(tmp_path / "ready")
    codes = []

    def probe():
        argv = (sys.executable, *container["livenessProbe"]["exec"]["command"][1:])
        codes.append(subprocess.run(argv, env={"MESHNET_READY_FILE": ready_file}, timeout=60, check=False).returncode)

    def wait(_):
        probe()
        os.utime(f"{ready_file}.alive", (0, 0))
        probe()
        return len(codes) > 3

    probe()  # an older image has no heartbeat
    run_agent(node, watcher.AgentOptions(ready_file=ready_file), wait)  # without a network, it is alive but not ready
    assert codes == [0, 0, 1, 0, 1]


def test_a_refused_taint_removal_backs_off(tainted, api, monkeypatch):
    clock, backoff = Clock(), watcher.Backoff
    monkeypatch.setattr(watcher, "Backoff", lambda: backoff(clock=clock))
    monkeypatch.setattr(watcher.Watcher, "poll", lambda _: True)
    api.error_statuses = [403] * 100

    def wait(seconds):
        clock.now += seconds
        return clock.now > 1060

    run_agent(tainted, watcher.AgentOptions(taint="wait", node="here"), wait)
    assert 5 <= len(api.requests) <= 7
