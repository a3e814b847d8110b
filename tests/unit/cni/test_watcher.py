from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent import health, watcher
from meshnet.cni.agent.backoff import Backoff
from meshnet.cni.agent.watcher import RETRY_SECONDS, TaintRemover, Watcher
from meshnet.cni.install.installer import DesiredState, InstallPlan
from meshnet.cni.install.manifests import ClusterOptions, install_manifests
from meshnet.core.model.errors import NotReady, ToolError
from tests.unit.cni.nodes import CONFLIST, PLUGIN, Node
from tests.waiting import wait_until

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


def test_a_settled_node_is_polled_rarely(node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    clock, pauses = Clock(), []

    def wait(seconds: float) -> bool:
        pauses.append(seconds)
        clock.now += seconds
        return len(pauses) < 4

    Watcher(node.installer, node.logged.append, wait, clock).run()
    assert pauses == [1, 1, watcher.IDLE_SECONDS, watcher.IDLE_SECONDS]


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
    clock = Clock()
    watcher = Watcher(node.installer, logged.append, lambda _: False, clock)
    for _ in range(4):
        assert not watcher.poll()
        clock.now += RETRY_SECONDS
    assert logged == ["waiting: a", "waiting: b", "waiting: a"]


def test_file_system_error_is_retried(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.put("10-a.conflist", CONFLIST)
    clock = Clock()
    watcher = Watcher(node.installer, node.logged.append, lambda _: False, clock)

    def failing_install(*, allow_partial: bool) -> InstallPlan:
        raise ToolError("no space left")

    monkeypatch.setattr(node.installer, "install", failing_install)
    assert not watcher.poll()
    monkeypatch.undo()
    clock.now += RETRY_SECONDS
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
        self.entry = {"kubernetes": {"kubeconfig": "/kubeconfig"}}
        super().__init__(directory, entry=self.entry)
        self.put("10-a.conflist", CONFLIST)
        api.nodes["here"] = {"metadata": {"resourceVersion": "7"}, "spec": {"taints": [{"key": "wait"}, {"key": "x"}]}}
        api.kubeconfig(self.root)
        self.installer.install()
        self.logged.clear()
        self.taint = TaintRemover("wait", "here", self.paths, self.logged.append)


@pytest.fixture
def tainted(tmp_path: Path, api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> TaintedNode:
    monkeypatch.setattr(watcher, "Backoff", lambda: Backoff(first_seconds=0))
    return TaintedNode(tmp_path, api)


def test_taint_is_removed_once(tainted: TaintedNode, api: FakeApi) -> None:
    for _ in range(3):
        tainted.taint.remove()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]
    assert tainted.logged == ["removed taint wait from node here"]
    assert len(api.requests) == 2


@pytest.mark.parametrize(("problem", "taints"), [("no table nat", ["wait", "x"]), ("", ["x"])])
def test_a_taint_stays_until_the_plugin_works(tainted, api, monkeypatch, problem, taints):
    trials = []
    monkeypatch.setattr(health, "try_plugin", lambda *_, **__: trials.append(problem) or problem)
    run_agent(tainted, watcher.AgentOptions(taint="wait", node="here"), lambda _: trials, tainted.entry)
    assert [taint["key"] for taint in api.nodes["here"]["spec"]["taints"]] == taints


def test_taint_removal_survives_a_missing_entry(tainted: TaintedNode, api: FakeApi) -> None:
    tainted.installer.uninstall()
    (tainted.bin_dir / "meshnet-cni").write_text(PLUGIN)
    (tainted.bin_dir / "meshnet-cni").chmod(0o755)
    tainted.logged.clear()
    for _ in range(3):
        tainted.taint.remove()
    assert len(tainted.logged) == 1 and "cannot remove taint" in tainted.logged[0]
    tainted.installer.install()
    tainted.taint.remove()
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]


def test_api_error_is_logged_once_and_retried(tainted: TaintedNode, api: FakeApi) -> None:
    api.error_statuses = [403, 403]
    for _ in range(3):
        tainted.taint.remove()
    assert len(tainted.logged) == 2
    assert api.nodes["here"]["spec"]["taints"] == [{"key": "x"}]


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


def run_agent(node, options, wait, entry=None):
    """Run the agent, which calls ``wait`` after each round of its tasks, and stops when that returns true."""
    watcher.watch(DesiredState(node.paths, entry or {"interception": {}}), options, print, SimpleNamespace(wait=wait))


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
    clock = Clock()
    monkeypatch.setattr(watcher, "Backoff", lambda: Backoff(clock=clock))
    remover = TaintRemover("wait", "here", tainted.paths, print)
    api.error_statuses = [403] * 100
    for _ in range(60):
        remover.remove()
        clock.now += 1
    assert 5 <= len(api.requests) <= 7


def test_a_thread_that_no_longer_polls_is_stalled(node):
    clock = Clock()
    agent = Watcher(node.installer, print, lambda _: False, clock)
    agent.poll()
    clock.now += watcher.IDLE_SECONDS
    assert not agent.is_stalled()
    clock.now += watcher.STALL_SECONDS
    assert agent.is_stalled()


@pytest.mark.parametrize("in_place", [True, False])
def test_an_event_restores_the_entry_without_any_poll(node, monkeypatch, in_place):
    monkeypatch.setattr(watcher, "POLL_SECONDS", 3600)
    monkeypatch.setattr(watcher, "IDLE_SECONDS", 3600)

    def restart_provider(_):
        for _ in range(3):
            node.put("10-a.conflist" if in_place else "new", CONFLIST).replace(node.conf_dir / "10-a.conflist")
            wait_until(lambda: b"meshnet-cni" in (node.conf_dir / "10-a.conflist").read_bytes())
        return True

    run_agent(node, watcher.AgentOptions(), restart_provider)
    assert node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]


