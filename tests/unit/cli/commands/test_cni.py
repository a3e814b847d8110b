"""The ``meshnet cni`` commands, with a temporary directory as the node."""

from __future__ import annotations

import json
import os
import signal
from typing import TYPE_CHECKING, Any

import pytest

from meshnet.cni.agent import watcher
from meshnet.cni.install.manifests import AGENT_ACCOUNT
from meshnet.cni.kubernetes import Credentials
from tests.clock import patch_time
from tests.cni.api import TOKEN, FakeApi, rbac_rules
from tests.unit.cli.invocation import parse_json
from tests.unit.cni.nodes import CONFLIST, FOLDER_ENTRY, Node
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.fixture
def on_node(run_cli: Any, node: Node, monkeypatch: pytest.MonkeyPatch) -> Callable[..., tuple[int, str, str]]:
    monkeypatch.setattr("meshnet.cni.install.installer.RUNTIME_RELOAD_SECONDS", 0)  # no runtime reads these networks

    def run(verb: str, *args: str) -> tuple[int, str, str]:
        result: tuple[int, str, str] = run_cli("cni", verb, "--root", str(node.root), *args)
        return result

    return run


def test_install_twice_and_uninstall_once(on_node: Any, node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    assert on_node("install")[:2] == (0, "installed\n")
    assert on_node("install")[:2] == (0, "nothing to do: already installed\n")
    assert node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]
    assert on_node("uninstall")[:2] == (0, "uninstalled\n")
    assert (node.conf_dir / "10-a.conflist").read_text() == CONFLIST


def test_a_dry_run_shows_the_difference_and_changes_nothing(on_node: Any, node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    code, out, _ = on_node("install", "--dry-run")
    assert code == 0
    assert out.startswith("would add meshnet-cni to network n in ")
    assert '\n+  {"type": "meshnet-cni", "interception": {}}\n' in out
    assert node.plugin_types("10-a.conflist") == ["bridge"]
    on_node("install")
    assert on_node("install", "-n")[1] == "nothing to do: already installed\n"
    code, out, _ = on_node("uninstall", "-n")
    assert code == 0
    assert '\n-  {"type": "meshnet-cni", "interception": {}}\n' in out and "would remove " in out
    assert node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]


def test_json_output(on_node: Any, node: Node) -> None:
    path = node.put("10-a.conflist", CONFLIST)
    for args, dry_run, changed in ((("-n",), True, True), ((), False, True), ((), False, False)):
        result = parse_json(on_node("install", "-o", "json", *args)[1])
        assert (result["dry_run"], result["changed"]) == (dry_run, changed)
        assert [step["path"] for step in result["steps"]] == (
            [str(node.conf_dir / FOLDER_ENTRY), str(path)] if changed else []
        )
    assert len(parse_json(on_node("uninstall", "-o", "json")[1])["steps"]) == 4


def test_podman_network_is_changed_only_if_named(on_node: Any, node: Node) -> None:
    node.put("87-podman-bridge.conflist", CONFLIST.replace('"n"', '"podman"'))
    code, out, err = on_node("install", "-o", "json")
    assert code == 1
    assert parse_json(out)["error"]["kind"] == "not-ready"
    assert "in a podman network: " in err and "87-podman-bridge.conflist\n" in err and "--network podman" in err
    code, out, _ = on_node("install", "-n", "-o", "json")
    assert (code, parse_json(out)["changed"], parse_json(out)["error"]["kind"]) == (1, False, "not-ready")
    assert node.plugin_types("87-podman-bridge.conflist") == ["bridge"]
    code, _, err = on_node("install", "--network", "podman")
    assert code == 0
    assert "CNI backend" in err
    assert node.plugin_types("87-podman-bridge.conflist") == ["bridge", "meshnet-cni"]


def test_install_warns_if_pods_use_a_different_network(on_node: Any, node: Node) -> None:
    node.put("10-a.conflist", CONFLIST)
    node.put("20-b.conflist", CONFLIST.replace('"n"', '"second"'))
    code, _, err = on_node("install", "--network", "second")
    assert code == 0
    assert "note: Kubernetes pods will not use second (20-b.conflist): they use n (10-a.conflist)" in err
    assert (node.plugin_types("10-a.conflist"), len(node.plugin_types("20-b.conflist"))) == (["bridge"], 2)


def test_install_reports_a_missing_network(on_node: Any) -> None:
    code, out, err = on_node("install")
    assert (code, out) == (1, "")
    assert "has no CNI network yet" in err and "next: " in err


def test_install_waits_and_logs_each_reason_once(on_node: Any, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            node.put("10-a.conflist", CONFLIST)

    patch_time(monkeypatch, "sleep", sleep)
    code, out, err = on_node("install", "--wait", "60")
    assert (code, out, len(pauses)) == (0, "installed\n", 3)
    assert err.count("waiting: ") == 1


def test_invalid_entry_changes_nothing(on_node: Any, node: Node, tmp_path: Path) -> None:
    node.put("10-a.conflist", CONFLIST)
    (tmp_path / "entry.json").write_text('{"interception": {"inbound": {"mode": "sideways"}}}')
    assert on_node("install", "--entry", str(tmp_path / "entry.json"))[0] == 2
    assert node.plugin_types("10-a.conflist") == ["bridge"]


@pytest.mark.parametrize("args", [("--profile", "none"), ("--wait", "-1"), ("--wait", "nan"), ("--root",)])
def test_invalid_install_options(on_node: Any, args: tuple[str, ...]) -> None:
    assert on_node("install", *args)[0] == 2


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_watch_installs_until_a_signal(
    on_node: Any, node: Node, monkeypatch: pytest.MonkeyPatch, stop_signal: int
) -> None:
    node.put("10-a.conflist", CONFLIST)
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    monkeypatch.setattr(watcher.MountCheck, "require_writable", lambda _: os.kill(os.getpid(), stop_signal))
    try:
        assert on_node("watch")[0] == 0
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    assert node.plugin_types("10-a.conflist") == ["bridge", "meshnet-cni"]


class FakePluginAccount:
    """A fake PluginAccount that needs no API."""

    directory = ""

    def __init__(self, *_: object) -> None: ...

    def renew(self) -> None: ...


@pytest.mark.parametrize("deleted", [False, True])
def test_an_agent_uninstalls_if_its_daemon_set_was_deleted(
    on_node: Any, node: Node, monkeypatch: pytest.MonkeyPatch, deleted: bool
) -> None:
    """An agent that stops for an upgrade or a reboot must leave the plugin installed."""
    node.put("10-a.conflist", CONFLIST)
    is_stopping = False

    def stop_agent(_: object) -> None:
        nonlocal is_stopping
        wait_until(lambda: "meshnet-cni" in node.plugin_types("10-a.conflist"))
        is_stopping = True
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(watcher, "_resolve_daemon_set", lambda full_name: (None, *full_name.split("/")))
    monkeypatch.setattr(watcher, "PluginAccount", FakePluginAccount)
    monkeypatch.setattr(watcher.DaemonSetWatch, "start", lambda _: None)
    monkeypatch.setattr(watcher.DaemonSetWatch, "is_deleted", lambda *_: is_stopping and deleted)
    monkeypatch.setattr(watcher.MountCheck, "require_writable", stop_agent)
    before = signal.getsignal(signal.SIGTERM)
    try:
        assert on_node("watch", "--daemon-set", "a/b")[0] == 0
    finally:
        signal.signal(signal.SIGTERM, before)
    assert node.plugin_types(min(node.conf_dir.glob("*.conflist")).name) == (
        ["bridge"] if deleted else ["bridge", "meshnet-cni"]
    )


@pytest.mark.slow
def test_plugin_uses_a_separate_service_account(
    on_node: Any, node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The agent's account has more permissions, and any root process on the node can read the kubeconfig."""
    node.put("10-a.conflist", CONFLIST)
    (tmp_path / "ca.crt").write_text("authority")
    api = FakeApi()
    api.role = rbac_rules(AGENT_ACCOUNT)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    monkeypatch.setattr(watcher, "in_cluster_account_dir", lambda: Credentials(api.url, token=TOKEN))
    monkeypatch.setattr(watcher.DaemonSetWatch, "start", lambda _: None)
    monkeypatch.setattr("meshnet.cni.agent.plugin_account.SERVICE_ACCOUNT_DIR", str(tmp_path))
    monkeypatch.setattr(watcher.MountCheck, "require_writable", lambda _: os.kill(os.getpid(), signal.SIGTERM))
    before = signal.getsignal(signal.SIGTERM)
    try:
        assert on_node("watch", "--daemon-set", "kube-system/meshnet-cni")[0] == 0
    finally:
        signal.signal(signal.SIGTERM, before)
        api.close()
    kubeconfig = json.loads((node.conf_dir / "meshnet-cni.kubeconfig").read_text())
    assert kubeconfig["users"][0]["user"] == {"token": "meshnet-cni-1"}


def test_invalid_use_of_daemon_set(on_node: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    code, _, err = on_node("watch", "--daemon-set", "kube-system/meshnet-cni")
    assert (code, "--daemon-set works only in a pod" in err) == (2, True)
    code, _, err = on_node("watch", "--daemon-set", "meshnet-cni")
    assert (code, "use NAMESPACE/NAME" in err) == (2, True)


def test_remove_taint_requires_node(on_node: Any) -> None:
    code, _, err = on_node("watch", "--remove-taint", "wait")
    assert code == 2
    assert "--node" in err


@pytest.mark.parametrize(("reads_folders", "way"), [(True, "the network's folder"), (False, "the provider's own list")])
def test_ready(on_node, node, monkeypatch, reads_folders, way):
    node.put("10-a.conflist", CONFLIST)
    node.install_runtime(reads_folders=reads_folders)
    on_node("install")
    monkeypatch.setattr("meshnet.cni.install.readiness.try_plugin", lambda _: "")
    code, out, err = on_node("ready")
    assert (code, out) == (0, "ready\n") and f"the entry is in {way}" in err
    monkeypatch.setattr("meshnet.cli.commands.cni.why_not_ready", lambda _: "no table nat")
    code, out, err = on_node("ready")
    assert (code, out, err) == (1, "", "meshnet: no table nat\n")


def test_manifests_in_yaml_and_json(run_cli: Any) -> None:
    code, out, _ = run_cli("cni", "manifests", "--profile", "k3s", "--image", "mesh:1", "-o", "json")
    kinds = {item["kind"] for item in parse_json(out)["items"]}
    assert code == 0
    assert kinds >= {"DaemonSet", "ClusterRole", "ConfigMap", "ServiceAccount"}
    assert "mesh:1" in out and "/var/lib/rancher/k3s" in out
    assert run_cli("cni", "manifests")[1].startswith("---\n")


@pytest.mark.parametrize(
    "args",
    [
        ("-d", "x"),
        ("-m", "SIDEWAYS"),
        ("-u", "4294967296"),
        ("--profile", "mine"),
        ("--force-iptables-binary", "newest"),
        ("--unknown",),
        ("stray",),
    ],
)
def test_init_container_rejects_invalid_flags(run_cli: Any, args: tuple[str, ...]) -> None:
    code, out, err = run_cli("init-container", "--", *args)
    assert (code, out) == (2, "")
    assert args[-1] in err


def test_init_container_gets_the_flags_unchanged(run_cli: Any) -> None:
    flags = ["-p", "15001", "-u", "istio-proxy", "-i", "*", "--profile", "meshnet"]
    code, out, _ = run_cli("init-container", "-o", "json", "--", *flags)
    (container,) = parse_json(out)["spec"]["initContainers"]
    assert code == 0
    assert (container["command"] + container.get("args", []))[-len(flags) :] == flags