def test_the_readiness_probe_starts_meshnet_only_while_the_agent_is_not_ready(tmp_path):
    container, _ = install_manifests(ClusterOptions("a"))[-1]["spec"]["template"]["spec"]["containers"]
    (tmp_path / "meshnet").write_text('#!/bin/sh\necho "$1 $2"; exit 1')
    (tmp_path / "meshnet").chmod(0o755)
    files = health.ProbeFiles(str(tmp_path / "ready"))
    environment = {"MESHNET_READY_FILE": str(tmp_path / "ready"), "PATH": f"{tmp_path}:{os.defpath}"}
    for is_ready, expected in ((True, (0, b"")), (False, (1, b"cni ready\n"))):
        files.report_ready(is_ready)
        argv = container["readinessProbe"]["exec"]["command"]
        result = subprocess.run(argv, env=environment, capture_output=True, timeout=60, check=False)
        assert (result.returncode, result.stdout) == expected


@pytest.mark.parametrize("change", ["remove a tool", "break a link's target", "replace the plugin", "wait"])
def test_the_plugin_is_tried_again_only_for_a_reason(node, monkeypatch, change):
    tools = node.root / "usr/sbin"
    tools.mkdir(parents=True)
    (tools / "nft").touch()
    (tools / "multi").touch()
    (tools / "iptables-restore").symlink_to("/usr/sbin/multi")
    clock, answers = Clock(), ["", "broken"]
    monkeypatch.setattr(health, "try_plugin", lambda *_, **__: answers.pop(0))
    plugin = health.PluginHealth(node.paths, node.logged.append, clock)
    assert plugin.is_working() and plugin.is_working()
    match change:
        case "remove a tool":
            (tools / "nft").unlink()
        case "break a link's target":
            (tools / "multi").write_text("garbage")
        case "replace the plugin":
            (node.bin_dir / "meshnet-cni").write_text("")
        case "wait":
            clock.now += health.TRIAL_SECONDS
    assert not plugin.is_working()
    assert node.logged == ["not ready: broken"]
